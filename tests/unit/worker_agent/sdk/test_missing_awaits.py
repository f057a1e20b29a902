"""A call of `ctx` or an asyncio task that a handler does not await is reported."""

import asyncio
import gc
import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pytest

from coordinator.common.model.errors import InvalidRequest
from tests.unit.worker_agent.sdk.test_replay import Crash, from_before_upgrade, run, serve
from worker_agent import Context, Step

CALLS: dict[str, Callable[[Any], Any]] = {
    "ctx.wait_for": lambda ctx: ctx.wait_for("approval"),
    "ctx.patched": lambda ctx: ctx.patched("change"),
    "ctx.step": lambda ctx: ctx.step("check", bool),
    "ctx.state.get": lambda ctx: ctx.state.get("is_paid"),
    "ctx.cache.get": lambda ctx: ctx.cache.private.get("key"),
    "ctx.blobs.size": lambda ctx: ctx.blobs.size("photo"),
    "ctx.secrets.get": lambda ctx: ctx.secrets.get("token"),
    "ctx.threads.list": lambda ctx: ctx.threads.list(),
    "ctx.thread.attachments": lambda ctx: ctx.threads.get("main").attachments(),
    "ctx.llm.chat": lambda ctx: ctx.llm.chat("Is it safe?"),
}


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_cannot_be_tested_for_truth(name: str) -> None:
    """The branch is not taken, and the error names the call."""

    async def handler(ctx: Context) -> None:
        if CALLS[name](ctx):
            pytest.fail("it has paid")

    with pytest.raises(InvalidRequest, match=rf"tested for truth without being awaited; write `await {name}\("):
        await run(serve(handler))


async def test_a_call_cannot_be_compared_with_a_value() -> None:
    """It would differ from every answer."""

    async def handler(ctx: Context) -> None:
        answer: Any = ctx.wait_for("approval")
        if answer != "no":
            pytest.fail("it has paid")

    with pytest.raises(InvalidRequest, match="compared with a value"):
        await run(serve(handler))


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_that_was_never_started_fails_the_task(name: str) -> None:
    """Its changes are not committed."""

    async def handler(ctx: Context) -> None:
        if CALLS[name](ctx) is not None:
            await ctx.state.put("is_approved", True)

    tester = serve(handler)
    with pytest.raises(InvalidRequest, match=rf"was never awaited, so it did nothing; write `await {name}\("):
        await run(tester)
    assert not tester.state["ann"]


AFTERWARDS: dict[str, Callable[[Any, list[str]], Any]] = {
    "step": lambda ctx, paid: ctx.step("pay", paid.append, "paid"),
    "child": lambda ctx, paid: ctx.submit("draw"),
    "commit": lambda ctx, paid: ctx.commit(),
    "wait": lambda ctx, paid: ctx.sleep(60),
}


@pytest.mark.parametrize("name", AFTERWARDS)
async def test_nothing_happens_after_a_dropped_call(name: str) -> None:
    """Catching the error does not help."""
    paid: list[str] = []

    async def handler(ctx: Context) -> None:
        await ctx.state.put("other", 1)
        ctx.state.put("is_paid", True)
        with suppress(Exception):
            await AFTERWARDS[name](ctx, paid)

    tester = serve(handler)
    with pytest.raises(InvalidRequest, match=r"ctx.state.put\(...\) was never awaited"):
        await run(tester)
    assert (paid, tester.children, tester.state["ann"]) == ([], {}, {})


async def test_an_error_at_the_return_names_the_steps_that_have_run() -> None:
    """A call that is still held could have been awaited after them."""

    async def handler(ctx: Context) -> None:
        held = ctx.state.put("is_paid", True)
        await ctx.step("reserve", int)
        await ctx.now()
        await ctx.step("pay", int)
        assert held is not None

    with pytest.raises(InvalidRequest, match=r"(?s)never awaited.*already run: 'reserve', 'pay'\)"):
        await run(serve(handler))


async def test_a_dropped_call_does_not_hide_the_error_that_has_dropped_it() -> None:
    def broken() -> Any:
        raise Crash

    async def handler(ctx: Context) -> None:
        await asyncio.gather(ctx.state.get("key"), broken())

    with pytest.raises(Crash):
        await run(serve(handler))
    gc.collect()  # A warning would fail this test, and not a later one.


async def test_a_task_from_before_the_upgrade_keeps_its_rules() -> None:
    async def handler(ctx: Context) -> str:
        ctx.state.put("is_paid", True)
        return await ctx.step("pay", str, "paid")

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert await run(from_before_upgrade(serve(handler))) == "paid"


async def test_a_call_may_be_awaited_later() -> None:
    """Even after a wait, which ends the attempt that has made it. A task that is cancelled at once is no mistake."""

    async def handler(ctx: Context) -> Any:
        later = ctx.state.get("key", 1)
        try:
            await ctx.step("first", int)
            await ctx.sleep(3_600)
            return await later
        finally:
            later.close()
            asyncio.create_task(ctx.state.get("key")).cancel()

    assert await run(serve(handler)) == 1


