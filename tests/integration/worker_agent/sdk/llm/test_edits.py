"""A deployment edits the model calls of tasks that are under way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Literal

import pydantic
import pytest

from coordinator.common.model.errors import TaskFailed
from tests.support.drivers.deployment import DeployingTester
from worker_agent import App, Context, Step
from worker_agent.common.model_errors import ModelError
from worker_agent.errors import NonDeterministic
from worker_agent.testing import AppTester, HttpError, ModelRequest, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

Code = Callable[[Context], Awaitable[Any]]
TICKS = count()
"""Stands for `datetime.now()`."""


class Crash(Exception):
    """Ends an attempt."""


def prompt(system: str, user: str = "hi") -> list[dict[str, Any]]:
    return [{"role": "system", "content": system}, {"role": "user", "content": user}]


def echo_system(request: ModelRequest) -> str:
    return next(part.text for part in request.parts if part.role == "system")


def ask(*systems: str, user: str = "hi", **options: Any) -> Code:
    """Return code that makes one call with each system prompt, and returns the replies."""

    async def code(ctx: Context) -> list[str]:
        return [(await ctx.llm.chat(prompt(system, user), **options)).text for system in systems]

    return code


@dataclass
class Deployment:
    """The task "job" runs `code`, whose model answers with its system prompt."""

    code: Code
    model: StandInModel = field(default_factory=lambda: StandInModel(default=echo_system))

    @asynccontextmanager
    async def running(self, tester_type: type[AppTester] = DeployingTester) -> AsyncIterator[AppTester]:
        app = App()

        @app.task
        async def job(ctx: Context) -> Any:
            return await self.code(ctx)

        async with tester_type(app, model=self.model) as tester:
            yield tester


def then_wait(code: Code) -> Code:
    async def waiting(ctx: Context) -> Any:
        result = await code(ctx)
        await ctx.wait_for("approval")
        return result

    return waiting


def then_crash(code: Code) -> Code:
    async def crashing(ctx: Context) -> None:
        await code(ctx)
        raise Crash

    return crashing


async def edit_during_wait(old: Code, new: Code) -> Any:
    """Return the task's result, after checking that the new code has not called the model."""
    deployment = Deployment(then_wait(old))
    async with deployment.running() as tester:
        task = await tester.start("job", user="ann")
        paid = len(deployment.model.requests)
        deployment.code = then_wait(new)
        await tester.signal(task, "approval")
        assert len(deployment.model.requests) == paid
        return await tester.result(task)


@pytest.mark.parametrize(
    "edit",
    [
        {"system": lambda: "You plan short trips."},
        {"system": lambda: f"You plan trips. It is {next(TICKS)}."},
        {"description": "The weather today"},
        {"model": "gpt-4.1"},
        {"temperature": 0.9},
    ],
    ids=["system", "time", "description", "model", "temperature"],
)
async def test_a_tool_loop_survives_an_edit_and_its_rollback(edit: dict[str, Any]) -> None:
    """Turns sleep and wait for approvals during both. Nothing is paid, done or shown twice."""
    old: dict[str, Any] = {"system": lambda: "You plan trips.", "description": "Weather", "model": "gpt-4o"}
    deployed = old
    done = []
    app = App()

    def run_tool(call: dict[str, Any]) -> dict[str, Any]:
        done.append(call["id"])
        return {"role": "tool", "tool_call_id": call["id"], "content": "sunny"}

    @app.task(serial="thread")
    async def plan(ctx: Context, messages: list[dict[str, Any]]) -> str:
        tools = [{"type": "function", "function": {"name": "weather", "description": deployed["description"]}}]
        options = {"tools": tools, "model": deployed["model"], "temperature": deployed.get("temperature", 0.1)}
        messages = [{"role": "system", "content": deployed["system"]()}, *messages]
        while (reply := await ctx.llm.chat(messages, stream=True, **options)).tool_calls:
            await ctx.wait_for("approval", senders="user", prompt="Go on?")
            messages += [
                reply.message,
                *[await ctx.step(Step("tool", inputs=[]), run_tool, call) for call in reply.tool_calls],
            ]
            await ctx.sleep(60)
        return reply.text

    def answer(request: ModelRequest) -> str | ToolCall:
        results = [part for part in request.parts if part.kind == "tool_result"]
        return "Go." if len(results) == 2 else ToolCall("weather")

    model = StandInModel(default=answer)
    async with DeployingTester(app, model=model) as tester:
        turns = [await tester.post(plan, "Oslo?", user="ann", thread="before")]
        deployed = old | edit
        turns.append(await tester.post(plan, "Oslo?", user="ann", thread="since"))
        for _ in range(2):
            for turn in turns:
                await tester.signal(turn, "approval", sender="user")
            await tester.advance(60)
            deployed = old
        assert [await tester.result(turn) for turn in turns] == ["Go.", "Go."]
        for thread in "before", "since":
            kinds = [each.type for each in tester.transcript(thread, user="ann")]
            assert (kinds.count("assistant"), kinds.count("tool")) == (3, 2)
    assert len(model.requests) == 6
    assert len(done) == len(set(done)) == 4


