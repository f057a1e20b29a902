"""A step's identity, key and options, and what a changed handler may do in a replay."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.model.errors import InvalidRequest
from tests.support.drivers.turn import journal
from tests.unit.worker_agent.sdk.test_replay import Crash, crash_once, retried, run, serve
from worker_agent import BlockingContext, Context, OutcomeUnknown, PermanentError, Step, StepTimeout
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.identity import identify


@pytest.mark.parametrize("late_wins", [False, True])
async def test_a_race_keeps_its_winner_although_a_branch_starts_late(late_wins: bool) -> None:
    booked: list[str] = []

    async def handler(ctx: Context) -> None:
        async def quote(name: str, delay_s: float, duration_s: float) -> str:
            await asyncio.sleep(delay_s)
            return await ctx.step("quote", asyncio.sleep, duration_s, name)

        racers = [quote("early", 0, 0.2), quote("late", 0.15, 0 if late_wins else 60)]
        (winner,), (loser,) = await asyncio.wait(map(asyncio.create_task, racers), return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await ctx.step("book", booked.append, winner.result())
        crash_once(ctx)

    await retried(serve(handler))
    assert len(booked) == 1


async def test_an_inserted_closure_pauses_the_task_until_the_rollback() -> None:
    """It does not take the result of its neighbour, which has the same name."""
    effects: list[str] = []
    is_deployed = False

    async def handler(ctx: Context) -> None:
        for who in ("ann", "bob"):
            if is_deployed:
                await ctx.step(Step("act", inputs=[who]), lambda: effects.append(f"notify {who}"))  # noqa: B023
            await ctx.step(Step("act", inputs=[who]), lambda: effects.append(f"charge {who}"))  # noqa: B023
            await ctx.emit(is_deployed)
            crash_once(ctx)

    with pytest.raises(Crash):
        await run(tester := serve(handler))
    is_deployed = True
    with pytest.raises(NonDeterministic, match="'act' differs from the recorded call in: its function"):
        await run(tester)
    is_deployed = False
    await run(tester)
    assert (effects, tester.output) == (["charge ann", "charge bob"], [False, False])


async def test_new_code_that_raises_before_the_recorded_steps_pauses_the_task() -> None:
    async def handler(ctx: Context) -> None:
        if ctx.attempt == 2:
            raise KeyError("renamed")
        await ctx.step("pay", int)
        crash_once(ctx)

    with pytest.raises(NonDeterministic, match="'pay' next, but the handler raises KeyError"):
        await retried(serve(handler))


def test_a_closures_identity_ignores_comments_and_layout(tmp_path: Path) -> None:
    def digests(name: str, source: str) -> list[str]:
        (path := tmp_path / name).write_text(source)
        exec(compile(source, path, "exec"), names := dict[str, Any]())
        return [identify("s", each, (), {}).digest for each in names["calls"]]

    first = digests("a.py", "calls = [lambda: abs(1), lambda: abs(2), lambda: lambda: 3]\n")
    second = digests("b.py", "calls = [\n  lambda: abs(  # one\n    1),\n  lambda: abs(2),\n  lambda: (lambda: 3)]\n")
    assert first == second
    assert len(set(first)) == 3


async def test_default_values_tell_concurrent_closures_apart() -> None:
    async def handler(ctx: Context) -> Any:
        return await asyncio.gather(*(ctx.step("up", lambda who=who: who.upper() + ctx.user) for who in "ab"))

    assert await run(serve(handler)) == ["Aann", "Bann"]


async def test_steps_in_flight_outlast_a_failure_beside_them_and_do_not_make_it_final() -> None:
    """One of them began after the failure, which had freed its place. No further one starts."""
    started: list[str] = []

    async def handler(ctx: Context) -> None:
        async def work(name: str) -> None:
            started.append(name)
            if name == "flaky":
                await asyncio.sleep(0)
                crash_once(ctx)
            await asyncio.sleep(0.01)

        async def branch(name: str) -> None:
            async with limit:
                await ctx.step(Step("work", inputs=[]), work, name)

        limit = asyncio.Semaphore(2)
        await asyncio.gather(*map(branch, ["flaky", "beside", "after", "last"]))

    await retried(serve(handler))
    assert started == ["flaky", "beside", "after", "flaky", "last"]


async def test_each_step_has_its_own_key_in_every_attempt() -> None:
    keys: list[str] = []

    def handler(ctx: BlockingContext) -> None:
        def charge() -> None:
            keys.append(ctx.idempotency_key)
            if len(keys) == 2:
                raise Crash

        ctx.step(Step("charge", inputs=[]), charge)
        ctx.step(Step("charge", inputs=[]), charge)

    await retried(serve(handler))
    assert keys[0] != keys[1] == keys[2]
    with pytest.raises(InvalidRequest, match="read it inside"):
        await run(serve(lambda ctx: ctx.idempotency_key))


@pytest.mark.parametrize(("error", "calls"), [(ConnectionError, 3), (PermanentError, 1)])
async def test_a_step_is_retried_with_backoff_and_the_same_key(error: type[Exception], calls: int) -> None:
    keys: list[str] = []

    async def handler(ctx: Context) -> None:
        async def flaky() -> None:
            keys.append(ctx.idempotency_key)
            await ctx.emit(len(keys))
            raise error

        with suppress(error):
            await ctx.step(Step("flaky", retries=2, inputs=[]), flaky)
        await ctx.step("next", int)

    start = (tester := serve(handler)).now()
    await run(tester)
    assert (keys, tester.output) == ([keys[0]] * calls, [calls])
    assert (tester.now() - start >= timedelta(seconds=3)) == (calls == 3)


async def test_a_retry_does_not_repeat_a_step_inside() -> None:
    charges: list[int] = []

    async def handler(ctx: Context) -> None:
        async def order() -> None:
            await ctx.step("charge", charges.append, 1)
            crash_once(ctx)

        await ctx.step(Step("order", retries=2, inputs=[]), order)

    await retried(serve(handler))
    assert charges == [1]


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_step_that_has_timed_out_is_not_started_again(is_plain: bool) -> None:
    """Not even by a retry of the task."""
    starts, may_end = [], threading.Event()

    def plain() -> None:
        starts.append(1)
        may_end.wait()

    async def hang() -> None:
        starts.append(1)
        await asyncio.Event().wait()

    async def handler(ctx: Context) -> None:
        function: Callable[[], Any] = plain if is_plain else hang
        with pytest.raises(StepTimeout):
            await ctx.step(Step("slow", timeout_s=0.02, inputs=[]), function)
        crash_once(ctx)

    try:
        await retried(serve(handler))
    finally:
        may_end.set()
    assert starts == [1]


@pytest.mark.parametrize("expected", [OutcomeUnknown, Crash])
async def test_a_step_runs_at_most_once(expected: type[Exception]) -> None:
    """A replay raises its failure, or says that it was cut off."""
    sent = asyncio.Queue[int]()

    async def send() -> None:
        sent.put_nowait(1)
        if expected is Crash:
            raise Crash
        await asyncio.Event().wait()

    async def handler(ctx: Context) -> None:
        await ctx.step(Step("send", at_most_once=True, inputs=[]), send)

    first = asyncio.create_task(run(tester := serve(handler)))
    await sent.get()
    if expected is OutcomeUnknown:
        first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    with pytest.raises(expected):
        await run(tester)
    assert sent.empty()


async def test_a_turn_records_the_range_of_its_history_and_replays_it() -> None:
    """Later entries stay invisible."""

    async def handler(ctx: Context) -> Any:
        count = await ctx.step("count", len, await ctx.state.tail("history", 50))
        if ctx.attempt == 1:
            tester.state["ann"]["history"].append("later")
        crash_once(ctx)
        return count

    async def begin(ctx: Context) -> None:
        await ctx.state.append("history", *["x" * 1000] * 20)

    tester = serve(handler, begin=begin)
    await tester.run("begin", user="ann")
    assert await retried(tester) == 20
    assert sum(len(each.value) for each in journal(tester, "t", "steps")) < 200


async def test_a_wait_outlasts_a_trim_of_what_it_has_read() -> None:
    async def handler(ctx: Context) -> Any:
        seen = await ctx.state.tail("history", 2)
        await ctx.state.append("history", 3, 4)
        await ctx.state.trim("history", keep=2)
        await ctx.sleep(60)
        return seen

    async def begin(ctx: Context) -> None:
        await ctx.state.append("history", 1, 2)

    await (tester := serve(handler, begin=begin)).run("begin", user="ann")
    assert await run(tester) == [1, 2]
