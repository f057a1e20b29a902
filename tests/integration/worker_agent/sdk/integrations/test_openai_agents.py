"""The parts of the OpenAI Agents SDK that have no twin in Pydantic AI, in AppTester, which replays every turn."""

from __future__ import annotations

import asyncio
import json
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any
from uuid import uuid4

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner, function_tool
from agents.mcp import MCPServerStdio
from agents.skills import ScriptRuntime, Skill
from agents.tracing import get_trace_provider
from agents.tracing.processors import default_exporter, default_processor
from openai import AsyncOpenAI
from pydantic import BaseModel

from tests.support.apps import mcp_server
from tests.support.apps.frameworks.openai_agents import agent, pay, work
from tests.support.drivers.turn import approve_later, make_tester, run_turn
from tests.support.servers.scripted_model import TOKENS, ScriptedModel, call, script
from tests.support.waiting import WAIT_S, eventually
from worker_agent import BlockingContext, Context, PermanentError
from worker_agent.integrations.openai_agents import StateSession, run, run_streamed


@pytest.mark.parametrize("stream", [True, False])
async def test_a_handoff_keeps_the_agents_and_their_steps(model: ScriptedModel, job: str, stream: bool) -> None:
    async with AsyncOpenAI() as client:
        chat = agents.OpenAIChatCompletionsModel("gpt-4o", client)
        # The SDK asks for the usage of a stream only at OpenAI's own address.
        billing = Agent(
            name="billing", model=chat, model_settings=agents.ModelSettings(include_usage=True), tools=[pay]
        )
        triage = Agent(name="triage", model="gpt-4o", handoffs=[billing])
        message = script(job, [call("transfer_to_billing")], [call("pay", place=f"{job}/pay")], "paid")

        async def turn(ctx: Context) -> list[Any]:
            result = await run(ctx, triage, message, approve=approve_later, stream=stream, session=StateSession(ctx))
            return [result.final_output, result.last_agent is billing, result.context_wrapper.usage.total_tokens]

        assert await run_turn(turn) == ["paid", True, 3 * TOKENS]
    assert model.visits(job) == dict.fromkeys(["model/0", "model/1", "model/2", "pay"], 1)


class Trip(BaseModel):
    flight: str = ""
    day: date | None = None
    greeting: str = ""


@pytest.mark.parametrize("resume", [True, False])
async def test_the_next_turn_has_the_last_agent_and_a_fresh_context(job: str, resume: bool) -> None:
    """What a tool or a handoff's hook has changed outlasts a replay, but not its turn."""
    flights = []

    @function_tool
    def book(run: agents.RunContextWrapper[Trip]) -> str:
        run.context.day = date(2030, 1, 2)
        flights.append(run.context.flight)
        return "booked"

    def pick_flight(run: agents.RunContextWrapper[Trip]) -> None:
        run.context.flight = uuid4().hex

    seats = Agent[Trip](name="seats", model="gpt-4o", tools=[book, pay])
    triage = Agent[Trip](name="triage", model="gpt-4o", handoffs=[agents.handoff(seats, on_handoff=pick_flight)])
    seats.handoffs.append(triage)

    async def turn(ctx: Context, message: str) -> list[Any]:
        session, trip = StateSession(ctx, resume=resume), Trip(greeting=message[:2])
        result = await run(ctx, triage, message, session=session, context=trip, approve=approve_later)
        return [result.last_agent.name, trip.flight, trip.day and trip.day.year, trip.greeting]

    message = script(job, [call("transfer_to_seats")], [call("book")], [call("pay", place=job)], "done")
    async with make_tester(turn) as tester:
        assert await tester.run("turn", {"message": message}, user="ann") == ["seats", *flights, 2030, '{"']
        for _ in range(2):
            kept = ["seats" if resume else "triage", "", None]
            assert await tester.run("turn", {"message": "hi"}, user="ann") == [*kept, "hi"]


@pytest.mark.full
async def test_streamed_events_are_live_and_come_again_in_a_replay(model: ScriptedModel, job: str) -> None:
    """What the handler emits for them is not doubled by a wait or by a reply that breaks off."""
    message = script(job, [call("pay", place=f"{job}/pay")], "a b c d e f")

    async def turn(ctx: Context) -> Any:
        result = run_streamed(ctx, agent, message, session=StateSession(ctx), approve=approve_later)
        event: Any
        async for event in result.stream_events():
            if event.type == "run_item_stream_event":
                await ctx.emit(f"<{event.name}>")
            elif event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                await ctx.emit(event.data.delta)
        return result.final_output

    model.hold(place := f"{job}/model/1")
    async with make_tester(turn) as tester:
        first = asyncio.ensure_future(tester.run("turn", user="ann", task_id=job))
        await eventually("text arrives before the reply ends", lambda: "a " in tester.output)
        model.disconnect(place)
        assert isinstance((await asyncio.gather(first, return_exceptions=True))[0], Exception)
        assert await tester.run("turn", user="ann", task_id=job) == "a b c d e f"
        assert "".join(tester.output) == "<tool_called><tool_output>a b c d e f<message_output_created>"
    assert model.visits(job) == {"model/0": 1, "pay": 1, "model/1": 2}


