"""`windows_toolset` on Linux. tests/windows/test_toolset.py has it with a real broker."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.samples import block
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent.integrations.pydantic_ai import windows as toolset_module
from worker_agent.testing import AppTester


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    module: dict[str, Any] = {"__name__": __name__}
    exec(block("deploy/windows.md", "Give an agent the brokers"), module)
    async with AppTester(module["app"]) as running:
        yield running


async def test_a_linux_worker_offers_nothing(tester: AppTester, model: ScriptedModel) -> None:
    """Not even to a listed user."""
    await tester.result(await tester.post("chat", "hi", user="ann", thread="main"))
    assert not model.requests[-1].get("tools")
    assert "Spooler" not in str(model.requests[-1])


async def test_an_approval_holds_for_one_machine(
    tester: AppTester, model: ScriptedModel, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A turn that began on Windows and goes on here refuses the call, and ends as usual."""

    async def windows_machine() -> str:
        return "DESKTOP-1"

    message = script(job, [call("windows_run", command="start-service", arguments=["Spooler"])], "done")
    with monkeypatch.context() as patch:
        patch.setattr(toolset_module, "_this_machine", windows_machine)
        turn = await tester.post("chat", message, user="ann", thread="main")
    (signal,) = tester.waits_for(turn)
    await tester.signal(turn, signal, sender="user")
    assert await tester.result(turn) == "done"
    assert "no longer runs on DESKTOP-1" in model.requests[-1]["input"][-1]["output"]
