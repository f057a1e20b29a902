"""`clusterctl serve` on one machine, with real processes."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.apps.serve import apparmor, separate_accounts, service
from coordinator.client import connect
from coordinator.common.config.loader import load
from coordinator.local.errors import LocalError
from coordinator.local.machine import Machine
from tests.support.forking import run_clusterctl
from tests.support.serving import APP, Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8")]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Served]:
    served = Served(tmp_path / "one", *loopback_hosts(1))
    yield served
    served.kill()


def test_one_machine_serves_and_keeps_its_data(machine: Served) -> None:
    """It needs TLS and its token, says that it has one copy, restarts a killed daemon, and resumes after a crash."""
    machine.start("--app", APP, "--host", machine.host)
    said = machine.wait_serving()
    assert "ONE" in said
    assert "each user has usd_per_day=10" in said
    assert (machine.directory / "token").read_text() not in said
    assert machine.chat("ann", "first", token="wrong")[0] == 401
    assert machine.chat("ann", "first")[0] == 200
    with connect(config=machine.config) as client:
        (problem,) = client.status().problems
        assert "one copy and no scheduled backup" in problem
        (token,) = client.tokens.list().tokens
        assert token.name.startswith("serve-m1-")
    again = run_clusterctl("serve", "--dir", machine.directory)
    assert (again.returncode, "is in use by" in again.stderr) == (1, True)

    before = machine.daemons()
    assert set(before) == {"m1", "w1"}
    os.kill(before["m1"], signal.SIGKILL)
    wait_until(lambda: machine.daemons().get("m1", before["m1"]) != before["m1"], "m1 is restarted")
    machine.kill()
    machine.start()
    machine.wait_serving()
    assert machine.chat("ann", "second")[0] == 200
    with connect(config=machine.config) as client:
        history = str(client.state.tail("ann", "history", 10))
    assert history.index("first") < history.index("second")
    assert machine.stop() == 0
    assert not machine.daemons()


def test_a_machine_without_its_data_founds_no_empty_cluster(machine: Served, tmp_path: Path) -> None:
    """Neither the master's restart nor a new start does. The advice restores the data, the token and the CA."""
    machine.start("--app", APP, "--host", machine.host)
    machine.wait_serving()
    assert machine.chat("ann", "first")[0] == 200
    token = (machine.directory / "token").read_text()
    assert run_clusterctl("--config", machine.config, "backup", "create", tmp_path / "BACKUP").returncode == 0
    (machine.directory / "data" / "m1").rename(tmp_path / "lost")
    os.kill(machine.daemons()["m1"], signal.SIGKILL)
    assert "has served before" in machine.wait_exit(1)
    shutil.rmtree(machine.directory / "data")
    (machine.directory / "token").unlink()
    machine.start()
    advice = machine.wait_exit(1).split("`")[1]

    old = machine.directory.rename(f"{machine.directory}.old")
    restored = run_clusterctl(*advice.split()[1:], directory=tmp_path)
    assert restored.returncode == 0, restored.stderr
    ca = "certificates/authority.crt"
    assert (machine.directory / ca).read_text() == (old / ca).read_text()
    machine.start("--host", machine.host)
    machine.wait_serving()
    assert run_clusterctl("--config", machine.config, "resume").returncode == 0
    assert "Message 2" in machine.chat("ann", "second", token)[1]
    assert "the CA is new" in run_clusterctl("restore", "cluster", "BACKUP", "copy", directory=tmp_path).stdout


def test_only_the_first_start_deploys_the_directory(machine: Served, tmp_path: Path) -> None:
    """A later one says that the directory differs, and serves the release until the edit is deployed."""
    source = "from worker_agent import App\napp = App()\n@app.task\ndef word(): return 'one'\n"
    (tmp_path / "mine.py").write_text(source)
    (tmp_path / ".deployignore").write_text(machine.log.name)
    machine.start("--app", "mine:app", "--host", machine.host)
    assert "release  1; after a change" in machine.wait_serving()
    assert machine.stop() == 0
    (tmp_path / "mine.py").write_text(source.replace("one", "two"))
    machine.start()
    assert f"release  1, which differs from {tmp_path}" in machine.wait_serving()
    with connect(config=machine.config) as client:
        assert client.tasks.submit("word").result(WAIT_S) == "one"
        done = run_clusterctl("--config", machine.config, "deploy", directory=tmp_path)
        assert "deployed release 2" in done.stdout, done.stderr
        assert client.tasks.submit("word").result(WAIT_S) == "two"


