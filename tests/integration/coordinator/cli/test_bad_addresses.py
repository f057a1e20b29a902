"""No command shows a traceback for an address that is unreachable, refuses connections or stays silent."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import pytest

from coordinator.cli.main import run
from coordinator.common.config.loader import load
from coordinator.common.console.errors import EXIT_IN_DOUBT, EXIT_UNREACHABLE
from coordinator.common.tls.provision import ensure_cluster
from coordinator.features.auth.enrolment.join import STATE_FILE, join_cluster
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S
from tests.unit.coordinator.cli.test_cli import all_commands

pytestmark = pytest.mark.full

NOT_SWEPT = (
    # These call no cluster, or start their own.
    "alerts export grafana", "backup verify", "certs init", "certs issue", "certs roles", "certs show", "completion",
    "config check", "cron import", "dev", "init", "metrics list", "restore cluster", "restore masters",
    "run", "scale simulate", "serve", "tokens mint", "windows",
    # These run until they are stopped, and outlast an outage.
    "lb watch", "ui",
)  # fmt: skip
TASK_ID = f"{0:016}-{0:024}"
FILES = {
    "1": "1",
    "alerts.yaml": "alerts: [{name: slow, condition: 'avg(response_time, 2m) > 3s'}]",
    "jobs.yaml": "jobs: [{id: report, schedule: '@every 10s', command: [date]}]",
    "app.env": "GREETING=hello",
}
ARGUMENTS = {
    "alerts apply": "alerts.yaml",
    "backup create": "new.backup",
    "cron apply": "jobs.yaml",
    "cron backfill": "report --from 1d",
    "cron pause": "--all",
    "cron resume": "--all",
    "env set": "--env-file app.env",
    "masters add": "m1",
    "metrics query": "queue_depth",
    "queues drop": "--all",
    "queues redrive": "--all",
    "quota reset": "user ann",
    "quota set": "user concurrency=4",
    "rebalance set": "--replicas 3",
    "replay": f"worker_agent.examples.agent:app {TASK_ID}",
    "restore shards": "../state.backup",
    "schedules create": "daily brief --user ann --every 30m",
    "shards recover": "1 --from w1 --dry-run",
    "state delete": "ann key",
    "state put": "ann key value",
    "state trim": "ann key --keep 1",
    **{f"tasks {verb}": TASK_ID for verb in ("cancel", "keep-replies", "logs", "result", "show", "steps")},
    "tasks answer": f"{TASK_ID}:go.1 true",
    "tasks signal": f"{TASK_ID} go",
    "users export": "ann new.export",
    "users import": "ann ../ann.export",
    "users restore": "ann ../state.backup",
    "wait": "--wait-timeout 0",
}
"""For the commands that need more than a "1" for each required parameter."""
OTHER_STATUS = {"capacity plan": 0, "models check": 1, "status check": 1}
"""The commands that exit with neither of the statuses for a cluster that does not answer."""


@pytest.fixture(scope="module")
def saved(shared_cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with a backup and a user's export."""
    directory = tmp_path_factory.mktemp("saved")
    for command in ("state put ann key value", "users export ann ann.export", "backup create state.backup"):
        done = run_clusterctl("--config", shared_cluster.config_path, *command.split(), directory=directory)
        assert done.returncode == 0, done.stderr
    return directory


@pytest.fixture
def addresses() -> Iterator[dict[str, str]]:
    """Yield an address of each kind. TCP has no route to a multicast address."""
    with socket.socket() as refusing, socket.create_server(("127.0.0.1", 0), backlog=4096) as silent:
        refusing.bind(("127.0.0.1", 0))
        yield {
            "unreachable": "224.0.0.1:7101",
            "refusing": f"127.0.0.1:{refusing.getsockname()[1]}",
            "silent": f"127.0.0.1:{silent.getsockname()[1]}",
        }


def required_arguments(command: click.Command) -> Iterator[str]:
    """Yield a value for each parameter that a command requires."""
    for parameter in command.params:
        if not parameter.required:
            continue
        if isinstance(parameter, click.Option):
            yield parameter.opts[0]
        yield str(parameter.type.choices[0]) if isinstance(parameter.type, click.Choice) else "1"


