"""However a handler runs an agent of Pydantic AI, its tool calls are stored, and the thread's next turn works."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, DeferredToolRequests

from tests.support.apps.frameworks.threads import outline
from tests.support.histories import with_history
from worker_agent import App, Context
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.testing import AppTester, ModelReply, StandInModel, ToolCall

app = App()


class Verdict(BaseModel):
    is_fine: bool


def look() -> str:
    return "found"


def pay() -> str:
    return "paid"


def make_agent(**options: Any) -> Agent[None, Any]:
    agent: Agent[None, Any] = Agent(name="shop", capabilities=[ConfiguredModel(), Durability(**options)])
    agent.tool_plain(look)
    agent.tool_plain(requires_approval=True)(pay)
    return agent


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> Any:
    agent = make_agent()
    options = await with_history()
    match message:
        case "run_stream":
            async with agent.run_stream(message, **options) as result:
                async for text in result.stream_text(delta=True):
                    await ctx.emit(text)
        case "run_stream_events":
            async with agent.run_stream_events(message, **options) as events:
                async for _ in events:
                    pass
        case "iter":
            async with agent.iter(message, **options) as run:
                async for node in run:
                    if Agent.is_model_request_node(node) or Agent.is_call_tools_node(node):
                        async with node.stream(run.ctx) as stream:
                            async for _ in stream:
                                pass
        case "structured":
            async with agent.run_stream(message, output_type=Verdict, **options) as structured:
                await structured.get_output()
        case "deferred":
            await make_agent(approve=None).run(message, output_type=[str, DeferredToolRequests], **options)
        case _:
            return (await agent.run(message, **options)).output
    return None


async def results_in_next_turn(tester: AppTester, model: StandInModel) -> list[str]:
    await tester.result(await tester.post(chat, "And now?", user="ann", thread="a"))
    return [part.text for part in model.requests[-1].parts if part.kind == "tool_result"]


@pytest.mark.parametrize("way", ["run", "run_stream", "run_stream_events", "iter"])
@pytest.mark.parametrize("tools", [["look", "look"], ["pay"]], ids=" ".join)
async def test_text_before_tool_calls(way: str, tools: list[str]) -> None:
    model = StandInModel([ModelReply("Let me see.", tool_calls=[*map(ToolCall, tools)]), "Done.", "Fine."])
    async with AppTester(app, model=model) as tester:
        turn = await tester.post(chat, way, user="ann", thread="a")
        for signal in tester.waits_for(turn):
            await tester.signal(turn, signal, True, sender="user")
        await tester.result(turn)
        request, *rest = outline(tester.transcript("a", user="ann"))
        assert request.endswith(" ".join(tools))
        if tools == ["pay"]:
            assert rest[:3] == ["approval pay", "answer true", "tool paid"]
            assert await results_in_next_turn(tester, model) == ["paid"]
        else:
            assert rest[:2] == ["tool found", "tool found"]
            assert await results_in_next_turn(tester, model) == ["found", "found"]


@pytest.mark.parametrize(
    ("way", "call", "result"),
    [
        ("structured", ToolCall("final_result", {"is_fine": True}), "Final result processed."),
        ("deferred", ToolCall("pay"), "interrupted"),
    ],
)
async def test_a_run_that_ends_in_a_call_does_not_fail_the_next(way: str, call: ToolCall, result: str) -> None:
    model = StandInModel([call, "Fine.", "Fine."])
    async with AppTester(app, model=model) as tester:
        await tester.result(await tester.post(chat, way, user="ann", thread="a"))
        for _ in range(2):
            [told] = await results_in_next_turn(tester, model)
            assert result in told