@pytest.mark.parametrize(("stream", "expected"), [(True, "old"), (False, "new")])
async def test_a_reply_that_nobody_has_seen_or_acted_on_is_asked_for_again(stream: bool, expected: str) -> None:
    """So a retry gets the benefit of a corrected prompt. The outdated reply does not come back with a rollback."""
    deployment = Deployment(then_crash(ask("old", stream=stream)))
    async with deployment.running() as tester:
        with pytest.raises(Crash):
            await tester.run("job", user="ann", task_id="t")
        deployment.code = then_wait(ask("new", stream=stream))
        task = await tester.start("job", user="ann", task_id="t")
        deployment.code = then_wait(ask("old", stream=stream))
        await tester.signal(task, "approval")
        assert await tester.result(task) == [expected]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (ask("answer"), ask("guard", "answer")),
        (ask("answer"), ask("guard", "answer well")),
        (ask("guard", "answer"), ask("answer", "guard")),
        (ask("guard", "answer"), ask("answer well", "guard")),
        (ask("guard", "answer"), ask("answer well", "guard well")),
        (ask("guard", "answer"), ask("answer", "guard", model="gpt-4.1")),
        (ask("guard", "answer"), ask("answer")),
        (ask("guard", "answer"), ask("answer well")),
    ],
)
async def test_an_inserted_swapped_or_removed_call_pauses_the_task(old: Code, new: Code) -> None:
    """All calls have the same user message, and so differ only in what may be edited."""
    with pytest.raises(TaskFailed, match="NonDeterministic"):
        await edit_during_wait(old, new)


async def test_one_of_two_calls_or_both_of_two_equal_ones_may_be_edited() -> None:
    """Neither can be a swap."""
    assert await edit_during_wait(ask("guard", "answer"), ask("guard", "answer well")) == ["guard", "answer"]
    assert await edit_during_wait(ask("poll", "poll"), ask("poll well", "poll well")) == ["poll", "poll"]


async def test_two_calls_that_differ_only_in_system_prompts_with_the_time_are_told_to_use_ctx_now() -> None:
    """They look like an edited swap. With that advice they continue."""

    async def with_the_clock(ctx: Context) -> Any:
        return await ask(f"classify {next(TICKS)}", f"answer {next(TICKS)}")(ctx)

    async def with_ctx_now(ctx: Context) -> Any:
        now = await ctx.now()
        return await ask(f"classify {now}", f"answer {now}")(ctx)

    with pytest.raises(TaskFailed, match=r"may be swapped.*; if they hold the time.*ctx\.now\(\)"):
        await edit_during_wait(with_the_clock, with_the_clock)
    replies = await edit_during_wait(with_ctx_now, with_ctx_now)
    assert [reply.split()[0] for reply in replies] == ["classify", "answer"]


async def test_concurrent_calls_keep_their_own_replies() -> None:
    """They may even be reordered, if they are not edited."""

    def judges(*systems: str) -> Code:
        return lambda ctx: asyncio.gather(*(ask(system)(ctx) for system in systems))

    assert await edit_during_wait(judges("a", "b", "c"), judges("a", "B", "c")) == [["a"], ["b"], ["c"]]
    assert await edit_during_wait(judges("a", "b", "c"), judges("c", "a", "b")) == [["c"], ["a"], ["b"]]


async def test_a_retry_that_starts_its_branches_in_another_order_mixes_no_replies() -> None:
    """The code is unchanged, as with threads. The call that had failed now comes first, in the other's place."""
    order = ["a", "b"]
    failures = [HttpError(400)]

    async def judge(ctx: Context, system: str) -> tuple[str, str]:
        (reply,) = await ask(system, stream=True)(ctx)
        return system, reply

    async def code(ctx: Context) -> dict[str, str]:
        return dict(await asyncio.gather(*(judge(ctx, system) for system in order)))

    def answer(request: ModelRequest) -> str | HttpError:
        return failures.pop() if failures and echo_system(request) == "b" else echo_system(request)

    deployment = Deployment(code, StandInModel(default=answer))
    async with deployment.running() as tester:
        with pytest.raises(ModelError):
            await tester.run("job", user="ann", task_id="t")
        order.reverse()
        assert await tester.run("job", user="ann", task_id="t") == {"a": "a", "b": "b"}
    assert len(deployment.model.requests) == 3


async def test_a_longer_system_prompt_may_push_history_out_of_the_budget() -> None:
    """The call is identified before its history is trimmed."""

    def chat(system: str) -> Code:
        history = [{"role": role, "content": "word " * 40} for role in ("user", "assistant") * 3]
        messages = [{"role": "system", "content": system}, *history, {"role": "user", "content": "hi"}]

        async def code(ctx: Context) -> str:
            return (await ctx.llm.chat(messages, prompt_tokens_max=500)).text

        return code

    assert await edit_during_wait(chat("short"), chat("long " * 150)) == "short"