@pytest.mark.full
@pytest.mark.parametrize("on_stream", [None, lambda _: None])
async def test_an_agent_used_as_a_tool_has_steps_and_approvals(model: ScriptedModel, job: str, on_stream: Any) -> None:
    boss = Agent(name="boss", model="gpt-4o", tools=[agent.as_tool("shop", "", on_stream=on_stream)])
    errand = script(f"{job}/sub", [call("work", place=f"{job}/work")], [call("pay", place=f"{job}/pay")], "inner")
    message = script(job, [call("shop", input=errand)] * 2, "outer")

    async def turn(ctx: Context) -> Any:
        return (await run(ctx, boss, message, approve=approve_later, stream=True)).final_output

    async with make_tester(turn) as tester:
        assert (await tester.run("turn"), tester.output) == ("outer", ["outer"])
    twice = dict.fromkeys(["sub/model/0", "sub/model/1", "sub/model/2", "work", "pay"], 2)
    assert model.visits(job) == {"model/0": 1, "model/1": 1, **twice}


@pytest.mark.full
async def test_a_guardrails_model_call_is_a_step_and_its_tripwire_retracts_the_reply(
    model: ScriptedModel, job: str
) -> None:
    async def judge(*_: object) -> GuardrailFunctionOutput:
        await eventually("the reply has begun", lambda: tester.output or "judge/model/0" in model.visits(job))
        verdict = await Runner.run(Agent(name="judge", model="gpt-4o"), script(f"{job}/judge", "bad"))
        asyncio.get_running_loop().call_later(0.1, model.release, f"{job}/model/0")  # Once the runner has the verdict.
        return GuardrailFunctionOutput(None, tripwire_triggered=verdict.final_output == "bad")

    guarded = agent.clone(input_guardrails=[agents.InputGuardrail(judge)])

    async def turn(ctx: Context) -> str:
        try:
            await run(ctx, guarded, script(job, "a b c d e f"), stream=True)
        except agents.InputGuardrailTripwireTriggered:
            await ctx.sleep(3600)
            return "refused"
        return "answered"

    model.hold(f"{job}/model/0")
    async with make_tester(turn) as tester:
        assert (await tester.run("turn"), tester.output) == ("refused", [])
    assert model.visits(job) == {"model/0": 1, "judge/model/0": 1}


@pytest.mark.full
async def test_mcp_tools_are_steps(model: ScriptedModel, job: str) -> None:
    command: Any = {"command": sys.executable, "args": [mcp_server.__file__, model.environment["OPENAI_BASE_URL"]]}
    async with MCPServerStdio(command, client_session_timeout_seconds=WAIT_S, require_approval="always") as server:
        message = script(job, [call("remote_work", place=f"{job}/mcp")], [call("pay", place=f"{job}/pay")], "done")

        async def turn(ctx: Context) -> Any:
            return (await run(ctx, agent.clone(mcp_servers=[server]), message, approve=approve_later)).final_output

        assert await run_turn(turn) == "done"
    assert model.visits(job) == dict.fromkeys(["model/0", "model/1", "model/2", "mcp", "pay"], 1)
    assert f"worked at {job}/mcp" in json.dumps(model.requests[-1])


async def test_a_skill_stays_selected_in_a_replay(job: str, tmp_path: Path) -> None:
    """Its script runs once, after an approval that has followed the reading of the skill."""
    runs = []

    async def run_script(_skill: Skill, path: str, *_: object) -> str:
        runs.append(path)
        return "refunded"

    directory = tmp_path / "refund"
    (directory / "scripts").mkdir(parents=True)
    (directory / "scripts/refund.py").touch()
    (directory / "SKILL.md").write_text("---\nname: refund\ndescription: Refund an order.\n---\nRun the script.\n")
    runtime = ScriptRuntime(runner=run_script, runtime_id="test", extensions=[".py"], needs_approval=True)
    skill = Skill.from_directory(directory, allow_scripts=True, script_runtime=runtime)
    refund = call("run_skill_script", skill_name="refund", path="scripts/refund.py", args=[])
    message = script(job, [call("read_skill", skill_name="refund")], [refund], "done")

    async def turn(ctx: Context) -> None:
        await run(ctx, Agent(name="shop", model="gpt-4o", skills=[skill]), message, approve=approve_later)

    await run_turn(turn)
    assert runs == ["scripts/refund.py"]


class Forecast(BaseModel):
    day: date


async def test_the_model_sees_the_same_tool_outputs_as_without_steps(model: ScriptedModel, job: str) -> None:
    outputs = [
        {"b": 1, "a": [None, 1.5]},
        {1: (2, 3)},
        date(2030, 1, 1),
        agents.ToolOutputImage(image_url="https://example.com/a.png"),
        [agents.ToolOutputText(text="a"), agents.ToolOutputText(text="b")],
    ]

    def give(index: int):  # type: ignore[no-untyped-def]
        return outputs[index]

    def forecast() -> Forecast:
        return Forecast(day=date(2030, 1, 2))

    giver = Agent(name="giver", model="gpt-4o", tools=[function_tool(give), function_tool(forecast)])
    message = script(job, [call("forecast"), *(call("give", index=each) for each in range(len(outputs) + 1))], "ok")

    async def turn(ctx: Context) -> bool:
        items = (await run(ctx, giver, message)).new_items
        return any(getattr(each, "output", None) == forecast() for each in items)

    assert await run_turn(turn)
    await Runner.run(giver, message)
    durable, plain = ([each["output"] for each in model.requests[n]["input"] if "output" in each] for n in (-3, -1))
    assert durable == plain