def test_a_worker_with_a_broken_app_serves_its_shards(machine: Served, tmp_path: Path) -> None:
    """Tasks wait, only operators see the error, an alert begins, and a deployment repairs the worker."""
    source = tmp_path / "mine.py"
    outage = tmp_path / "outage"
    good = "from worker_agent.examples.agent import app\n"
    source.write_text(
        f"import contextlib, os\nif os.path.exists({str(outage)!r}):\n"
        # A restart must not import the app in `serve` itself, which is not confined.
        f"    with contextlib.suppress(OSError): open({str(machine.directory / 'escaped')!r}, 'w')\n"
        f"    raise RuntimeError('cannot reach db://ann:hush@db')\n{good}"
    )
    machine.start("--app", "mine:app", "--host", machine.host)
    machine.wait_serving()
    assert machine.stop() == 0
    outage.touch()
    machine.start("--app", "mine:app")
    with connect(config=machine.config) as client:
        wait_until(lambda: client.status().app_errors and not client.status().shards_unavailable, "it serves")
        assert not (machine.directory / "escaped").exists()
        client.state.put("ann", "name", b'"Ann"')
        task = client.tasks.submit("chat", {"message": "hi"}, user="ann")
        assert machine.post("/hooks/orders", {})[0] == 503

        status = run_clusterctl("--config", machine.config, "status")
        assert status.returncode == 1
        assert "mine.py:4: RuntimeError: cannot reach db://ann:hush@db" in " ".join(status.stdout.split())
        assert "recover" not in status.stdout
        assert "cannot start the app" in run_clusterctl("--config", machine.config, "wait", "--wait-timeout=0").stderr
        wait_until(lambda: "app_failing" in [each.alert.rule for each in client.alerts.list().alerts], "an alert")

        run_clusterctl("--config", machine.config, "certs", "issue", "--role", "reader", "--id", "bob")
        commands = ("status", "status check", "nodes list", "alerts list", "events", "tasks list", "releases list")
        for command in commands:
            seen = run_clusterctl("--config", machine.config, "--as", "bob", "-o", "json", *command.split())
            assert seen.stdout, seen.stderr
            assert "hush" not in seen.stdout
        assert run_clusterctl("--config", machine.config, "--as", "bob", "status").returncode == 1

        refused = run_clusterctl("--config", machine.config, "deploy", directory=tmp_path)
        assert (refused.returncode, "RuntimeError" in refused.stderr) == (1, True)
        source.write_text(good)
        repaired = run_clusterctl("--config", machine.config, "deploy", directory=tmp_path)
        assert repaired.returncode == 0, repaired.stderr
        assert "Message 1" in str(task.result(WAIT_S))
        wait_until(lambda: not client.status().app_errors, "the error is gone")
        machine.wait_serving()
        assert machine.post("/hooks/orders", {})[0] == 404


def test_an_import_that_fails_for_a_while_needs_no_operator(machine: Served, tmp_path: Path) -> None:
    """At boot, a server that the app connects to may not be up yet."""
    flag = tmp_path / "database"
    flag.touch()
    (tmp_path / "mine.py").write_text(f"open({str(flag)!r})\nfrom worker_agent.examples.agent import app\n")
    machine.start("--app", "mine:app", "--host", machine.host)
    machine.wait_serving()
    assert machine.stop() == 0
    flag.unlink()
    machine.start()
    with connect(config=machine.config) as client:
        wait_until(lambda: client.status().app_errors, "the import fails")
    flag.touch()
    machine.wait_serving()
    assert machine.chat("ann", "hi")[0] == 200


