"""A retry never returns a wrong result or repeats finished work."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from types import MappingProxyType
from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel, ValidationError

from coordinator.common.model.errors import InvalidRequest, TaskCancelled, TaskFailed
from coordinator.fleet.tasks.client import _submission
from tests.support.drivers.turn import journal
from worker_agent import App, BlockingContext, Context, Step, Throttled
from worker_agent.common.protocol.requests import Append, StartStep
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.failures import restore_failure, store_failure
from worker_agent.testing import AppTester
from worker_agent.testing.process.transport import Transport

BINARY = b"\xfb\xff\xfe"


class Crash(Exception):
    """Ends an attempt."""


class HttpError(Exception):
    """Has a constructor that does not take its own `args`."""

    def __init__(self, *, status: int) -> None:
        super().__init__(f"HTTP {status}")
        self.status = status


class Attachment(BaseModel):
    data: bytes


@dataclass
class Plan:
    day: date
    files: dict[int, Attachment]


def serve(handler: Callable[..., Any], begin: Callable[..., Any] = lambda: None, **options: Any) -> AppTester:
    app = App()
    app.task(handler, name="task")
    app.task(begin, name="begin")
    app.task(lambda n="": secrets.token_hex(), name="draw")
    app.task(lambda: 1 / 0, name="broken")
    return AppTester(app, **options)


def from_before_upgrade(tester: AppTester) -> AppTester:
    """Make a tester's tasks like those that 0.2.0 has accepted."""
    tester._cluster.owner.context.cluster_version = lambda: 0
    return tester


def crash_once(ctx: Context | BlockingContext) -> None:
    if ctx.attempt == 1:
        raise Crash


async def run(tester: AppTester) -> Any:
    return await tester.run("task", user="ann", task_id="t")


async def retried(tester: AppTester) -> Any:
    with pytest.raises(Crash):
        await run(tester)
    return await run(tester)


async def test_only_a_failed_task_can_be_retried_and_only_as_it_was() -> None:
    """Returning the stored result would let a test pass without running anything."""

    async def handler(ctx: Context, n: int = 0) -> None:
        crash_once(ctx)

    with pytest.raises(Crash):
        await run(tester := serve(handler))
    with pytest.raises(InvalidRequest, match="same arguments"):
        await tester.run("task", {"n": 1}, user="ann", task_id="t")
    await run(tester)
    with pytest.raises(InvalidRequest, match="succeeded"):
        await run(tester)


async def test_concurrent_branches_get_their_own_results() -> None:
    async def fetch(who: str) -> str:
        await asyncio.sleep(0.01 if who == "a" else 0)
        return who

    async def handler(ctx: Context) -> Any:
        async def branch(who: str) -> str:
            return await ctx.step("summarize", str.upper, await ctx.step("fetch", fetch, who))

        summaries = await asyncio.gather(branch("a"), branch("b"))
        crash_once(ctx)
        return summaries

    assert await retried(serve(handler)) == ["A", "B"]


@pytest.mark.parametrize("is_closure", [False, True])
async def test_a_caught_failure_is_replayed_and_does_not_shift_a_loop(is_closure: bool) -> None:
    calls = []

    def charge(who: str) -> None:
        calls.append(who)
        if len(calls) == 2:
            raise HttpError(status=503)

    def handler(ctx: BlockingContext) -> Any:
        statuses = []
        for who in "ABC":
            call = (lambda who=who: charge(who),) if is_closure else (charge, who)
            try:
                ctx.step(Step("charge", inputs=[]), *call)
            except HttpError as error:
                statuses.append(error.status)
                ctx.step(Step("charge", inputs=[]), *call)
        crash_once(ctx)
        return statuses

    assert await retried(serve(handler)) == [503]
    assert calls == list("ABBC")


async def test_a_failure_that_ends_the_attempt_is_tried_again_and_its_output_retracted() -> None:
    async def handler(ctx: Context) -> None:
        async def talk(word: str) -> None:
            await ctx.emit(f"{word} {ctx.attempt}")
            if word == "outer":
                await ctx.step(Step("inner", inputs=[]), talk, "inner")
                crash_once(ctx)

        await ctx.emit("start")
        await ctx.step(Step("first", inputs=[]), talk, "first")
        await ctx.step(Step("outer", inputs=[]), talk, "outer")

    await retried(tester := serve(handler))
    assert tester.output == ["start", "first 1", "outer 2", "inner 1"]
    assert [each.value for each in journal(tester, "t", "outputs")].count('"first 1"') == 1