async def test_a_call_that_timed_out_may_be_edited() -> None:
    """Its cancellation is recorded, and the replay has to match that too."""

    def impatient(system: str) -> Code:
        async def code(ctx: Context) -> str:
            call = asyncio.ensure_future(ask(system)(ctx))
            await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])
            return "gave up"

        return code

    assert await edit_during_wait(impatient("old"), impatient("new")) == "gave up"


@pytest.mark.parametrize(
    ("new", "part"),
    [
        (ask("a", user="Question: SECRET"), "user messages"),
        (ask("a", user="SECRET", response_format={"type": "text"}), "response_format"),
        (ask("b", user="SECRET", stream=True), "stream"),
    ],
)
async def test_a_pause_names_the_part_that_differs_and_not_its_text(new: Code, part: str) -> None:
    with pytest.raises(TaskFailed, match=f"a model call differs from the recorded one in: {part}, at ") as raised:
        await edit_during_wait(ask("a", user="SECRET"), new)
    assert "SECRET" not in str(raised.value)


@pytest.mark.parametrize(
    ("fields", "fits"),
    [
        ({"kind": Literal["bug", "idea", "praise"]}, True),
        ({"kind": Literal["bug", "idea"], "note": (str, "")}, True),
        ({"kind": Literal["idea", "praise"]}, False),
        ({"renamed": (str, "")}, False),
    ],
)
async def test_a_reply_stands_if_it_fits_the_new_response_format(fields: dict[str, Any], fits: bool) -> None:
    old = pydantic.create_model("Ticket", kind=Literal["bug", "idea"])
    deployment = Deployment(then_wait(ask("a", response_format=old)), StandInModel(['{"kind": "bug"}']))
    async with deployment.running() as tester:
        task = await tester.start("job", user="ann")
        deployment.code = then_wait(ask("a", response_format=pydantic.create_model("Ticket", **fields)))
        await tester.signal(task, "approval")
        with nullcontext() if fits else pytest.raises(TaskFailed, match="recorded one in: response_format"):
            assert await tester.result(task) == ['{"kind": "bug"}']


async def test_a_recorded_reply_that_no_longer_validates_pauses_the_task() -> None:
    """A rollback can still save it."""
    allowed = {"Oslo"}

    class City(pydantic.BaseModel):
        name: str

        def model_post_init(self, _context: Any) -> None:
            if self.name not in allowed:
                raise ValueError("unknown city")

    deployment = Deployment(then_wait(ask("a", response_format=City)), StandInModel(['{"name": "Oslo"}']))
    async with deployment.running() as tester:
        task = await tester.start("job", user="ann")
        allowed.clear()
        await tester.signal(task, "approval")
        with pytest.raises(TaskFailed, match=r"NonDeterministic.*does not fit its response_format"):
            await tester.result(task)


async def test_a_reply_does_not_survive_a_conflict_on_a_value_in_its_system_prompt() -> None:
    """The call before the read cannot hold the value, so it is kept even though its system prompt has the time."""
    crashes = [Crash()]

    async def code(ctx: Context) -> None:
        await ask(f"It is {next(TICKS)}.", user="plan")(ctx)
        balance = await ctx.state.get("balance")
        await ask(f"Balance:{balance}")(ctx)
        if crashes:
            raise crashes.pop()
        await ctx.state.put("balance", balance - 1)

    deployment = Deployment(code)
    async with deployment.running() as tester:
        tester.state["ann"] = {"balance": 10}
        with pytest.raises(Crash):
            await tester.run("job", user="ann", task_id="t")
        tester.state["ann"]["balance"] = 5
        await tester.run("job", user="ann", task_id="t")
        assert tester.state["ann"] == {"balance": 4}
    assert len(deployment.model.requests) == 3


@pytest.mark.parametrize("has_value", [True, False])
async def test_a_call_may_be_edited_once_its_task_is_past_a_conflict(has_value: bool) -> None:
    """After the conflict it was either made again, or answered from the journal because it was identical."""
    crashes = [Crash()]
    system = "old"

    async def code(ctx: Context) -> Any:
        balance = await ctx.state.get("balance")
        replies = await ask(f"{system} {balance if has_value else 5}")(ctx)
        if crashes:
            raise crashes.pop()
        await ctx.state.put("balance", balance - 1)
        await ctx.wait_for("approval")
        return replies

    async with Deployment(code).running() as tester:
        tester.state["ann"] = {"balance": 10}
        with pytest.raises(Crash):
            await tester.run("job", user="ann", task_id="t")
        tester.state["ann"]["balance"] = 5
        task = await tester.start("job", user="ann", task_id="t")
        system = "new"
        await tester.signal(task, "approval")
        assert await tester.result(task) == ["old 5"]


async def test_the_testers_check_allows_only_system_messages_to_vary() -> None:
    """No deployment explains another difference there."""
    deployment = Deployment(lambda ctx: ask(f"It is {next(TICKS)}.")(ctx))
    async with deployment.running(AppTester) as tester:
        await tester.run("job", user="ann")
        assert len(deployment.model.requests) == 1

        deployment.code = lambda ctx: ask("a", stream=True, max_tokens=100 + next(TICKS))(ctx)
        with pytest.raises(NonDeterministic, match="differs from the recorded one in: options"):
            await tester.run("job", user="ann")