def command_lines() -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the arguments of each command that calls the cluster."""
    for path, command in all_commands():
        name = " ".join(path)
        is_runnable = not isinstance(command, click.Group) or command.invoke_without_command
        if is_runnable and name not in NOT_SWEPT and path[0] not in NOT_SWEPT:
            arguments = ARGUMENTS[name].split() if name in ARGUMENTS else required_arguments(command)
            yield name, [*path, *arguments]


def status_of(line: list[str]) -> int:
    """Run a command with a short timeout. A traceback is raised."""
    arguments = ["--timeout", "0.2", *line]
    if line[0] != "replay":
        return run(arguments)
    # It handles signals, which only a main thread can.
    done = run_clusterctl(*arguments)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode


@pytest.mark.parametrize("kind", ["unreachable", "refusing", "silent"])
def test_every_command_explains_a_master_that_does_not_answer(
    kind: str,
    addresses: dict[str, str],
    saved: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The commands mostly wait, so they run side by side in this process. Their statuses show that they have called."""
    directory = saved / kind
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
    host = addresses[kind].partition(":")[0]
    master = f'grpc_address = "{addresses[kind]}", peer_address = "{host}:1", http_address = "{host}:2"'
    Path("cluster.toml").write_text(f"masters.m1 = {{ {master} }}")
    ensure_cluster(directory / "certificates", load(directory / "cluster.toml"))
    for name, text in FILES.items():
        Path(name).write_text(text)

    with open("1") as typed, ThreadPoolExecutor(64) as threads:
        monkeypatch.setattr(sys, "stdin", typed)
        running = {name: threads.submit(status_of, line) for name, line in command_lines()}
    outcomes = {name: each.exception() or each.result() for name, each in running.items()}
    others = {name: each for name, each in outcomes.items() if each not in (EXIT_UNREACHABLE, EXIT_IN_DOUBT)}
    assert others == OTHER_STATUS, str(others)
    # gRPC reports to the closed event loop of another command, which a process of its own would not have.
    logged = [record.getMessage() for record in caplog.records if record.exc_info]
    assert [message for message in logged if "PollerCompletionQueue" not in message] == []


def test_a_join_explains_which_port_does_not_answer(
    shared_cluster: LocalCluster, addresses: dict[str, str], tmp_path: Path
) -> None:
    """Each join tries an address of each kind: as the join port, or as the gRPC port that the join port has named."""
    bad = list(addresses.values())

    def enrol(node_id: str, *, has_config: bool) -> str:
        """Get a certificate through the real join port, and return that. Replace the gRPC addresses."""
        token, join_address = shared_cluster.client().join_tokens.create(node_id=node_id)
        join_cluster(join_address, token.encode(), node_id, tmp_path / node_id)
        path = tmp_path / node_id / STATE_FILE
        saved = json.loads(path.read_text())
        for good, replacement in zip(saved["grpc_addresses"], bad, strict=True):
            saved["toml"] = saved["toml"].replace(good, replacement) if has_config else ""
        path.write_text(json.dumps(saved | {"grpc_addresses": bad}))
        return join_address

    def fail(command: str, node_id: str = "") -> str:
        name, *arguments = command.split()
        directory = tmp_path / (node_id or unique_name("new"))
        done = subprocess.run(
            [program(name), *arguments, "--dir", directory], capture_output=True, text=True, timeout=WAIT_S
        )
        assert done.returncode
        assert "Traceback" not in done.stderr, done.stderr
        return done.stderr.splitlines()[-1]

    token, _ = shared_cluster.client().join_tokens.create(role="master")
    new = f"--join {','.join(bad)} --token {token.encode()}"
    first, again, daemon = (unique_name("joining") for _ in range(3))
    cases = [
        ("http_address", f"clusterctl nodes join w9 {new}"),
        ("http_address", f"clusterctl serve {new} --host 127.0.0.1"),
        ("http_address", f"worker-agent --id w9 {new}"),
        ("grpc_address", f"clusterctl nodes join {first} --join {enrol(first, has_config=False)}", first),
        ("grpc_address", f"clusterctl nodes join {again} --join {enrol(again, has_config=True)}", again),
        ("grpc_address", f"worker-agent --id {daemon} --join {enrol(daemon, has_config=False)}", daemon),
    ]
    with ThreadPoolExecutor(len(cases)) as threads:
        errors = [(setting, threads.submit(fail, *case)) for setting, *case in cases]
    for setting, error in errors:
        assert all(part in error.result() for part in (setting, *bad)), error.result()
        assert "--config" not in error.result()
