"""Sleeps, signals and commit points, through AppTester, which replays a handler after each wait."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import pytest

from coordinator.common.model.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    PayloadTooLarge,
    TaskFailed,
    TaskFinished,
    TaskNotFound,
    TooManySignals,
)
from coordinator.fleet.tasks.waits import SIGNALS_MAX
from worker_agent import App, BlockingContext, Context, Step
from worker_agent.common.protocol.requests import Result, Wait
from worker_agent.errors import NonDeterministic, PermanentError
from worker_agent.runtime.replay import waits
from worker_agent.sdk.internals import Internals
from worker_agent.tasks.executor.waiting import in_memory_s
from worker_agent.testing import AppTester

DAY_S = 86_400


def make_tester(*handlers: Callable[..., Any]) -> AppTester:
    app = App()
    for handler in handlers:
        app.task(handler)
    return AppTester(app)


async def add(ctx: Context, key: str = "count") -> int:
    await ctx.state.put(key, count := await ctx.state.get(key, 0) + 1)
    return int(count)


async def test_a_sleep_commits_and_ends_on_time() -> None:
    async def work(ctx: Context) -> list[int]:
        before = await add(ctx)
        await ctx.emit("before")
        await ctx.sleep(DAY_S)
        await ctx.emit("after")
        return [before, await add(ctx)]

    tester = make_tester(work)
    task_id = await tester.start("work", user="ann")
    await tester.advance(DAY_S - 0.001)
    assert (tester.state["ann"], tester.output) == ({"count": 1}, ["before"])
    tester.state["ann"]["count"] = 10
    await tester.advance(0.001)
    assert (tester.state["ann"], tester.output) == ({"count": 11}, ["before", "after"])
    assert await tester.result(task_id) == [1, 11]


async def test_run_skips_ahead_also_for_a_child_and_a_random_duration() -> None:
    async def child(ctx: Context) -> None:
        await ctx.sleep(until=await ctx.now() + timedelta(days=300))

    async def parent(ctx: Context) -> None:
        await ctx.sleep(1 + random.random())
        await ctx.call("child")

    tester = make_tester(parent, child)
    start = tester.now()
    await tester.run("parent")
    assert timedelta(days=300, seconds=1) <= tester.now() - start <= timedelta(days=300, seconds=2)


async def test_a_blocking_handler_waits_and_cannot_swallow_its_suspension() -> None:
    def work(ctx: BlockingContext) -> Any:
        ctx.state.put("count", ctx.state.get("count", 0) + 1)
        with suppress(BaseException):
            ctx.sleep(60)
        ctx.state.put("late", ctx.state.get("late", 0) + 1)
        return ctx.wait_for("approval")

    tester = make_tester(work)
    task_id = await tester.start("work", user="ann")
    await tester.advance(60)
    assert tester.waits_for(task_id) == ["approval"]
    await tester.signal(task_id, "approval", {"by": "bob"})
    assert await tester.result(task_id) == {"by": "bob"}
    assert tester.state["ann"] == {"count": 1, "late": 1}


@pytest.mark.parametrize("wait", [lambda ctx: ctx.sleep(1), lambda ctx: ctx.wait_for("x"), lambda ctx: ctx.commit()])
async def test_a_wait_in_another_asyncio_task_is_refused(wait: Callable[[Context], Any]) -> None:
    async def work(ctx: Context) -> None:
        await asyncio.gather(wait(ctx), return_exceptions=True)

    with pytest.raises(InvalidRequest, match=r"use ctx\.select"):
        await make_tester(work).run("work")


async def test_a_background_loop_prevents_no_commit_and_ends_with_the_suspension() -> None:
    loops: list[asyncio.Task[None]] = []

    async def work(ctx: Context) -> None:
        async def report() -> None:
            while True:
                ctx.log.info("still here")
                await asyncio.sleep(0.001)

        loops.append(asyncio.create_task(report()))
        await add(ctx)
        await ctx.wait_for("x")

    tester = make_tester(work)
    await tester.start("work", user="ann")
    assert tester.state["ann"] == {"count": 1}
    await asyncio.wait(loops)


async def test_a_commit_point_waits_for_the_steps_in_flight() -> None:
    """The branch's write commits once, with it."""

    async def work(ctx: Context) -> int:
        async def branch() -> int:
            await ctx.step("slow", asyncio.sleep, 0.01)
            return await add(ctx)

        task = asyncio.create_task(branch())
        await ctx.wait_for("x")
        return await task

    tester = make_tester(work)
    task_id = await tester.start("work", user="ann")
    assert tester.state["ann"] == {"count": 1}
    await tester.signal(task_id, "x")
    assert (await tester.result(task_id), tester.state["ann"]) == (1, {"count": 1})