@pytest.mark.parametrize("then", ["nothing", "a time", "a step"])
async def test_a_failure_is_forgotten_unless_a_later_step_has_succeeded(then: str) -> None:
    """A step that was already running beside it does not count."""

    async def handler(ctx: Context) -> Any:
        async def flaky() -> None:
            crash_once(ctx)

        slow = ctx.step("sibling", asyncio.sleep, 0.01)
        _, outcome = await asyncio.gather(slow, ctx.step("flaky", flaky), return_exceptions=True)
        if outcome and then != "nothing":
            await (ctx.now() if then == "a time" else ctx.step("report", str, repr(outcome)))
        crash_once(ctx)
        return isinstance(outcome, Crash)

    assert await retried(serve(handler)) == (then == "a step")


async def test_a_retry_sees_what_its_steps_rest_on_and_reads_the_rest_again() -> None:
    async def handler(ctx: Context) -> list[str]:
        seen = [await ctx.step("ask", str.upper, await ctx.state.get("a")), await ctx.state.get("b")]
        tester.state["ann"].update(a="new", b="new")
        crash_once(ctx)
        return seen

    tester = serve(handler)
    tester.state["ann"].update(a="old", b="old")
    assert await retried(tester) == ["OLD", "new"]


async def test_other_arguments_on_the_same_state_pause_the_task_even_if_caught() -> None:
    async def handler(ctx: Context) -> None:
        with contextlib.suppress(Exception):
            await ctx.step("pay", str, secrets.token_hex())
        crash_once(ctx)

    with pytest.raises(NonDeterministic, match="'pay'"):
        await retried(serve(handler))


async def test_a_step_that_timed_out_is_not_taken_for_a_changed_one() -> None:
    async def handler(ctx: Context) -> None:
        for delay_s in (60, 0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.01 if delay_s else None):
                    await ctx.step("fetch", asyncio.sleep, delay_s)
        crash_once(ctx)

    await retried(serve(handler))


async def test_concurrent_opaque_calls_need_distinct_names() -> None:
    async def handler(ctx: Context) -> None:
        await asyncio.gather(*(ctx.step("s", who.upper) for who in "ab"), return_exceptions=True)

    with pytest.raises(InvalidRequest, match="distinct names"):
        await run(serve(handler))


async def test_times_ids_and_children_are_stable() -> None:
    seen = []

    async def handler(ctx: Context) -> None:
        with pytest.raises(TaskFailed):
            await ctx.call("broken")
        draws = await asyncio.gather(ctx.call("draw"), ctx.call("draw"))
        seen.append((await ctx.now(), await ctx.uuid(), set(draws)))
        crash_once(ctx)

    await retried(tester := serve(handler))
    assert seen == [seen[0]] * 3
    assert (len(seen[0][2]), len(tester.children)) == (2, 3)


def limited() -> None:
    raise Throttled(5)


async def in_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("tool", limited))


async def swallow(ctx: Context) -> None:
    with contextlib.suppress(BaseException):
        limited()


@pytest.mark.parametrize(
    "tool",
    [
        swallow,
        in_group,
        lambda ctx: ctx.step("tool", limited),
        lambda ctx: ctx.step("library", swallow, ctx),
        lambda ctx: asyncio.to_thread(limited),
        lambda ctx: ctx.cache.get_or_load("key", limited),
    ],
)
async def test_a_swallowed_throttle_commits_nothing(tool: Callable[[Context], Any]) -> None:
    async def handler(ctx: Context) -> None:
        await asyncio.gather(tool(ctx), return_exceptions=True)
        await ctx.state.put("done", True)

    async with serve(handler) as tester:
        for _ in range(2):
            with pytest.raises(Throttled):
                await run(tester)
    assert not tester.state["ann"]


