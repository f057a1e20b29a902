"""The guide's agent, with a real broker."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import win32api
import win32con

from coordinator.windows.broker.client import Broker
from tests.support.samples import block
from tests.support.servers.scripted_model import ScriptedModel, call, script, scripted_model
from tests.windows.support import installed, wait_listening
from worker_agent.testing import AppTester

pytestmark = pytest.mark.windows

KEY = r"HKLM\SOFTWARE\FleetCoordinatorToolsetTest"


@pytest.fixture(scope="module")
def allowed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("toolset")
    policy = directory.parent / "toolset.toml"
    policy.write_text(f"""
        read_file = ['{directory}']
        write_file = ['{directory}']
        read_registry = ['{KEY}']
        write_registry = ['{KEY}']
        [commands.echo]
        program = '{Path(sys.base_prefix, "python.exe")}'
        arguments = ['-c', 'import sys; print(sys.argv[1])']
        parameters = ['[a-z]+']
    """)
    with installed("system-broker", "system-broker", "--policy", policy):
        wait_listening(Broker())
        yield directory


@pytest.fixture(scope="module")
def model() -> Iterator[ScriptedModel]:
    with scripted_model() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        yield server


@pytest.fixture
async def tester(model: ScriptedModel) -> AsyncIterator[AppTester]:
    module: dict[str, Any] = {"__name__": __name__}
    exec(block("deploy/windows.md", "Give an agent the brokers"), module)
    async with AppTester(module["app"]) as running:
        yield running


async def use(tester: AppTester, model: ScriptedModel, tool_call: dict[str, Any], *, is_approved: bool = True) -> str:
    """Run a turn that asks about one call, and return what the model is told."""
    turn = await tester.post("chat", script("job", [tool_call], "done"), user="ann", thread="main")
    (signal,) = tester.waits_for(turn)
    await tester.signal(turn, signal, is_approved, sender="user")
    assert await tester.result(turn) == "done"
    return str(model.requests[-1]["input"][-1]["output"])


async def test_approved_calls_reach_the_broker(tester: AppTester, model: ScriptedModel, allowed: Path) -> None:
    """A call that is not approved does not, and a refusal or a failure is put in words."""
    path = os.fspath(allowed / "note.txt")
    write = call("windows_write_file", path=path, text="雪")
    assert "not approved" in await use(tester, model, write, is_approved=False)
    assert not os.listdir(allowed)
    assert await use(tester, model, write) == "Written."
    assert await use(tester, model, call("windows_read_file", path=path)) == "雪"
    assert await use(tester, model, call("windows_write_registry", key=KEY, name="count", value=7)) == "Written."
    assert await use(tester, model, call("windows_read_registry", key=KEY, name="count")) == "7"
    win32api.RegDeleteKey(win32con.HKEY_LOCAL_MACHINE, KEY.removeprefix("HKLM\\"))
    output = await use(tester, model, call("windows_run", command="echo", arguments=["hello"]))
    assert output.split() == ["hello", "[exit", "status", "0]"]

    stop = call("windows_stop_process", program=sys.executable, process_id=os.getpid())
    assert "policy does not allow" in await use(tester, model, stop)
    assert "operation failed" in await use(tester, model, call("windows_read_file", path=f"{path}.missing"))
    assert "is not running" in await use(tester, model, call("windows_control_device", device="disk"))


async def test_other_users_get_no_tools(tester: AppTester, model: ScriptedModel) -> None:
    """They do not learn of the policy either."""
    await tester.result(await tester.post("chat", "hi", user="bob", thread="main"))
    assert not model.requests[-1].get("tools")
    assert "Spooler" not in str(model.requests[-1])
    await tester.result(await tester.post("chat", "hi", user="ann", thread="main"))
    assert len(model.requests[-1]["tools"]) == 7
    assert "Spooler" in str(model.requests[-1])