async def test_a_call_is_still_a_coroutine() -> None:
    """Asyncio and anyio run it, and a framework that inspects a callback finds that it has to await it."""

    async def handler(ctx: Context) -> Any:
        get = partial(ctx.state.get, "key", 1)
        assert all(map(inspect.iscoroutinefunction, (ctx.state.get, get)))
        assert list(inspect.signature(ctx.state.get).parameters) == ["key", "default", "type"]
        call = get()
        assert inspect.iscoroutine(call)
        async with asyncio.TaskGroup() as group:
            grouped = group.create_task(call)
        async with anyio.create_task_group() as other_group:
            other_group.start_soon(get)
        cancelled = asyncio.create_task(get())
        cancelled.cancel()
        await asyncio.wait([cancelled])
        return [
            grouped.result(),
            *await asyncio.gather(get(), get()),
            await asyncio.create_task(get()),
            await asyncio.wait_for(get(), 60),
            await ctx.step("get", ctx.state.get, "key", 1),
        ]

    assert await run(serve(handler)) == [1] * 6


async def save_memories() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_a_task_that_outlives_its_handler_is_reported(is_in_step: bool) -> None:
    """The message names its function, and the call that the author wants. A step may start a shared client."""
    tasks = []

    async def start() -> None:
        tasks.append(asyncio.create_task(save_memories()))

    async def handler(ctx: Context) -> None:
        await (ctx.step(Step("tool", inputs=[]), start) if is_in_step else start())

    message = r"running save_memories \(test_missing_awaits.py:.*submit\(save_memories"
    with pytest.warns(RuntimeWarning, match=message) if is_in_step else pytest.raises(InvalidRequest, match=message):
        await run(serve(handler))
    tasks[0].cancel()


async def test_a_call_that_outlives_its_handler_is_reported() -> None:
    """It has no function of the app."""
    tasks = []

    async def handler(ctx: Context) -> None:
        tasks.append(asyncio.create_task(ctx.state.put("key", 1)))

    with pytest.raises(InvalidRequest, match=r"still running ctx\.state\.put"):
        await run(serve(handler))
    await asyncio.wait(tasks)


async def test_other_tasks_are_not_reported() -> None:
    """These are a library's, cancelled ones, and those that the next attempt starts again. A warning would fail."""
    tasks: list[asyncio.Task[Any]] = []

    async def handler(ctx: Context) -> None:
        tasks.append(asyncio.create_task(anyio.sleep_forever()))
        own = asyncio.create_task(save_memories())
        tasks.append(own)
        if ctx.attempt == 1:
            raise Crash
        await ctx.sleep(3_600)
        own.cancel()

    tester = serve(handler)
    with pytest.raises(Crash):
        await run(tester)
    await run(tester)
    for task in tasks:
        task.cancel()


async def test_a_call_can_be_printed_and_closed() -> None:
    """It then has no effect, and Python does not warn."""

    async def handler(ctx: Context) -> Any:
        call = ctx.state.put("key", 1)
        assert repr(call) == "<call of ctx.state.put that was not awaited>"
        call.close()
        return await ctx.state.get("key")

    assert await run(serve(handler)) is None


def drop_call(ctx: Any) -> None:
    ctx.state.append("refunds", 5)


def branch_on_call(ctx: Any) -> bool:
    return bool(ctx.state.get("is_paid"))


@pytest.mark.parametrize("tool", [drop_call, branch_on_call])
async def test_a_plain_function_is_told_to_use_the_blocking_form(tool: Callable[[Any], Any]) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.step("tool", tool, ctx)

    with pytest.raises(InvalidRequest, match=r"in a plain function, write `ctx\.blocking\.state\."):
        await run(serve(handler))


async def look_up(number: int) -> int:
    if number == 0:
        raise Crash
    await asyncio.sleep(0.05)
    return number


async def limited(limit: asyncio.Semaphore, call: Any) -> Any:
    async with limit:
        await asyncio.sleep(0)
        return await call


@pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("way", ["gather", "limited gather", "limited group"])
async def test_a_handler_may_give_up_on_its_branches_after_one_has_failed(way: str) -> None:
    """It has awaited them all."""

    async def handler(ctx: Context) -> str:
        limit = asyncio.Semaphore(1)
        calls = (ctx.step("look up", look_up, number) for number in range(4))
        try:
            if way == "gather":
                await asyncio.gather(*calls)
            elif way == "limited gather":
                await asyncio.gather(*(limited(limit, each) for each in calls))
            else:
                async with asyncio.TaskGroup() as group:
                    for each in calls:
                        group.create_task(limited(limit, each))
        except Exception:
            return await ctx.step("apologize", str, "sorry")
        return "found"

    tester = serve(handler, replay=False)
    assert await run(tester) == "sorry"
    await asyncio.sleep(0.1)
    del tester
    gc.collect()


async def test_a_gather_that_is_not_awaited_fails_the_task() -> None:
    async def handler(ctx: Context) -> None:
        gathering.append(asyncio.gather(ctx.state.put("a", 1), return_exceptions=True))

    gathering: list[Any] = []
    with pytest.raises(InvalidRequest, match=r"still running ctx\.state\.put"):
        await run(serve(handler))
    await gathering[0]


async def test_a_library_may_keep_a_task_that_runs_no_python_coroutine() -> None:
    """Compiled libraries, such as grpcio, start those."""

    async def items():
        yield await released.wait()

    async def handler() -> str:
        kept.append(asyncio.create_task(anext(items())))
        return "done"

    released, kept = asyncio.Event(), []
    assert await run(serve(handler)) == "done"
    released.set()
    await kept[0]