async def test_a_throttled_item_of_a_batch_affects_only_its_task() -> None:
    app = App()

    @app.batch(size=2)
    async def batch(n: list[int]) -> list[Any]:
        try:
            limited()
        except Throttled as error:
            return [0, error]
        return []

    tester = AppTester(app)
    first, second = await asyncio.gather(*(tester.run("batch", {"n": n}) for n in range(2)), return_exceptions=True)
    assert (first, type(second)) == (0, Throttled)


async def test_a_steps_result_keeps_its_types_and_a_tasks_bytes_are_standard_base64() -> None:
    plan = Plan(date(2030, 1, 2), {1: Attachment(data=BINARY)})

    def make_plan() -> Plan:
        return plan

    async def handler(ctx: Context) -> Any:
        assert await ctx.step(Step("plan", inputs=[]), make_plan) == plan
        plain: object = await ctx.step("plain", lambda: (1, BINARY))
        assert plain == (1, BINARY)
        crash_once(ctx)
        return plan

    assert base64.b64decode((await retried(serve(handler)))["files"]["1"]["data"]) == BINARY


async def test_the_client_sends_bytes_and_models_that_a_handler_gets_back() -> None:
    def handler(raw: bytes, file: Attachment) -> bool:
        return raw == file.data == BINARY

    arguments = json.loads(_submission("task", {"raw": BINARY, "file": Attachment(data=BINARY)}).arguments)
    assert arguments == {"raw": "+//+", "file": {"data": "+//+"}}
    assert await serve(handler).run("task", arguments)


@pytest.mark.parametrize(
    "error",
    [
        KeyError("k"),
        FileNotFoundError(2, "missing", "file"),
        json.JSONDecodeError("bad", "{", 1),
        UnicodeDecodeError("utf-8", BINARY, 0, 1, "bad"),
        ExceptionGroup("several", [HttpError(status=503)]),
        ValueError(MappingProxyType({"like": "the headers in an HTTP client's error"})),
    ],
)
def test_a_failure_keeps_its_class_and_message(error: Exception) -> None:
    restored = restore_failure(store_failure(error))
    assert isinstance(restored, type(error))
    assert str(restored) == str(error)


@pytest.mark.parametrize(
    "write",
    [
        lambda ctx: ctx.state.put("key", 1),
        lambda ctx: ctx.state.trim("log", keep=1),
        lambda ctx: ctx.blobs.delete("file"),
        lambda ctx: ctx.state.delete("key"),
        lambda ctx: ctx.workspace().__aenter__(),
    ],
)
async def test_a_write_in_a_step_fails_the_task_even_if_the_error_is_caught(write: Callable[[Context], Any]) -> None:
    """Frameworks show a tool's error to the model and go on."""

    async def handler(ctx: Context) -> None:
        async def tool() -> None:
            with contextlib.suppress(InvalidRequest):
                await write(ctx)

        await ctx.step(Step("tool", inputs=[]), tool)

    with pytest.raises(InvalidRequest, match="a retry would skip it"):
        await run(serve(handler))


