"""Faults during the start of a worker with shards, on separate hosts. None may start two workers, or stop one."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from coordinator.client import connect
from coordinator.fleet.scaling.provisioning.model import new_instance_id
from tests.integration.coordinator.fleet.scaling.shard_workers.ring import MACHINES, SPARE, Ring, say
from tests.support.faults.hosts import cut, run_on_hosts
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(10 * WAIT_S)]

START_TIMEOUT_S = 30
ALWAYS_BUSY = (
    "[scaling.pools.default]\ninstances_max = 3\n[scaling.shards]\nworkers_max = 4\nbusy_percent = 0\nfor_s = 1"
)


def test_no_fault_starts_two_workers_or_stops_one(tmp_path: Path, consul_binary: Path) -> None:
    """Each scenario runs the start command exactly once."""
    run_on_hosts(run_scenarios, tmp_path / "ring", consul_binary)


def run_scenarios(directory: Path, consul: Path) -> None:
    ring = Ring(directory, consul, limits={}, timeout_s=START_TIMEOUT_S)
    for runs, scenario in enumerate((failing_command, hanging_command_and_partition, killed_leader), start=1):
        scenario(ring)
        assert len(ring.started()) == runs
        say(f"{scenario.__name__} passed")
    say(ring.cli("scale", "history"))
    restore(ring)


def failing_command(ring: Ring) -> None:
    """The alert and the status say so, without the command's output."""
    ring.on_start("echo secret $CLUSTER_JOIN_TOKEN; exit 3")
    ring.apply(ALWAYS_BUSY)
    ring.wait_for_hold("failed start")
    wait_until(lambda: "shard_worker_start_failed" in firing(ring), "the alert")
    said = ring.cli("scale", "status") + " ".join(ring.client.status().problems)
    assert said.count("exited with status 3") == 2, said
    assert "secret" not in said


def hanging_command_and_partition(ring: Ring) -> None:
    """The next leader waits for the same worker, and then gives up."""
    ring.on_start(f"{until_exists('late')}; {ring.worker_script(SPARE)}; touch refused")
    ring.cli("scale", "unblock")
    wait_until(lambda: len(ring.started()) == 2, "the second start")
    leader = leader_host(ring)
    others = [each for each in MACHINES if each != leader]
    with cut(*((leader, each) for each in others), *((each, leader) for each in others)):
        ring.wait_for_hold("failed start")
        assert leader_host(ring) != leader
    assert "has not joined" in ring.status().start_error


def killed_leader(ring: Ring) -> None:
    """The worker joins under the next leader, although its command never exits. The earlier one is refused."""
    ring.on_start(f"{until_exists('go')}; {ring.worker_script(SPARE)}")
    ring.cli("scale", "unblock")
    (ring.directory / "late").touch()
    wait_until((ring.directory / "refused").exists, "the late worker ends")
    wait_until(lambda: len(ring.started()) == 3, "the third start", 2 * WAIT_S)
    ring.cli("backup", "create", str(ring.directory / "starting.backup"), "--masters-only")
    ring.daemons[f"m{leader_host(ring)}"].kill()
    (ring.directory / "go").touch()
    ring.wait_for_hold("maximum")
    worker_id = ring.started()[-1]
    assert {each.primary for each in ring.client.shards.list().shards} == {"w1", "w2", "w3", worker_id}
    assert worker_id not in ring.client.tasks.catalog().instances
    wait_until(lambda: "shard_worker_start_failed" not in firing(ring), "the alert ends")


def restore(ring: Ring) -> None:
    """The backup knows the last start, but not its worker. The pool sees that machine in its list, and leaves it."""
    for daemon in ring.daemons.values():
        daemon.kill()
        daemon.wait()
    restored = ring.directory / "restored"
    backup = str(ring.directory / "starting.backup")
    result = json.loads(ring.cli("restore", "masters", backup, "--all", "--into", str(restored), "-o", "json"))
    for host in MACHINES:
        data = ring.bundle(host) / "data" / f"m{host}"
        shutil.rmtree(data)
        (restored / data.name).rename(data)
        ring.start_master(host)
        ring.start_worker(host, f"--accept-cluster={result['cluster_id']}")
    ring.client = connect(config=ring.config, timeout_s=WAIT_S)
    leader_host(ring)
    ring.cli("resume")
    wait_until(lambda: "shard_worker_start_failed" in firing(ring), "the alert")
    assert "restored from a backup" in ring.status().start_error

    # Once the sweep has removed a real orphan, it has seen the whole list.
    orphan = ring.directory / "instances" / "orphan"
    orphan.symlink_to(new_instance_id("default"))
    wait_until(lambda: not orphan.is_symlink(), "the sweep for orphans", 2 * WAIT_S)
    assert not set(ring.started()) & set((ring.directory / "stopped").read_text().split())
    assert len(ring.started()) == 3


def until_exists(name: str) -> str:
    return f"until [ -e {name} ]; do sleep 0.2; done"


def leader_host(ring: Ring) -> int:
    return int(wait_until(lambda: ring.client.status().leader_id, "a leader").removeprefix("m"))


def firing(ring: Ring) -> list[str]:
    return [each.alert.rule for each in ring.client.alerts.list().alerts if each.state == "firing"]
