"""A streamed reply that a guardrail of the OpenAI Agents SDK blocks leaves no trace in its thread."""

from __future__ import annotations

from typing import Any

import agents
import pytest

from tests.support.apps.frameworks.threads import outline
from worker_agent import App, Context
from worker_agent.integrations.openai_agents import StateSession, run, run_streamed
from worker_agent.testing import AppTester, ModelReply, StandInModel, ToolCall

app = App()


@agents.output_guardrail
def check(_run: Any, _agent: Any, output: str) -> agents.GuardrailFunctionOutput:
    return agents.GuardrailFunctionOutput(None, "SECRET" in output)


@agents.function_tool
def pay() -> str:
    return "paid"


agent = agents.Agent[None](name="guarded", model="gpt-4o", tools=[pay], output_guardrails=[check])


@app.task(serial="thread")
async def chat(ctx: Context, message: str, *, reads_events: bool, catches: bool) -> Any:
    try:
        if not reads_events:
            return (await run(ctx, agent, message, session=StateSession(ctx), stream=True)).final_output
        result = run_streamed(ctx, agent, message, session=StateSession(ctx))
        event: Any
        async for event in result.stream_events():
            if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                await ctx.emit(event.data.delta)
        return result.final_output
    except agents.OutputGuardrailTripwireTriggered:
        if not catches:
            raise
        await ctx.emit("Sorry.")
        await ctx.sleep(3600)  # The turn goes on after a replay.
        return None


@pytest.mark.parametrize("reads_events", [False, True])
@pytest.mark.parametrize("catches", [False, True])
async def test_only_the_blocked_text_is_gone(reads_events: bool, catches: bool) -> None:
    model = StandInModel([ModelReply("Paying.", tool_calls=[ToolCall("pay")]), "The SECRET is 4711.", "Fine."])
    arguments = {"reads_events": reads_events, "catches": catches}
    async with AppTester(app, model=model) as tester:
        for message in "Pay", "And now?":
            await tester.post(chat, message, user="ann", thread="a", arguments=arguments)
            await tester.advance(3601)
        ending = ["assistant Sorry.", "end succeeded"] if catches else ["end failed"]
        assert outline(tester.transcript("a", user="ann")) == [
            *("assistant Paying. pay", "tool paid", *ending),
            *("assistant Fine.", "end succeeded"),
        ]
    prompt = " ".join(part.text for part in model.requests[-1].parts)
    assert "paid" in prompt
    assert "SECRET" not in prompt
