"""A turn that version 0.1.0 has begun goes on, although the adapters have since added and moved steps."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import agents
import pytest
from langgraph.graph import MessagesState

from tests.integration.worker_agent.sdk.integrations.test_blocked_replies import agent as guarded_agent
from tests.integration.worker_agent.sdk.integrations.test_langgraph import build
from tests.integration.worker_agent.sdk.integrations.test_langgraph_typed_questions import asks
from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.testing import AppTester, StandInModel

app = App()
graph = durable(build(asks(int, "How many?"), state=MessagesState))


@app.task(serial="thread")
async def typed_question(ctx: Context, message: str) -> str:
    await graph.ainvoke({"messages": [("user", message)]})
    await ctx.sleep(3600)
    return "done"


@app.task(serial="thread")
async def guarded_reply(ctx: Context, message: str) -> str:
    with suppress(agents.OutputGuardrailTripwireTriggered):
        await run(ctx, guarded_agent, message, session=StateSession(ctx), stream=True)
    await ctx.sleep(3600)
    return "done"


@pytest.mark.parametrize(
    ("task", "reply"), [("typed_question", ""), ("guarded_reply", "Fine."), ("guarded_reply", "The SECRET is 4711.")]
)
async def test_a_turn_waits_across_the_upgrade(task: str, reply: str, monkeypatch: pytest.MonkeyPatch) -> None:
    skipped_changes = []

    async def as_before_the_change(_: Any, name: str) -> bool:
        skipped_changes.append(name)
        return False

    async with AppTester(app, model=StandInModel([reply])) as tester:
        with monkeypatch.context() as old_version:
            old_version.setattr(Context, "patched", as_before_the_change)
            turn = await tester.post(task, "Hi", user="ann", thread="a")
        assert skipped_changes
        await tester.advance(3601)
        assert await tester.result(turn) == "done"
