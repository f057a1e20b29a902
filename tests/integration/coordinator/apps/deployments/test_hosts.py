"""`clusterctl deploy` on three network hosts with autoscaled instances, while users stream over TLS.

The scenarios share one cluster of `clusterctl serve`. To run only some, set DEPLOY_SCENARIOS to their names.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from coordinator.client import connect
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.features.backups.location import Location
from coordinator.local.machine import load_config, save_config
from tests.integration.coordinator.apps.deployments.fleet import APP, Deploying, Fleet, Host, Load
from tests.support.faults.hosts import run_on_hosts
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import StandInModel

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(20 * WAIT_S)]

INSTANCES = 5
"""The three machines' workers, and two that the autoscaler has started."""
DEPLOYED_ANSWER = "deployed-model deployed-key"


def test_deployments_reach_every_instance(tmp_path: Path) -> None:
    """Whatever fails during a deployment, all instances end with the same release, and no request fails."""
    run_on_hosts(run_scenarios, tmp_path)


def run_scenarios(directory: Path) -> None:
    optional = [
        edit_and_rollback,
        scale_out,
        interrupted_command,
        two_at_once,
        libraries,
        killed_leader,
        frozen_machine,
        dead_machine,
        pool_at_zero,
        restore,
    ]
    by_name = {each.__name__: each for each in optional}
    chosen = [by_name[name] for name in os.environ.get("DEPLOY_SCENARIOS", "").split()] or optional
    fleet = Fleet(directory)
    with model_for_all_hosts() as fleet.model_url:
        for scenario in (first_machine, changed_environment_file, empty_machines_join, *chosen):
            run_scenario(fleet, scenario)


def run_scenario(fleet: Fleet, scenario: Callable[[Fleet], None]) -> None:
    started_s = time.monotonic()
    try:
        scenario(fleet)
        assert not fleet.load.failures, fleet.load.failures
    except Exception as error:
        for command in ("status", "releases list", "scale status"):
            error.add_note(run_clusterctl("--config", fleet.first.config, *command.split(), merges_output=True).stdout)
        raise
    took = f"{time.monotonic() - started_s:.0f} s, {len(fleet.load.turns)} turns so far"
    print(f"{time.strftime('%X')} {scenario.__name__} passed: {took}", flush=True)  # noqa: T201