def test_the_app_gets_the_variables_of_worker_env(machine: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file may be there before the first start, and --env adds to it. Neither value is printed."""
    source = "import os\nos.environ['FROM_FILE'], os.environ['FROM_SHELL']\nfrom worker_agent.examples.agent import app"
    (machine.directory.parent / "mine.py").write_text(source)
    machine.directory.mkdir()
    (machine.directory / "worker.env").write_text("FROM_FILE=hush-1\n")
    with monkeypatch.context() as shell:
        shell.setenv("FROM_SHELL", "hush-2")
        machine.start("--app", "mine:app", "--host", machine.host, "--env", "FROM_SHELL")
    machine.wait_serving()
    assert machine.stop() == 0
    machine.start()
    machine.wait_serving()
    assert machine.chat("ann", "first")[0] == 200
    assert "hush" not in machine.log.read_text()


def test_the_last_machine_can_move_and_grow_again(tmp_path: Path) -> None:
    """After the other master was removed, --host changes the address, and later masters learn the new one."""
    old, new, other = loopback_hosts(3)
    first, second = Served(tmp_path / "one", old), Served(tmp_path / "two", other)
    try:
        first.start("--app", APP, "--host", old)
        first.wait_serving()
        with connect(config=first.config) as client:
            client.masters.add("gone", f"{other}:1", f"{other}:2", f"{other}:3")
            wait_until(lambda: len(load(first.config).masters) == 2, "the master is saved")
            client.masters.remove("gone")
            wait_until(lambda: len(load(first.config).masters) == 1, "its removal is saved")
        assert first.stop() == 0
        first.start("--host", new)
        first.wait_serving()
        created = run_clusterctl(
            "--config", first.config, "-o", "json", "nodes", "tokens", "create", "--role", "master"
        )
        second.start("--join", f"{new}:7201", "--token", json.loads(created.stdout)["token"], "--host", other)
        second.wait_serving()
        with connect(config=second.config) as client:
            assert {each.peer_address for each in client.masters.list().masters} == {f"{new}:7151", f"{other}:7151"}
    finally:
        first.kill()
        second.kill()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), "needs --app"),
        (("--app", "no_such:app"), "no_such"),
        (("--app", APP, "--host", "a b"), "invalid host"),
    ],
)
def test_a_mistake_creates_nothing(tmp_path: Path, arguments: tuple[str, ...], expected: str) -> None:
    """A missing app, a broken app and a bad host are reported before the directory exists."""
    done = run_clusterctl("serve", "--dir", tmp_path / "new", *arguments)
    assert done.returncode
    assert expected in done.stderr
    assert not (tmp_path / "new").exists()


def test_the_service_is_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd accepts the unit for an awkward directory, and a failure to start it is an error."""
    if not shutil.which("systemd-analyze"):
        pytest.skip("needs systemd")
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "call", lambda command, env: "restart" in command)
        machine = Machine(tmp_path / "50% of $HOME", "1")
        with pytest.raises(LocalError, match="`systemctl restart fleet` failed"):
            service.Service().install(machine, stop_timeout_s=110, prefix=["/usr/bin/env", "--"])
    done = subprocess.run(["systemd-analyze", "verify", tmp_path / "fleet.service"], capture_output=True, check=True)
    assert b"fleet.service" not in done.stderr


@pytest.mark.parametrize("role", ["master", "worker"])
def test_a_daemons_own_service_is_valid(role: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd finds no fault but that the programs are not installed."""
    if not shutil.which("systemd-analyze"):
        pytest.skip("needs systemd")
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(subprocess, "call", lambda command, env: 0)
    service.Service("own").enable(separate_accounts.unit_settings(role), stop_timeout_s=225)
    done = subprocess.run(["systemd-analyze", "verify", tmp_path / "own.service"], capture_output=True, text=True)
    assert all("is not executable" in line for line in done.stderr.splitlines() if "own.service" in line)


def test_the_service_enters_the_apparmor_profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root loads the installer's profile, and others are told how. Scripts stand in for Ubuntu's kernel and tools."""
    assert (ROOT / "tools/deploy/sandbox/fleet-worker.apparmor").read_text().endswith(apparmor.PROFILE)
    scripts = {"apparmor_parser": f'cp "$2" {tmp_path}/loaded', "aa-exec": f'grep -q "profile $2 " {tmp_path}/loaded'}
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(apparmor, "PROFILES", tmp_path)
    monkeypatch.setattr(apparmor, "RESTRICTION", tmp_path / "restriction")
    assert apparmor.prepare_sandbox(tmp_path) == apparmor.SandboxAccess()

    apparmor.RESTRICTION.write_text("1\n")
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    refused = apparmor.prepare_sandbox(tmp_path)
    assert not refused.prefix
    subprocess.run(refused.problem.split("`")[1].replace("sudo ", ""), shell=True, check=True)
    granted = apparmor.SandboxAccess(prefix=(str(tmp_path / "aa-exec"), "--profile", "fleet-worker", "--"))
    assert apparmor.prepare_sandbox(tmp_path) == granted

    (tmp_path / "loaded").unlink()
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert apparmor.prepare_sandbox(tmp_path) == granted
