"""The parts of Pydantic AI that have no twin in the OpenAI Agents SDK, in AppTester, which replays every turn."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
from pydantic_ai import Agent, BinaryContent, DeferredToolRequests, RunContext, Tool, UserError
from pydantic_ai.capabilities import HandleDeferredToolCalls, RetryOnModelErrors
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, FunctionToolset

from tests.support.apps.frameworks.tools import work_at
from tests.support.drivers.turn import approve_later, attempts, make_tester, run_turn
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import eventually
from worker_agent import App, BlockingContext, Context, PermanentError
from worker_agent.integrations.pydantic_ai import Durability, History, emit_text
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.testing import AppTester, StandInModel


def make_agent(*capabilities: Any, **options: Any) -> Agent[None, str]:
    tools = [Tool(work_at, name="work"), Tool(work_at, name="pay", requires_approval=True)]
    durability = Durability[None](approve=approve_later)
    return Agent("openai-chat:gpt-4o", name="shop", tools=tools, capabilities=[*capabilities, durability], **options)


async def test_outside_a_task_the_agent_runs_as_usual() -> None:
    agent = Agent("openai:gpt-4o", name="shop", capabilities=[Durability(event_stream_handler=emit_text)])
    assert (await agent.run("hi")).output == "1: hi"


@pytest.mark.full
@pytest.mark.parametrize("method", ["run_stream", "iter"])
async def test_the_other_ways_to_run_an_agent_are_durable(model: ScriptedModel, job: str, method: str) -> None:
    agent = make_agent()
    message = script(job, [call("work", place=f"{job}/work")], [call("pay", place=f"{job}/pay")], "done")

    async def turn(ctx: Context) -> Any:
        if method == "run_stream":
            async with agent.run_stream(message, capabilities=[History(ctx)]) as stream:
                await stream.get_output()
        else:
            async with agent.iter(message, capabilities=[History(ctx)]) as run:
                async for _ in run:
                    pass
        return vars((await History(ctx).load())[5].parts[0])["content"]

    async with make_tester(turn) as tester:
        assert await tester.run("turn", user="ann", task_id=job) == "done"
        assert attempts(tester, job) > 1, "it left memory"
    assert model.visits(job) == dict.fromkeys(["model/0", "model/1", "model/2", "work", "pay"], 1)


@pytest.mark.full
async def test_concurrent_runs_get_their_own_results(model: ScriptedModel, job: str) -> None:
    agent, seen = make_agent(), []
    messages = [script(f"{job}/{name}", [call("work", place=job)], name) for name in "aab"]

    async def turn(ctx: Context) -> None:
        results = await asyncio.gather(*map(agent.run, messages))
        seen.append([(each.output, vars(each.all_messages()[2].parts[0])["content"]) for each in results])
        await ctx.sleep(3600)

    await run_turn(turn)
    assert seen[0] == seen[1] == seen[2]
    assert [output for output, _ in seen[0]] == list("aab")
    assert model.visits(job) == {"a/model/0": 2, "a/model/1": 2, "b/model/0": 1, "b/model/1": 1}


@pytest.mark.full
async def test_an_agent_in_a_tool_has_steps_and_approvals(model: ScriptedModel, job: str) -> None:
    boss, helper = make_agent(), make_agent()

    @boss.tool(durable=False)
    async def delegate(run: RunContext[None], errand: str) -> str:
        return (await helper.run(errand, usage=run.usage)).output

    async def turn(ctx: Context) -> int:
        errand = script(f"{job}/sub", [call("pay", place=f"{job}/pay")], "inner")
        return (await boss.run(script(job, [call("delegate", errand=errand)], "outer"))).usage.requests

    assert await run_turn(turn) == 4
    assert model.visits(job) == dict.fromkeys(["model/0", "model/1", "sub/model/0", "sub/model/1", "pay"], 1)


@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_resume_token_names_a_signal(model: ScriptedModel, job: str, is_answered: bool) -> None:
    asked = []

    async def ask(_run: RunContext[None], requests: DeferredToolRequests, token: str) -> None:
        asked.append((*token.rsplit("/", 1), requests.approvals[0].tool_call_id))

    agent = make_agent(HandleDeferredToolCalls(ask, timeout=timedelta(days=1), id="ask"))

    async def turn(ctx: Context) -> str:
        return (await agent.run(script(job, [call("pay", place=f"{job}/pay")], "done"))).output

    async with make_tester(turn) as tester:
        task_id = await tester.start("turn")
        await eventually("it waits", lambda: tester.waits_for(task_id))
        if is_answered:
            await tester.signal(asked[0][0], asked[0][1], {"approvals": {asked[0][2]: True}})
        assert await tester.result(task_id) == "done"
    assert (len(asked), "pay" in model.visits(job)) == (1, is_answered)


@pytest.mark.full
async def test_a_history_keeps_binary_content() -> None:
    agent = Agent(TestModel(), name="viewer", capabilities=[Durability()])

    async def turn(ctx: Context) -> None:
        result = await agent.run(["Look:", BinaryContent(bytes(range(256)) * 8000, media_type="application/pdf")])
        await History(ctx).add(result.new_messages())
        await ctx.sleep(3600)
        loaded: Any = await History(ctx).load()
        assert loaded[0].parts[0].content[1].data == bytes(range(256)) * 8000

    await run_turn(turn)


async def test_the_turns_of_one_task_see_each_other(model: ScriptedModel) -> None:
    """Clearing, adding and running keep their order. The system prompt is sent once."""
    agent = make_agent(system_prompt="Be brief.")

    async def turn(ctx: Context) -> list[str]:
        history, replies = History(ctx), []
        for message in "abcd":
            result = await agent.run(message, message_history=await history.load(), capabilities=[history])
            replies.append(result.output)
            if message == "b":
                await history.clear()
                await history.add(result.all_messages()[:2])
        return [*replies, str(len(await history.load()))]

    assert await run_turn(turn) == ["1: a", "2: b", "2: c", "3: d", "6"]
    assert str(model.requests[-1]).count("Be brief.") == 1


async def test_a_run_that_ends_with_deferred_calls_is_continued_by_the_next(model: ScriptedModel, job: str) -> None:
    """Only the calls of an unfinished turn are answered for it."""
    tools = [Tool(work_at, name="pay", requires_approval=True)]
    agent = Agent("openai-chat:gpt-4o", name="a", tools=tools, capabilities=[Durability[None](approve=None)])

    async def turn(ctx: Context) -> Any:
        history, message = History(ctx), script(job, [call("pay", place=f"{job}/pay")], "done")
        asked: Any = await agent.run(message, capabilities=[history], output_type=[str, DeferredToolRequests])
        answers = asked.output.build_results(approve_all=True)
        await agent.run(message_history=await history.load(), deferred_tool_results=answers, capabilities=[history])
        return [part.part_kind for each in await history.load() for part in each.parts]

    assert await run_turn(turn) == ["user-prompt", "tool-call", "tool-return", "text"]


@dataclass
class Tables:
    output: dict[str, asyncio.Lock] = field(default_factory=dict)


async def test_deps_that_collect_values_without_a_json_form_are_refused_at_once(model: ScriptedModel, job: str) -> None:
    """No model call is paid and no tool runs."""

    async def turn(ctx: Context) -> None:
        agent: Any = make_agent()
        await agent.run(script(job, [call("work", place=f"{job}/work")], "done"), deps=Tables())

    with pytest.raises(PermanentError, match=r"deps\.output is declared to collect .* durable=False"):
        await run_turn(turn)
    assert not model.visits(job)


class Counting:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._calls = 0


async def test_a_change_to_deps_that_is_not_recorded_fails_the_task() -> None:
    agent = Agent(TestModel(), name="shop", deps_type=Counting, capabilities=[Durability()])

    @agent.tool
    def count(run: RunContext[Counting]) -> str:
        run.deps._calls += 1
        return "counted"

    async def turn(ctx: Context) -> None:
        await agent.run("Count.", deps=Counting())

    with pytest.raises(PermanentError, match=r"a tool has changed deps\._calls, which a replay would not restore"):
        await run_turn(turn)


class Custom(AbstractToolset[None]):
    id = "custom"

    async def get_tools(self, ctx: RunContext[None]) -> Any:
        return {}

    async def call_tool(self, *_: Any, **__: Any) -> None:
        pass


async def test_what_a_replay_would_repeat_is_refused() -> None:
    async def with_custom_toolset(ctx: Context) -> None:
        await make_agent(toolsets=[DynamicToolset(lambda _: Custom(), id="wrapped")]).run("hi")
        await ctx.emit("wrapped")
        await make_agent(toolsets=[Custom()]).run("hi")

    async def with_late_toolset(ctx: Context) -> None:
        await make_agent().run("hi", toolsets=[FunctionToolset([work_at], id="late")])

    def blocking(ctx: BlockingContext) -> None:
        asyncio.run(make_agent().run("hi"))

    async with make_tester(with_custom_toolset) as tester:
        with pytest.raises(UserError, match="the tools of Custom cannot be steps"):
            await tester.run("turn")
        assert tester.output == ["wrapped"]
    with pytest.raises(UserError, match="late"):
        await run_turn(with_late_toolset)
    with pytest.raises(PermanentError, match="async def"):
        await run_turn(blocking)


async def test_the_configured_model_answers_without_a_stream() -> None:
    agent = Agent(name="shop", capabilities=[ConfiguredModel(), Durability()])
    app = App()

    @app.task
    async def turn() -> str:
        return (await agent.run("hi")).output

    async with AppTester(app, model=StandInModel(["hello"])) as tester:
        assert await tester.run("turn", user="ann") == "hello"


async def test_the_delay_before_another_request_is_durable(job: str) -> None:
    replies = ["busy", "done"]

    async def reply(*_: object) -> ModelResponse:
        return ModelResponse([TextPart(replies.pop(0))])

    def is_busy(response: ModelResponse) -> bool:
        return response.text == "busy"

    retry = RetryOnModelErrors[None](retry_on=is_busy, initial_delay=86_400, max_delay=86_400)
    agent = Agent(FunctionModel(reply), name="shop", capabilities=[retry, Durability()])

    async def turn() -> str:
        return (await agent.run("hi")).output

    async with make_tester(turn) as tester:
        assert await tester.run("turn", user="ann", task_id=job) == "done"
        assert attempts(tester, job) > 1, "it left memory"
