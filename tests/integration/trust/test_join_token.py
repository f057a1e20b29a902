"""No join token stays in the command line or the environment of the process that takes it, or of any child."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from coordinator.client import connect
from coordinator.common.runtime.join_token import JOIN_TOKEN_PREFIX, JOIN_TOKEN_VARIABLE, take_join_token
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.local.daemons import program
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

REPORT = """
import json, os, subprocess, sys

def report(token, **_):
    visible = [open(f"/proc/self/{name}").read() for name in ("cmdline", "environ")]
    visible += [str(os.environ), subprocess.check_output(["env"], text=True)]
    print(json.dumps({"token": token, "visible": visible}))
"""
CLICK_COMMAND = """
from importlib import import_module
module, name = sys.argv[1].split(":")
command = getattr(import_module(module), name)
command.callback = report
if module.endswith("main"):
    command(sys.argv[2:])
from coordinator.cli.main import run
sys.exit(run(sys.argv[2:]))
"""
NODE_JOIN = """
from pathlib import Path
from tools.dev import bootstrap

def install(*_):
    report(None)
    return Path("clusterctl")

bootstrap.find_clusterctl = install
os.execve = lambda path, command, variables: print(json.dumps([command, variables]))
bootstrap.main(sys.argv[1:])
"""
COMMANDS = {
    "serve": ["coordinator.apps.serve.command:serve", "serve"],
    "serve install": ["coordinator.apps.serve.command:install", "serve", "install"],
    "nodes join": ["coordinator.cli.join_leave:join", "nodes", "join", "w4"],
    "windows install": ["coordinator.windows.cli.commands:install", "windows", "install", "worker"],
    "worker-agent": ["worker_agent.main:main", "--id", "w4"],
}
APP = f"""
import os
from worker_agent import App

assert {JOIN_TOKEN_PREFIX!r} not in str(os.environ)
app = App()

@app.task
async def hello() -> None:
    pass
"""
both_ways = pytest.mark.parametrize("way", ["option", "variable"])


def run_with_token(script: str, arguments: list[str], token: str, way: str) -> list[str]:
    """Return the lines that a script prints."""
    command = [sys.executable, "-c", REPORT + script, *arguments, "--join", "10.0.0.1:7201"]
    variables = {JOIN_TOKEN_VARIABLE: token}
    if way == "option":
        command += ["--token", token]
        variables = {"SUDO_COMMAND": f"join --token {token}", JOIN_TOKEN_VARIABLE: JoinToken().encode()}
    return subprocess.check_output(command, env=os.environ | variables, cwd=ROOT, text=True).splitlines()


@both_ways
@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_gets_its_token_and_erases_it(name: str, way: str) -> None:
    token = JoinToken().encode()
    (report,) = map(json.loads, run_with_token(CLICK_COMMAND, COMMANDS[name], token, way))
    assert report["token"] == token
    assert JOIN_TOKEN_PREFIX not in str(report["visible"])


@both_ways
def test_node_join_hides_the_token_while_it_installs(way: str) -> None:
    token = JoinToken().encode()
    report, (command, variables) = map(json.loads, run_with_token(NODE_JOIN, ["node-join", "--id", "w4"], token, way))
    assert variables.pop(JOIN_TOKEN_VARIABLE) == token
    assert JOIN_TOKEN_PREFIX not in str([report, command, variables])


def test_a_placeholder_damages_no_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GREETING", "none of your business")
    assert take_join_token("none") == "none"
    assert os.environ["GREETING"] == "none of your business"


def processes_with_a_token(process_id: int) -> list[list[str]]:
    """Return the command lines of a process and its descendants that show a token to other processes."""
    root = psutil.Process(process_id)
    found = []
    for process in [root, *root.children(recursive=True)]:
        with suppress(psutil.Error):  # It has ended, or nobody can read its environment.
            command = process.cmdline()
            if JOIN_TOKEN_PREFIX in str(command) or JOIN_TOKEN_PREFIX in str(process.environ()):
                found.append(command)
    return found


@pytest.mark.full
@pytest.mark.cpu_bound
@pytest.mark.timeout(4 * WAIT_S)
def test_joined_machines_and_their_apps_have_no_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One machine joins with the variable, and one instance with the option, as if under sudo."""
    monkeypatch.setenv("CLUSTER__PLACEMENT__SHARDS", "1")
    (tmp_path / "mine.py").write_text(APP)
    (tmp_path / ".deployignore").write_text("127.*\ninstance*")
    (tmp_path / "instance.env").touch()
    first, second = (Served(tmp_path / host, host) for host in loopback_hosts(2))
    with ExitStack() as stack:
        stack.callback(first.kill)
        stack.callback(second.kill)
        first.start("--app", "mine:app", "--host", first.host)
        first.wait_serving()
        client = stack.enter_context(connect(config=first.config))
        instance_token, addresses = client.join_tokens.create()
        master_token, _ = client.join_tokens.create(role="master")

        command = [str(program("worker-agent")), "--id", "extra", "--dir", "instance", "--env-file", "instance.env"]
        command += ["--app", "mine:app", "--join", addresses, "--token", instance_token.encode()]
        variables = os.environ | {"SUDO_COMMAND": " ".join(command)}
        instance = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=variables))
        stack.callback(instance.terminate)
        wait_until(lambda: "extra" in client.tasks.catalog().instances, "the instance has imported the app")
        assert not processes_with_a_token(instance.pid)

        monkeypatch.setenv(JOIN_TOKEN_VARIABLE, master_token.encode())
        second.start("--join", addresses, "--host", second.host)
        second.wait_serving()
        assert second.process is not None
        assert not processes_with_a_token(second.process.pid)