async def test_an_attempt_that_lost_its_lease_starts_no_step(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []
    original = Transport.serve

    async def fenced(self: Any, request: Any) -> Any:
        if isinstance(request, StartStep) and calls:
            raise TaskCancelled("the lease is lost")
        return await original(self, request)

    async def handler(ctx: Context) -> None:
        for number in range(3):
            with contextlib.suppress(TaskCancelled):
                await ctx.step("s", calls.append, number)

    monkeypatch.setattr(Transport, "serve", fenced)
    with pytest.raises(TaskCancelled):
        await run(serve(handler))
    assert calls == [0]


@pytest.mark.parametrize(("delay", "expected"), [("none", 1), ("reply", 3), ("computing", 3), ("yielding", 3)])
async def test_only_a_fresh_reply_to_an_append_replaces_the_lease_check(
    monkeypatch: pytest.MonkeyPatch, delay: str, expected: int
) -> None:
    checks: list[StartStep] = []
    original = Transport.serve

    async def like_a_worker(self: Any, request: Any) -> Any:
        reply = await original(self, request)
        if isinstance(request, StartStep):
            checks.append(request)
        return 1 if isinstance(request, Append) else reply

    async def tool(number: int) -> int:
        return number

    async def handler(ctx: Context) -> None:
        for number in range(3):
            await ctx.step("tool", tool, number)
            if delay == "yielding":
                await asyncio.sleep(0)

    monkeypatch.setattr("worker_agent.runtime.replay.writer.APPEND_REPLY_S_MAX", 0 if delay == "reply" else 1e9)
    monkeypatch.setattr("worker_agent.runtime.replay.writer.LEASE_CHECK_S", 0 if delay == "computing" else 1e9)
    monkeypatch.setattr(Transport, "serve", like_a_worker)
    await run(serve(handler))
    assert len(checks) == expected


async def test_steps_have_no_total_limit() -> None:
    async def tool(number: int) -> str:
        return "x" * 10_000

    async def handler(ctx: Context) -> int:
        return sum([len(await ctx.step("tool", tool, number)) for number in range(500)])

    assert await run(serve(handler)) == 5_000_000


async def test_the_testers_replay_has_no_effect() -> None:
    runs: list[str] = []

    async def handler(ctx: Context) -> None:
        runs.append("handler")
        await ctx.step("s", runs.append, "step")
        await ctx.emit(1)
        await (await ctx.quota.reserve(10)).settle(5)
        await ctx.state.put("n", await ctx.state.get("n", 0) + 1)

    await run(tester := serve(handler))
    assert runs == ["handler", "step", "handler"]
    assert (tester.output, tester.tokens_used["ann"], tester.state["ann"]) == ([1], 5, {"n": 1})


@pytest.mark.parametrize(
    "handler",
    [
        lambda ctx: ctx.step("s", str, secrets.token_hex()),
        lambda ctx: ctx.step(secrets.token_hex(), int),
        lambda ctx: ctx.submit("draw", {"n": secrets.token_hex()}),
    ],
)
async def test_the_tester_exposes_non_determinism_unless_told_not_to(handler: Callable[..., Any]) -> None:
    with pytest.raises(NonDeterministic):
        await run(serve(handler))
    await run(serve(handler, replay=False))


async def echo_after(value: str, delay_s: float) -> str:
    await asyncio.sleep(delay_s)
    return value


async def test_a_child_with_other_arguments_is_refused() -> None:
    """Otherwise a retry would pay a second time."""

    async def handler(ctx: Context) -> None:
        await ctx.submit("draw", {"n": secrets.token_hex()})
        crash_once(ctx)

    tester = serve(handler)
    with pytest.raises(NonDeterministic, match=r"ctx\.submit draw"):
        await retried(tester)
    assert len(tester.children) == 1


async def test_a_survived_timeout_happens_again() -> None:
    """The retry keeps to the fallback, although the first choice would now answer in time."""
    delays_s = [60, 0, 0]

    async def quote() -> str:
        return await echo_after("first choice", delays_s.pop(0))

    async def handler(ctx: Context) -> str:
        try:
            offer = await asyncio.wait_for(ctx.step(Step("quote", inputs=[]), quote), 0.02)
        except TimeoutError:
            offer = await ctx.step("fallback", echo_after, "fallback", 0)
        crash_once(ctx)
        return offer

    assert await retried(serve(handler)) == "fallback"


async def test_recorded_calls_return_in_their_original_order() -> None:
    """The calls are made in the opposite order."""
    orders = []

    async def handler(ctx: Context) -> None:
        calls = [asyncio.create_task(ctx.step("tool", echo_after, str(n), n / 100)) for n in (3, 2, 1, 0)]
        orders.append([await each for each in asyncio.as_completed(calls)])
        crash_once(ctx)

    await retried(serve(handler))
    assert orders == [orders[0]] * 3
    assert orders[0][0] == "0"


async def test_a_step_may_not_change_its_arguments() -> None:
    """A replay would lose the change."""
    with pytest.raises(InvalidRequest, match="changed while it ran"):
        await run(serve(lambda ctx: ctx.step("add", list.append, ["hi"], "reply")))


@pytest.mark.parametrize("value", [{}, {"data": 1}, {"data": object()}])
def test_a_validation_error_keeps_its_class_and_details(value: dict[str, Any]) -> None:
    """A handler may catch it and ask the model to repair its answer."""
    with pytest.raises(ValidationError) as raised:
        Attachment.model_validate(value)
    restored = restore_failure(store_failure(raised.value))
    assert isinstance(restored, ValidationError)
    assert restored.errors(include_input=False) == raised.value.errors(include_input=False)


async def test_a_failure_that_was_compensated_is_final_and_says_so() -> None:
    """Trying the step again could ship an order that has been refunded."""
    calls = []

    def act(name: str) -> None:
        calls.append(name)
        if calls == ["ship"]:
            raise Crash

    async def order(ctx: Context) -> None:
        try:
            await ctx.step(Step("ship", inputs=[]), act, "ship")
        except Crash as error:
            await ctx.step(Step("refund", inputs=[]), act, "refund")
            raise RuntimeError("refunded") from error

    tester = serve(order)
    for advice in ("refunded$", "step 'ship' was not tried again"):
        with pytest.raises(RuntimeError, match=advice):
            await run(tester)
    assert calls == ["ship", "refund"]


async def test_a_conflict_neither_repeats_a_step_nor_restores_deleted_state() -> None:
    """The step has followed the read, so the task fails."""
    asked: list[list[str]] = []

    def handler(ctx: BlockingContext) -> None:
        history = ctx.state.get("history", [])
        ctx.step("ask", asked.append, history)
        ctx.emit("answered")
        tester.state["ann"].clear()
        ctx.state.put("history", [*history, "reply"])

    tester = serve(handler)
    tester.state["ann"]["history"] = ["secret"]
    with pytest.raises(TaskFailed, match="StaleRead: state key 'history' has changed"):
        await tester.result(await tester.start("task", user="ann"))
    assert (asked, tester.state["ann"]) == ([["secret"]], {})


async def test_a_closure_may_use_a_value_that_changes() -> None:
    """It may be an edited prompt or a rotated key. The finished step keeps its result."""

    async def handler(ctx: Context) -> list[str]:
        prompt = f"version {ctx.attempt}"
        first = await ctx.step(Step("first", inputs=[]), lambda: prompt)
        crash_once(ctx)
        return [first, await ctx.step(Step("second", inputs=[]), lambda: prompt)]

    assert await retried(serve(handler, replay=False)) == ["version 1", "version 2"]


async def test_the_tester_finds_a_random_id_in_a_steps_arguments() -> None:
    """That takes no crash or wait, and holds inside a dictionary too."""

    async def handler(ctx: Context) -> None:
        await ctx.step("create", len, {"id": uuid4()})

    with pytest.raises(NonDeterministic, match="step 'create'"):
        await run(serve(handler))


async def test_wait_for_loses_no_cancellation_that_arrives_with_its_result() -> None:
    """LangChain reads each piece of a reply that way, so a stopped turn would go on streaming."""

    async def handler(ctx: Context) -> bool:
        piece = asyncio.get_running_loop().create_future()
        reader = asyncio.create_task(asyncio.wait_for(piece, 60))
        await asyncio.sleep(0)
        piece.set_result("text")
        reader.cancel()
        await asyncio.wait([reader])
        return reader.cancelled()

    assert await run(serve(handler))


async def test_state_comes_back_as_a_named_type_and_never_silently_as_a_string() -> None:
    plan = Plan(date(2030, 1, 2), {1: Attachment(data=BINARY)})

    async def handler(ctx: Context) -> None:
        for bare in Decimal("1.5"), plan.day, uuid4(), BINARY:
            for value in bare, {"total": bare}, [{"lines": (1, bare)}]:
                with pytest.raises(InvalidRequest, match="would come back as a string"):
                    await ctx.state.put("price", value)
                with pytest.raises(InvalidRequest, match="would come back as a string"):
                    await ctx.state.append("prices", value)
        await ctx.state.put("price", "1.5")
        await ctx.state.put("plans", [plan])
        assert await ctx.state.get("price", type=Decimal) * 2 == 3
        assert await ctx.state.get("plans", type=list[Plan]) == [plan]
        assert await ctx.state.get("missing", type=Plan) is None
        with pytest.raises(InvalidRequest, match="'price' does not fit"):
            await ctx.state.get("price", type=Plan)

    await run(serve(handler))