class Traces(agents.TracingProcessor):
    def __init__(self) -> None:
        self.spans: Counter[str] = Counter()

    def on_span_end(self, span: agents.Span[Any]) -> None:
        self.spans[span.span_data.type] += 1

    def _ignore(self, *_: Any, **__: Any) -> None:
        pass

    on_trace_start = on_trace_end = on_span_start = shutdown = force_flush = _ignore


@pytest.fixture
def traces() -> Iterator[Traces]:
    agents.set_trace_processors([processor := Traces()])
    get_trace_provider().set_disabled(False)
    yield processor
    get_trace_provider().set_disabled(True)


@pytest.mark.full
@pytest.mark.parametrize("stream", [True, False])
async def test_a_replay_adds_nothing_to_the_trace(traces: Traces, job: str, stream: bool) -> None:
    message = script(job, [call("work", place=job)], [call("pay", place=job)], "done")
    state = (await Runner.run(agent, message)).to_state()
    state.approve(state.get_interruptions()[0])
    await Runner.run(agent, state)
    plain, traces.spans = traces.spans, Counter()

    async def turn(ctx: Context) -> None:
        await run(ctx, agent, message, approve=approve_later, stream=stream)

    await run_turn(turn)
    assert traces.spans == plain
    assert plain["response"] == 3


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("tracing", [None, {}])
async def test_a_trace_is_uploaded_only_on_request(
    traces: Traces, job: str, tracing: Any, stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That includes what follows a handoff or a tool. The app's own processor gets the spans in any case."""
    uploaded: list[object] = []
    monkeypatch.setattr(default_exporter(), "export", uploaded.extend)
    monkeypatch.setattr(default_exporter(), "_export_with_deadline", lambda items, _: uploaded.extend(items))
    agents.add_trace_processor(default_processor())
    first = Agent(name="first", model=agent.model, handoffs=[agent.clone(name="second")])
    message = script(job, [call("transfer_to_second")], [call("work", place=job)], "done")

    async def turn(ctx: Context) -> None:
        await run(ctx, first, message, stream=stream, run_config=RunConfig(tracing=tracing))

    await run_turn(turn)
    default_processor().force_flush()
    assert traces.spans["handoff"] == traces.spans["function"] == 1
    assert bool(uploaded) == (tracing is not None)


@pytest.mark.full
async def test_a_tools_timeout_is_recorded(model: ScriptedModel, job: str) -> None:
    calls = []

    @function_tool(timeout=0.01)
    async def stall() -> None:
        calls.append(1)
        await asyncio.Event().wait()

    async def turn(ctx: Context) -> None:
        message = script(job, [call("stall"), call("work", place=job)], "done")
        await run(ctx, agent.clone(tools=[stall, work]), message, run_config=RunConfig(workflow_name="test"))

    await run_turn(turn)
    assert calls == [1]
    assert "timed out" in json.dumps(model.requests[-1])


async def test_the_session_works_by_itself() -> None:
    one, two, three = items = [agents.ItemHelpers.input_to_new_input_list(each)[0] for each in "123"]

    async def turn(ctx: Context) -> None:
        session = StateSession(ctx, "other")
        assert await session.pop_item() is None
        await session.add_items(items)
        await ctx.sleep(3600)
        assert (await session.get_items(2), await session.get_items(0)) == ([two, three], [])
        assert await session.pop_item() == three
        assert await session.get_items() == [one, two]
        await session.clear_session()
        assert await session.get_items() == []

    await run_turn(turn)


async def test_what_a_replay_would_repeat_is_refused() -> None:
    async def with_shell(ctx: Context) -> None:
        await run(ctx, agent.clone(tools=[agents.ShellTool(executor=lambda _: "")]), "hi")

    async def with_another_session(ctx: Context) -> None:
        await run(ctx, agent, "hi", session=agents.OpenAIConversationsSession())  # type: ignore[arg-type]

    async def with_persistent_reasoning(ctx: Context) -> None:
        update: Any = {
            "type": "configuration_update",
            "reasoning": {"experimental": {"persistent": {"deadline": "24h"}}},
        }
        await run(ctx, agent, [update, {"role": "user", "content": "hi"}])

    def blocking(ctx: BlockingContext) -> None:
        asyncio.run(run(ctx, agent, "hi"))  # type: ignore[arg-type]

    cases: dict[str, Any] = {"ShellTool": with_shell, "use StateSession": with_another_session, "async def": blocking}
    cases["persistent reasoning"] = with_persistent_reasoning
    for message, handler in cases.items():
        with pytest.raises(PermanentError, match=message):
            await run_turn(handler)
