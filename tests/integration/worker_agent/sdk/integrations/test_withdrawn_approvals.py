"""A later message withdraws the approval that an agent of any framework has asked for."""

from __future__ import annotations

import pytest

from coordinator.common.model.errors import TaskFinished
from tests.support.apps.frameworks import app
from tests.support.apps.frameworks.threads import FRAMEWORKS
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent.testing import AppTester


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_the_call_never_runs_and_the_thread_goes_on(model: ScriptedModel, framework: str, job: str) -> None:
    task = f"{framework}.turn"
    async with AppTester(app) as tester:
        asking = await tester.post(task, script(job, [call("pay", place=f"{job}/500")], "paid"), user="ann", thread="a")
        (signal,) = tester.waits_for(asking)
        correction = await tester.post(task, "make it 50", user="ann", thread="a")
        assert (await tester.result(correction)).endswith("make it 50")
        with pytest.raises(TaskFinished):
            await tester.signal(asking, signal, sender="user")
        (result,) = (each for each in tester.transcript("a", user="ann") if each.type == "tool")
    assert result.is_withdrawn
    assert "500" not in model.visits(job)