async def test_a_commit_outlasts_a_failure_and_is_not_repeated() -> None:
    async def work(ctx: Context) -> None:
        await add(ctx)
        await ctx.commit()
        await add(ctx)
        if ctx.attempt == 1:
            raise ConnectionError

    tester = make_tester(work)
    with pytest.raises(ConnectionError):
        await tester.run("work", user="ann", task_id="t")
    assert tester.state["ann"] == {"count": 1}
    await tester.run("work", user="ann", task_id="t")
    assert tester.state["ann"] == {"count": 2}


async def test_select_takes_the_first_signal_or_task_and_leaves_the_others() -> None:
    async def child(ctx: Context) -> str:
        await ctx.sleep(100)
        return "done"

    async def work(ctx: Context) -> list[Any]:
        child_id = await ctx.submit("child")
        await ctx.sleep(5)
        ends = [await ctx.select("a", "b", tasks=[child_id], timeout_s=60) for _ in range(4)]
        assert ends.pop() == (child_id, None, "")
        return [*ends, await ctx.result(child_id)]

    tester = make_tester(work, child)
    task_id = await tester.start("work")
    await tester.signal(task_id, "b", "first")
    await tester.advance(1)
    await tester.signal(task_id, "a", "second")
    assert await tester.result(task_id) == [
        ["b", "first", "operator/test"],
        ["a", "second", "operator/test"],
        None,
        "done",
    ]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_loop_of_select_asks_twice_for_each_task_that_has_ended(
    monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    """Asking for all remaining tasks in each round would take 820 requests."""
    asked_ids = []
    monkeypatch.setattr(waits, "Result", lambda task_id: (asked_ids.append(task_id), Result(task_id))[1])

    async def child() -> None:
        if fails:
            raise PermanentError("failed")

    async def work(ctx: Context) -> None:
        remaining = [await ctx.submit("child") for _ in range(40)]
        await ctx.sleep(DAY_S)
        while remaining:
            remaining.remove((await ctx.select(tasks=remaining)).name)

    await make_tester(work, child).run("work")
    assert len(asked_ids) == 80


async def test_select_asks_for_the_others_if_an_ended_task_runs_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first task seems to have been redriven after an earlier `select` saw its end."""
    monkeypatch.setattr(waits, "REPEATED_REPLY_S_MAX", 0.01)

    async def child(ctx: Context, delay_s: int) -> None:
        await ctx.sleep(delay_s)

    async def work(ctx: Context) -> bool:
        redriven_id = await ctx.submit("child", {"delay_s": 2 * DAY_S})
        ended_id = await ctx.submit("child", {"delay_s": 1})
        await ctx.sleep(DAY_S)
        Internals(ctx).replay.waits._ended_ids.add(redriven_id)
        # A running step keeps the clock from jumping, and the task from being suspended.
        has_selected = asyncio.Event()
        step = asyncio.create_task(ctx.step(Step("stay", inputs=[]), has_selected.wait))
        selected = await ctx.select(tasks=[redriven_id, ended_id])
        has_selected.set()
        await step
        return selected.name == ended_id

    assert await make_tester(work, child).run("work")


async def test_signals_are_taken_in_order_and_once() -> None:
    async def work(ctx: Context) -> list[Any]:
        return [await ctx.wait_for("x", timeout_s=10, default="late") for _ in range(3)]

    tester = make_tester(work)
    task_id = await tester.start("work")
    for value, key in [(1, "k"), (1, "k"), (None, "")]:
        await tester.signal(task_id, "x", value, idempotency_key=key)
    assert await tester.result(task_id) == [1, None, "late"]
    with pytest.raises(TaskFinished):
        await tester.signal(task_id, "x")


async def test_a_signals_key_belongs_to_its_value() -> None:
    """A "no" with the key of a "yes" is not acknowledged, whether that is pending, consumed, or the task has ended."""

    async def work(ctx: Context) -> Any:
        await ctx.wait_for("start")
        answer = await ctx.wait_for("pay")
        await ctx.wait_for("end")
        return answer

    tester = make_tester(work)
    task_id = await tester.start("work")
    await tester.signal(task_id, "pay", {"ok": True, "usd": 5}, idempotency_key="k")
    for next_signal in ("start", "end", ""):
        await tester.signal(task_id, "pay", {"usd": 5.0, "ok": True}, idempotency_key="k")
        with pytest.raises(IdempotencyKeyReused):
            await tester.signal(task_id, "pay", {"ok": False, "usd": 5}, idempotency_key="k")
        if next_signal:
            await tester.signal(task_id, next_signal)
    assert await tester.result(task_id) == {"ok": True, "usd": 5}


async def test_a_full_buffer_still_takes_the_awaited_signal() -> None:
    async def work(ctx: Context) -> Any:
        return await ctx.wait_for("x")

    tester = make_tester(work)
    task_id = await tester.start("work")
    for _ in range(SIGNALS_MAX):
        await tester.signal(task_id, "other")
    for error, name, value in [
        (TooManySignals, "other", 1),
        (PayloadTooLarge, "x", "x" * 70_000),
        (InvalidRequest, "a/b", 1),
        (InvalidRequest, "x", math.nan),
    ]:
        with pytest.raises(error):
            await tester.signal(task_id, name, value)
    await tester.signal(task_id, "x", 7)
    assert await tester.result(task_id) == 7


async def test_a_task_signals_once_and_only_its_own_user() -> None:
    async def receiver(ctx: Context) -> list[Any]:
        return [await ctx.wait_for("x", timeout_s=DAY_S) for _ in range(2)]

    async def sender(ctx: Context, target: str) -> None:
        await ctx.signal(target, "x", 1)
        await ctx.sleep(1)

    tester = make_tester(receiver, sender)
    task_id = await tester.start("receiver", user="ann")
    with pytest.raises(TaskNotFound):
        await tester.run("sender", {"target": task_id}, user="bob")
    await tester.run("sender", {"target": task_id}, user="ann")
    assert await tester.result(task_id) == [1, None]


@pytest.mark.parametrize("place", ["alone", "beside a step", "in a step"])
async def test_a_polling_handler_sees_a_change(place: str) -> None:
    async def work(ctx: Context) -> None:
        async def poll() -> None:
            while not await ctx.state.get("stop"):
                await ctx.sleep(0.01)

        if place == "beside a step":
            busy = asyncio.create_task(ctx.step("busy", asyncio.sleep, 60))
            await poll()
            busy.cancel()
        else:
            await (poll() if place == "alone" else ctx.step("poll", poll))

    tester = make_tester(work)
    run = asyncio.create_task(tester.start("work", user="ann", task_id="t"))
    await asyncio.sleep(0.03)
    tester.state["ann"]["stop"] = True
    await run
    start = tester.now()
    await asyncio.wait_for(tester.result("t"), 10)
    assert tester.now() - start < timedelta(seconds=1)


@pytest.mark.parametrize("changes", [False, True])
async def test_a_write_that_rests_on_a_read_before_a_wait(changes: bool) -> None:
    async def work(ctx: Context) -> None:
        count = await ctx.state.get("count", 0)
        await ctx.sleep(10)
        await ctx.state.put("count", count + 1)

    tester = make_tester(work)
    task_id = await tester.start("work", user="ann")
    if changes:
        tester.state["ann"]["count"] = 5
        with pytest.raises(TaskFailed, match="a wait has followed that read"):
            await tester.result(task_id)
    else:
        await tester.result(task_id)
    assert tester.state["ann"] == {"count": 5 if changes else 1}


async def test_a_wait_in_a_step_or_for_children_commits_nothing() -> None:
    async def child(ctx: Context) -> None:
        await ctx.sleep(100)

    async def work(ctx: Context) -> None:
        await ctx.state.put("count", 1)
        await ctx.step("nap", ctx.sleep, 10)
        await asyncio.gather(ctx.call("child"), ctx.call("child"))

    tester = make_tester(work, child)
    task_id = await tester.start("work", user="ann")
    await tester.advance(109)
    assert not tester.state["ann"]
    await tester.result(task_id)
    assert tester.state["ann"] == {"count": 1}


@pytest.mark.parametrize("wait", ["wait_for", "select", "sleep"])
async def test_a_wait_inside_a_timeout_of_asyncio_is_refused(wait: str) -> None:
    """Each replay would start that timeout anew, and so accept an approval that is days late."""

    async def work(ctx: Context) -> None:
        with suppress(Exception):
            async with asyncio.timeout(3600):
                await getattr(ctx, wait)(DAY_S if wait == "sleep" else "approval")

    with pytest.raises(InvalidRequest, match=rf"ctx.{wait}.* inside asyncio.timeout.*timeout_s="):
        await make_tester(work).run("work")


async def test_a_timeout_of_asyncio_that_does_not_enclose_a_wait_is_fine() -> None:
    """It has ended, has no deadline, or belongs to another asyncio task or to the test."""

    async def poll() -> None:
        async with asyncio.timeout(3600):
            await asyncio.Event().wait()

    async def work(ctx: Context) -> str:
        polling = asyncio.create_task(poll())
        async with asyncio.timeout(3600):
            await ctx.step("look", str)
        async with asyncio.timeout(None):
            await ctx.sleep(DAY_S)
        polling.cancel()
        return "woke"

    async with asyncio.timeout(3600):
        assert await make_tester(work).run("work") == "woke"


async def test_a_timeout_of_asyncio_ends_a_wait_inside_a_step() -> None:
    """Such a wait stays in memory."""
    timed_out = asyncio.Event()

    async def work(ctx: Context) -> Any:
        async def ask() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.02):
                    await ctx.wait_for("x")

        await ctx.step("ask", ask)
        timed_out.set()
        return await ctx.wait_for("x")

    (app := App()).task(work)
    tester = AppTester(app, replay=False)
    start, task_id = tester.now(), await tester.start("work")
    await timed_out.wait()
    await tester.signal(task_id, "x", 1)
    assert (await tester.result(task_id), tester.now()) == (1, start)


async def test_a_failure_before_a_sleep_is_not_tried_again_by_a_replay() -> None:
    calls: list[int] = []

    def flaky() -> int:
        calls.append(len(calls))
        if len(calls) < 3:
            raise ConnectionError
        return len(calls)

    async def work(ctx: Context) -> int:
        while True:
            with suppress(ConnectionError):
                return await ctx.step(Step("flaky", inputs=[]), flaky)
            await ctx.sleep(60)

    tester = make_tester(work)
    start = tester.now()
    assert await tester.run("work") == 3
    assert tester.now() - start == timedelta(seconds=120)


@pytest.mark.parametrize("change", ["removed", "inserted"])
async def test_a_deployment_that_changes_passed_waits_pauses(change: str) -> None:
    version = "old"

    async def work(ctx: Context) -> None:
        await add(ctx)
        if version == "inserted":
            await ctx.wait_for("new")
        if version != "removed":
            await ctx.sleep(10)
        if version == "old":
            raise ConnectionError

    tester = make_tester(work)
    with pytest.raises(ConnectionError):
        await tester.run("work", user="ann", task_id="t")
    version = change
    with pytest.raises(NonDeterministic, match="patched"):
        await tester.run("work", user="ann", task_id="t")
    assert tester.state["ann"] == {"count": 1}


@pytest.mark.parametrize(
    "call",
    [
        *(lambda ctx, each=each: ctx.sleep(each) for each in (-1, math.nan, math.inf, 400 * DAY_S, "1", True, None)),
        lambda ctx: ctx.sleep(until=datetime(2030, 1, 1)),
        lambda ctx: ctx.sleep(until=datetime(2999, 1, 1).astimezone()),
        lambda ctx: ctx.wait_for("x", timeout_s=-1),
        lambda ctx: ctx.wait_for(""),
    ],
)
async def test_a_bad_wait_changes_nothing(call: Callable[[Context], Awaitable[None]]) -> None:
    async def work(ctx: Context) -> None:
        await add(ctx)
        await call(ctx)

    tester = make_tester(work)
    with pytest.raises(InvalidRequest):
        await tester.run("work", user="ann")
    assert not tester.state["ann"]


async def test_buffered_signals_are_limited_in_size() -> None:
    """A refused signal is not stored."""

    async def work(ctx: Context) -> list[str]:
        await ctx.wait_for("go")
        return [(await ctx.wait_for("item", timeout_s=1, default="-"))[0] for _ in range(5)]

    tester = make_tester(work)
    task_id = await tester.start("work")
    for letter in "abcd":
        await tester.signal(task_id, "item", letter * 60_000)
    with pytest.raises(TooManySignals):
        await tester.signal(task_id, "item", "e" * 60_000)
    await tester.signal(task_id, "go")
    assert await tester.result(task_id) == list("abcd-")


async def test_a_pipeline_item_takes_its_signals_along() -> None:
    """Both are there before its first stage takes one."""
    app = App()

    @app.task
    async def first(ctx: Context) -> Any:
        await ctx.sleep(1)
        return await ctx.wait_for("open")

    @app.task
    async def second(ctx: Context, value: Any) -> list[Any]:
        return [value, await ctx.wait_for("open")]

    app.pipeline("gates", first, second)
    tester = AppTester(app)
    item = await tester.start("gates", user="ann")
    for value in (1, 2):
        await tester.signal(item, "open", value)
    assert await tester.result(item) == [1, 2]


@pytest.mark.parametrize("place", ["handler", "branch", "after the start", "wait_for", "nowhere"])
async def test_a_timeout_of_asyncio_keeps_a_parent_in_memory(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A parent that left memory would lose the timer, and accept its child's result however late."""
    stays: list[bool] = []
    is_waiting = asyncio.Event()

    def note_stay(tester: AppTester, wait: Wait, entries: int, idle_attempts: int) -> float:
        if wait.children:
            stays.append(in_memory_s(wait, entries, idle_attempts) == math.inf)
            is_waiting.set()
        return math.inf

    async def child() -> str:
        await is_waiting.wait()
        return "done"

    async def limited(result: Awaitable[Any]) -> Any:
        async with asyncio.timeout(None if place == "nowhere" else 3600):
            return await result

    async def work(ctx: Context) -> Any:
        if place == "wait_for":
            return await asyncio.wait_for(ctx.call("child"), 3600)
        if place == "branch":
            return await asyncio.create_task(limited(ctx.call("child")))
        if place == "after the start":
            return await limited(asyncio.create_task(ctx.call("child")))
        return await limited(ctx.call("child"))

    monkeypatch.setattr(AppTester, "_in_memory_s", note_stay)
    assert await make_tester(work, child).run("work") == "done"
    assert set(stays) == {place != "nowhere"}


async def test_a_cancelled_task_runs_no_more_steps_but_its_committed_schedule_does() -> None:
    released: list[str] = []

    async def release(by: str) -> None:
        released.append(by)

    async def book(ctx: Context) -> None:
        await ctx.schedule(ctx.task_id, "release", {"by": "schedule"}, at=await ctx.now() + timedelta(minutes=15))
        await ctx.commit()
        try:
            await ctx.wait_for("book", senders="user", prompt="Book it?")
        finally:
            await ctx.step(Step("release", inputs=[]), release, "finally")

    tester = make_tester(book, release)
    tester.cancel(await tester.start("book", user="ann"))
    await tester.advance(DAY_S)
    assert released == ["schedule"]