@contextmanager
def model_for_all_hosts() -> Iterator[str]:
    """Yield the URL of a provider that replies with the model and the key of each request."""
    listener = socket.create_server(("10.9.0.100", 8000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "create_server", lambda address: listener)  # It would listen only on loopback.
        with StandInModel(default=lambda request: f"{request.model} {request.api_key}"):
            patch.undo()
            yield "http://10.9.0.100:8000/v1"


def write_environment_file(fleet: Fleet, age: str) -> None:
    lines = [f"OPENAI_BASE_URL={fleet.model_url}", f"OPENAI_API_KEY={age}-key"]
    (fleet.first.directory / "worker.env").write_text("\n".join(lines))


# The cluster grows


def first_machine(fleet: Fleet) -> None:
    """The first start deploys. The only settings are the backups, and that the machines leave one pool to instances."""
    first = fleet.first
    fleet.write("first")
    first.boot("--app", APP)
    said = first.wait_serving()
    assert "release  1;" in said, said
    assert first.stop() == 0

    key = pyrage.x25519.Identity.generate()
    (fleet.root / "backups").mkdir()
    (fleet.root / "backup.key").write_text(str(key))
    config = load_config(first.directory)
    assert config is not None
    config = replace(
        config,
        backup=BackupSettings(str(fleet.root / "backups"), (str(key.to_public()),), warn_if_missing=False),
        worker=replace(config.worker, pools=("chat",)),
        workers=tuple(replace(each, pools=("chat",)) for each in config.workers),
    )
    save_config(first.directory, config)
    write_environment_file(fleet, "old")
    first.boot()
    first.wait_serving()
    fleet.client = connect(config=first.config)
    fleet.load = Load(first)
    # It waits until the end, so every deployment has something to rehearse.
    fleet.client.tasks.submit("order", {}, user="buyer")


def changed_environment_file(fleet: Fleet) -> None:
    """A key in worker.env reaches the machine's instances, also one that starts later."""
    fleet.scale(2)
    fleet.expect(f"{LlmSettings().model} old-key", "ask")
    write_environment_file(fleet, "new")
    Deploying(fleet.first, verb="releases reload").finish()
    fleet.scale(3)
    fleet.expect(f"{LlmSettings().model} new-key", "ask")


def empty_machines_join(fleet: Fleet) -> None:
    """Machines without the app and its variables get both from the cluster."""
    first, *others = fleet.hosts
    (first.directory / "worker.env").write_text("")
    first.config.write_text(first.config.read_text() + '\n[llm]\nmodel = "deployed-model"\n')
    variables = fleet.root / "app.env"
    variables.write_text(f"OPENAI_BASE_URL={fleet.model_url}\nOPENAI_API_KEY=deployed-key\n")
    Deploying(first, "--env-file", str(variables)).finish()

    token, addresses = fleet.client.join_tokens.create(role="master", uses=len(others))
    for host in others:
        host.boot("--join", addresses, "--token", token.encode())
    for host in others:
        host.wait_serving()
    fleet.scale(INSTANCES)
    fleet.wait_replicated()
    fleet.wait_for_instances(INSTANCES)
    fleet.load.gateways = fleet.hosts
    fleet.expect(DEPLOYED_ANSWER, "ask")


# Ordinary deployments


def edit_and_rollback(fleet: Fleet) -> None:
    """An edit on one machine serves on all when the command ends, and a machine without the files can undo it."""
    (before,) = fleet.load.words_since(time.monotonic())
    started_s = time.monotonic()
    said = fleet.begin("edited").finish()
    print(f"an edit served everywhere after {time.monotonic() - started_s:.1f} s", flush=True)  # noqa: T201
    assert f"to {INSTANCES} of {INSTANCES} instance(s)" in said, said
    fleet.expect("edited")
    Deploying(fleet.hosts[2], verb="releases rollback").finish()
    fleet.expect(before)
    fleet.expect(DEPLOYED_ANSWER, "ask")


def scale_out(fleet: Fleet) -> None:
    """Later instances run the release and not the disk, and have TLS, also once they are the majority."""
    fleet.begin("scaled").finish()
    fleet.write("never-deployed")
    fleet.client.masters.transfer(fleet.first.master_id)
    fleet.scale(INSTANCES + 2)
    fleet.expect("scaled")
    proxy_config = fleet.clusterctl("lb", "render", "nginx", "--ca-file", "/etc/authority.crt")
    assert "proxy_pass https://" in proxy_config, proxy_config
    catalog = fleet.client.tasks.catalog()
    for instance_id in fleet.instances("serving"):
        assert fleet.load.stream(catalog.instances[instance_id].gateway_address, "ann") == "scaled"
    assert all(f"{host.host}:7501" in proxy_config for host in fleet.hosts), proxy_config
    fleet.scale(INSTANCES)


def pool_at_zero(fleet: Fleet) -> None:
    """An empty pool gets an instance for the trial, on a machine that has never had the app's files."""

    def empty_the_pool() -> None:
        fleet.client.scaling.set_size("batch", 0)
        wait_until(lambda: all(each.pool != "batch" for each in fleet.client.instances.list().instances), "it is empty")

    fleet.client.masters.transfer(fleet.hosts[1].master_id)
    fleet.apply("[scaling.pools.batch]\ninstances_min = 0\ninstances_max = 1\n")
    wait_until(lambda: fleet.instances("serving", "batch"), "a new pool begins with one instance")
    empty_the_pool()
    said = fleet.begin("from-zero").finish()
    assert "starting an instance of pool batch" in said, said
    (tried,) = fleet.instances("serving", "batch")
    assert f"trying it on {tried}" in said, said

    empty_the_pool()
    assert fleet.client.tasks.submit("report", {}).result(2 * WAIT_S) == "from-zero"


# Faults


def interrupted_command(fleet: Fleet) -> None:
    """An interruption of the trial changes nothing, and after the release is current, it stops nothing."""
    (before,) = fleet.load.words_since(time.monotonic())
    with fleet.holding("abandoned"):
        command = fleet.begin("abandoned", "--skip-hooks")
        command.wait_for("trying it on")
        fleet.expect(before)
        command.process.send_signal(signal.SIGINT)
        assert "Traceback" not in command.finish(130), command.said
    fleet.expect(before)

    with fleet.holding("unattended"):
        command = fleet.begin("unattended", "--force")
        command.wait_for("is current")
        command.process.kill()
        fleet.run_batch(before)
    fleet.wait_for_instances(INSTANCES)
    fleet.expect("unattended")
    assert "abandoned" not in fleet.load.words_since(0)


def two_at_once(fleet: Fleet) -> None:
    """The deployment that is overtaken says so, and its code never serves."""
    with fleet.holding("slower"):
        slower = fleet.begin("slower")
        slower.wait_for("rehearsing")
        fleet.begin("faster").finish()
    assert "meanwhile, so this deployment has changed nothing" in slower.finish(1), slower.said
    fleet.expect("faster")
    assert "slower" not in fleet.load.words_since(0)


def libraries(fleet: Fleet) -> None:
    """A machine that lacks a library is named and gets no tasks. It recovers by itself, with another version."""
    first, second, third = fleet.hosts
    first.install("pricing", "1.0")
    fleet.write("priced", "import pricing\n")
    said = Deploying(first).finish(1)
    assert f"on {second.worker_id}:" in said, said
    assert "nothing was deployed" in said, said

    second.install("pricing", "1.0")
    said = Deploying(first).finish(1)
    deployed_s = time.monotonic()
    assert f"{third.worker_id}: failed" in said, said
    assert "pricing" in said, said
    assert f"{third.worker_id} cannot load release" in fleet.problems()
    fleet.expect("priced")

    third.install("pricing", "2.0")
    wait_until(lambda: f"2.0 on {third.worker_id}" in fleet.problems(), "the status names the other version")
    fleet.expect("priced")
    assert fleet.load.words_since(deployed_s) == {"priced"}


def killed_leader(fleet: Fleet) -> None:
    """The command outlasts one leader's death during the trial, and another's while the instances change over."""

    def kill_leader() -> None:
        leader_id = fleet.client.status().leader_id
        host = next(each for each in fleet.hosts if each.master_id == leader_id)
        os.kill(host.daemons()[leader_id], signal.SIGKILL)

    with fleet.holding("elected"):
        command = fleet.begin("elected", "--skip-hooks")
        command.wait_for("trying it on")
        kill_leader()
    command.wait_for("is current")
    with fleet.holding("elected"):
        kill_leader()
    command.finish()
    fleet.expect("elected")
    fleet.wait_replicated()


def frozen_machine(fleet: Fleet) -> None:
    """A machine that was frozen during a deployment still has the old code running, but gets no task for it."""
    host = fleet.hosts[1]
    with fleet.load.without(host):
        host.signal_all(signal.SIGSTOP)
        fleet.begin("thawed").finish()
        check_return(fleet, host, word="thawed", bring_back=lambda: host.signal_all(signal.SIGCONT))


def dead_machine(fleet: Fleet) -> None:
    """The leader's machine dies while it has the trial. Another takes over, and it returns with the new release."""
    host = fleet.hosts[1]
    fleet.client.masters.transfer(host.master_id)
    with fleet.load.without(host):
        with fleet.holding("rebooted"):
            command = fleet.begin("rebooted", "--skip-hooks")
            command.wait_for(f"trying it on {host.worker_id}")
            host.signal_all(signal.SIGKILL)
            host.kill()
        assert f"{host.worker_id}: down" in command.finish(), command.said
        check_return(fleet, host, word="rebooted", bring_back=host.boot)


def check_return(fleet: Fleet, host: Host, *, word: str, bring_back: Callable[[], None]) -> None:
    """Keep a returning machine from starting the release until it has its shards again, so that old code could run."""
    deployed_s = time.monotonic()
    assert host.worker_id in fleet.instances("down")

    def has_shards_again() -> bool:
        assert host.worker_id not in fleet.run_batch(word)
        return all(host.worker_id in each.in_sync for each in fleet.client.shards.list().shards)

    with fleet.holding(word):
        bring_back()
        wait_until(has_shards_again, f"{host.worker_id} is in sync")
        assert host.worker_id not in fleet.run_batch(word)
    wait_until(lambda: host.worker_id in fleet.instances("serving"), f"{host.worker_id} has the release")
    fleet.expect(word)
    assert fleet.load.words_since(deployed_s) == {word}
    fleet.wait_replicated()


def restore(fleet: Fleet) -> None:
    """A backup brings the releases and the variables to an empty machine, where a deployment works on hold."""
    (before,) = fleet.load.words_since(time.monotonic())
    fleet.load.stop()
    number = fleet.releases().releases[0].number
    backups = Location(str(fleet.root / "backups"))
    earlier = backups.backups()
    fleet.apply("[backup]\ninterval_s = 20\n")
    wait_until(lambda: backups.backups() != earlier, "another backup")
    fleet.client.close()
    for host in fleet.hosts:
        host.signal_all(signal.SIGKILL)

    empty = Host(fleet.root, 4)
    empty.install("pricing", "1.0")
    key = fleet.root / "backup.key"
    fleet.clusterctl("restore", "cluster", fleet.root / "backups", empty.directory, "--identity", key)
    fleet.hosts = [empty]
    empty.boot("--app", APP)
    said = empty.wait_serving()
    assert f"release  {number}\n" in said, said
    with connect(config=empty.config) as fleet.client:
        fleet.begin("restored").finish()
        assert fleet.client.status().settings.is_on_hold
        fleet.apply("[scaling.pools.chat]\ninstances_max = 1\n")
        fleet.clusterctl("resume")
        fleet.expect("restored")
        fleet.expect(DEPLOYED_ANSWER, "ask")
        Deploying(empty, verb="releases rollback").finish()
        fleet.expect(before)
