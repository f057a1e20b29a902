"""The cost of a handler with many waits grows in proportion to their number."""

import asyncio
import sys
from contextlib import contextmanager

import pytest

from coordinator.common.model.errors import TaskCancelled
from tests.property.test_replay import SETTINGS
from tests.support.calls import CallCounter
from worker_agent import App, Context
from worker_agent.common.protocol.requests import (
    LISTED_CHILDREN_MAX,
    Append,
    Commit,
    Invocation,
    ReadJournal,
    Result,
    Wait,
    Wakeup,
)
from worker_agent.errors import Suspended
from worker_agent.handler.runner import Runner
from worker_agent.testing import AppTester

COUNT = 30


class Worker:
    """Ends one wait whenever the handler is idle: the earliest time, or else the newest child."""

    def __init__(self, *, crash_after=-1, suspends=False):
        self.journal = []
        self.results = {}
        self.waits = []
        self.now_ms = 1
        self.ends_left = crash_after
        self.suspends = suspends

    async def call(self, request):
        match request:
            case Append(entries) | Commit(_, entries):
                self.journal += entries
            case ReadJournal():
                return list(self.journal), ""
            case Result(task_id):
                self.results[task_id] = asyncio.Future()
                return await self.results[task_id]
            case Wait():
                return await self.wait(request)
        return self.now_ms

    async def wait(self, request):
        if request.activity != "running":
            self.waits.append(request)
            self.ends_left -= 1
            if self.ends_left == -1:
                raise TaskCancelled("crashed")
            if self.suspends:
                return Wakeup(self.now_ms, [], must_suspend=True)
            if request.until_unix_ms:
                self.now_ms = request.until_unix_ms
                return Wakeup(self.now_ms, [])
            task_id, result = self.results.popitem()
            result.set_result((task_id, "ann"))
        return await asyncio.Future()


async def gather(ctx, count):
    return await asyncio.gather(*(ctx.result(str(number)) for number in range(count)))


async def as_completed(ctx, count):
    calls = [asyncio.create_task(ctx.result(str(number))) for number in range(count)]
    return [await each for each in asyncio.as_completed(calls)]


async def with_timeouts(ctx, count):
    return await asyncio.gather(*(asyncio.wait_for(ctx.result(str(number)), 600) for number in range(count)))


async def sleeps(ctx, count):
    woken = []

    async def nap(sleep_s):
        await ctx.sleep(sleep_s)

    async def note(number):
        await ctx.step("nap", nap, count - number)
        woken.append(number)

    await asyncio.gather(*map(note, range(count)))
    return woken


async def attempt(program, count, worker):
    """Run an attempt of a handler that calls `program`, and return what that returns."""
    app = App()
    results = []

    @app.task
    async def handler(ctx: Context) -> None:
        results.append(await program(ctx, count))

    invocation = Invocation("t", 2, "handler", "ann", "{}", "t", {}, may_resume=True)
    await asyncio.create_task(Runner(app, SETTINGS).run(invocation, worker))
    return results[0]


@contextmanager
def counting_calls():
    counter = CallCounter(bytearray(8))
    loop = asyncio.get_running_loop()
    was_debugging = loop.get_debug()
    loop.set_debug(False)  # It would record a stack for every callback.
    sys.setprofile(counter)
    try:
        yield counter.count
    finally:
        sys.setprofile(None)
        loop.set_debug(was_debugging)


@pytest.mark.parametrize(
    ("program", "is_in_order"), [(gather, True), (with_timeouts, True), (as_completed, False), (sleeps, False)]
)
async def test_ten_times_the_waits_make_at_most_twelve_times_the_calls(program, is_in_order):
    """The handler crashes halfway, and its replay sees the waits end in the same order."""
    await attempt(program, 2, Worker())  # This imports what is loaded on first use.
    costs = []
    for count in (COUNT, 10 * COUNT):
        worker = Worker(crash_after=count // 2)
        with counting_calls() as calls:
            with pytest.raises(TaskCancelled):
                await attempt(program, count, worker)
            worker.results.clear()
            result = await attempt(program, count, worker)
        costs.append(calls[0])
        assert result == sorted(range(count), reverse=not is_in_order)
        assert max(len(each.children) for each in worker.waits) <= LISTED_CHILDREN_MAX
    assert costs[1] <= 12 * costs[0]


@pytest.mark.parametrize(("count", "requests"), [(LISTED_CHILDREN_MAX, 1), (LISTED_CHILDREN_MAX + 1, 2)])
async def test_a_parent_is_suspended_only_after_it_has_listed_all_children(count, requests):
    """The end of any of them must wake it."""
    worker = Worker(suspends=True)
    with pytest.raises(Suspended):
        await attempt(gather, count, worker)
    assert len(worker.waits) == requests
    assert set(worker.waits[-1].children) == {str(number) for number in range(count)}


async def test_the_testers_clock_waits_for_a_child_that_is_not_listed():
    """The parent sees the last child's end at the time at which it happens."""
    app = App()

    @app.task
    async def child(ctx: Context, sleep_s: int) -> None:
        await ctx.sleep(sleep_s)

    @app.task
    async def parent(ctx: Context) -> float:
        ids = [await ctx.submit(child, {"sleep_s": 3600 + number}) for number in range(LISTED_CHILDREN_MAX)]
        ids.append(await ctx.submit(child, {"sleep_s": 60}))
        started = await ctx.now()
        calls = [asyncio.create_task(ctx.result(each)) for each in ids]
        _, others = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        for each in others:
            each.cancel()
        await asyncio.wait(others)
        return (await ctx.now() - started).total_seconds()

    assert await AppTester(app).run("parent", user="ann") == 60
