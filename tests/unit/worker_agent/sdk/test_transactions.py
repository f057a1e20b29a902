"""`ctx.transaction`. tests/property/test_shared_state.py adds kills and failovers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from worker_agent import App, BlockingContext, Context, InvalidRequest, StaleRead, Step
from worker_agent.testing import AppTester

pytestmark = pytest.mark.filterwarnings("error")
Function = Callable[[Context], Awaitable[Any]]


def running(handler: Callable[..., Any]) -> AppTester:
    app = App()
    app.task(name="task")(handler)
    return AppTester(app)


def transacting(function: Function) -> AppTester:
    async def handler(ctx: Context) -> Any:
        return await ctx.transaction("change", function, ctx)

    return running(handler)


async def next_in_value(ctx: Context) -> int:
    number: int = await ctx.state.get("count", 0)
    await ctx.state.put("count", number + 1)
    return number


async def next_in_log(ctx: Context) -> int:
    number = await ctx.state.length("log")
    await ctx.state.append("log", number)
    return number


async def next_in_keys(ctx: Context) -> int:
    number = len(await ctx.state.keys("item/"))
    await ctx.state.put(f"item/{await ctx.uuid()}", number)
    return number


async def next_in_files(ctx: Context) -> int:
    async with ctx.workspace_path() as path:
        number = len(list(path.iterdir()))
        (path / str(await ctx.uuid())).touch()
    return number


async def next_in_nested(ctx: Context) -> int:
    return await ctx.transaction("inner", next_in_value, ctx)


@pytest.mark.parametrize("function", [next_in_value, next_in_log, next_in_keys, next_in_files, next_in_nested])
async def test_concurrent_tasks_and_branches_each_get_another_number(function: Function) -> None:
    async def handler(ctx: Context) -> list[int]:
        return list(await asyncio.gather(*(ctx.transaction(name, function, ctx) for name in "abc")))

    async with running(handler) as tester:
        first, second = await asyncio.gather(tester.run("task", user="ann"), tester.run("task", user="ann"))
    assert sorted(first + second) == list(range(6))


def add_one(ctx: BlockingContext) -> None:
    ctx.state.put("count", ctx.state.get("count", 0) + 1)
    ctx.schedule("again", "task", every_s=3600)


def add_and_fail_once(ctx: BlockingContext) -> None:
    ctx.transaction("add", add_one, ctx)
    if ctx.attempt == 1:
        raise ConnectionError


async def test_a_step_that_runs_again_does_not_repeat_its_transaction() -> None:
    def handler(ctx: BlockingContext) -> list[int]:
        before = ctx.state.get("count", 0)
        ctx.step("tool", add_and_fail_once, ctx)
        return [before, ctx.state.get("count")]

    tester = running(handler)
    with pytest.raises(ConnectionError):
        await tester.run("task", user="ann", task_id="t")
    assert list(tester.schedules("ann")) == ["again"]
    assert await tester.run("task", user="ann", task_id="t") == [0, 1]


async def change_and_raise(ctx: Context) -> None:
    await next_in_value(ctx)
    raise LookupError


async def test_an_exception_stores_nothing() -> None:
    tester = transacting(change_and_raise)
    with pytest.raises(LookupError):
        await tester.run("task", user="ann")
    assert tester.state["ann"] == {}


class Auditor:
    """Sees half of a transfer in its first try."""

    tester: AppTester

    async def check(self, ctx: Context) -> None:
        checking = await ctx.state.get("checking")
        self.tester.state["ann"] = {"checking": 3, "savings": 7}
        assert checking + await ctx.state.get("savings") == 10


async def test_an_exception_from_an_inconsistent_view_only_makes_it_run_again() -> None:
    auditor = Auditor()
    auditor.tester = transacting(auditor.check)
    auditor.tester.state["ann"] = {"checking": 5, "savings": 5}
    await auditor.tester.run("task", user="ann")


@pytest.mark.parametrize(
    "action",
    [
        lambda ctx: ctx.step("send", print),
        lambda ctx: ctx.sleep(1),
        lambda ctx: ctx.submit("task"),
        lambda ctx: ctx.signal(ctx.task_id, "stop"),
    ],
)
async def test_an_action_inside_is_refused(action: Function) -> None:
    with pytest.raises(InvalidRequest, match=r"transaction 'change' calls .* may run again"):
        await transacting(action).run("task", user="ann")


async def test_a_key_with_an_uncommitted_change_is_refused() -> None:
    async def handler(ctx: Context) -> None:
        await ctx.state.put("count", 5)
        await ctx.transaction("next", next_in_value, ctx)

    with pytest.raises(InvalidRequest, match="state key 'count', which the handler has changed"):
        await running(handler).run("task", user="ann")


async def test_the_handler_cannot_undo_its_own_transaction_with_an_older_value() -> None:
    async def handler(ctx: Context) -> None:
        count = await ctx.state.get("count", 0)
        await ctx.transaction("next", next_in_value, ctx)
        await ctx.state.put("count", count + 10)

    with pytest.raises(StaleRead, match="'count'"):
        await running(handler).run("task", user="ann")


async def grow(ctx: Context) -> str:
    text: str = await ctx.state.get("text", "") + "x" * 1_100_000
    await ctx.state.put("text", text)
    return text


async def test_values_and_results_may_be_large() -> None:
    tester = transacting(grow)
    await tester.run("task", user="ann")
    assert len(await tester.run("task", user="ann")) == 2_200_000


async def trim_history(ctx: Context) -> None:
    await ctx.state.trim("history", keep=1)


async def delete_history(ctx: Context) -> None:
    await ctx.state.delete("history")


@pytest.mark.parametrize("remove", [trim_history, delete_history])
async def test_a_retry_has_the_entries_that_its_own_transaction_has_removed(remove: Function) -> None:
    async def handler(ctx: Context) -> list[str]:
        await ctx.state.append("history", "a", "b")
        await ctx.commit()
        recent = await ctx.state.tail("history", 2)
        await ctx.transaction("remove", remove, ctx)
        if errors:
            raise errors.pop()
        return recent

    errors = [ConnectionError()]
    async with running(handler) as tester:
        with pytest.raises(ConnectionError):
            await tester.run("task", user="ann", task_id="retried")
        assert await tester.run("task", user="ann", task_id="retried") == ["a", "b"]


async def read_count(ctx: Context) -> int:
    count: int = await ctx.state.get("count", 0)
    return count


async def read_in_step(ctx: Context) -> None:
    await ctx.step("read", read_count, ctx)


async def rewrite_count(ctx: Context) -> None:
    await ctx.state.put("count", await read_count(ctx))


async def count_in_tool(ctx: Context) -> None:
    await ctx.step("tool", next_in_nested, ctx)


async def overwrite_count(ctx: Context) -> None:
    await ctx.transaction(Step("set", inputs=[]), ctx.state.put, "count", 1)


@pytest.mark.parametrize("is_retried", [False, True])
@pytest.mark.parametrize("change", [next_in_nested, count_in_tool, overwrite_count])
@pytest.mark.parametrize("read", [read_count, read_in_step, rewrite_count])
async def test_a_read_after_a_transaction_replaces_the_earlier_ones(
    read: Function, change: Function, is_retried: bool
) -> None:
    async def handler(ctx: Context) -> None:
        await read(ctx)
        await change(ctx)
        count = await read_count(ctx)
        await ctx.now()  # It stores the read.
        if is_retried and ctx.attempt == 1:
            raise ConnectionError
        await ctx.state.put("count", count + 10)

    tester = running(handler)
    if is_retried:
        with pytest.raises(ConnectionError):
            await tester.run("task", user="ann", task_id="t")
    await tester.run("task", user="ann", task_id="t")
    assert tester.state["ann"] == {"count": 11}


async def test_rivals_that_read_again_after_their_transactions_lose_nothing() -> None:
    async def handler(ctx: Context) -> None:
        for _ in range(2):
            await read_count(ctx)
            await next_in_nested(ctx)
            await next_in_value(ctx)

    async with running(handler) as tester:
        await asyncio.gather(*(tester.run("task", user="ann") for _ in range(3)))
    assert tester.state["ann"] == {"count": 12}


async def read_in_branch(ctx: Context) -> None:
    await asyncio.create_task(read_count(ctx))


@pytest.mark.parametrize("read_elsewhere", [read_in_step, read_in_branch])
async def test_the_read_of_a_tool_or_another_branch_does_not_excuse_an_older_value(read_elsewhere: Function) -> None:
    async def handler(ctx: Context) -> None:
        count = await read_count(ctx)
        await count_in_tool(ctx)
        await read_elsewhere(ctx)
        await ctx.state.put("count", count + 10)

    with pytest.raises(StaleRead, match="'count'"):
        await running(handler).run("task", user="ann")


def refund_and_fail_once(ctx: BlockingContext) -> int:
    ctx.state.append("refunds", f"first of attempt {ctx.attempt}")
    ctx.state.append("refunds", f"second of attempt {ctx.attempt}")
    ctx.schedule("survey", "task", every_s=3600)
    if ctx.attempt == 1:
        ctx.state.append("errors", "no mail")  # The next attempt takes another way.
        raise ConnectionError
    ctx.unschedule("survey")
    return ctx.state.length("refunds")


async def test_a_step_stores_each_append_and_schedule_at_once_and_only_once() -> None:
    def handler(ctx: BlockingContext) -> list[int]:
        before = ctx.state.length("refunds")
        return [before, ctx.step("refund", refund_and_fail_once, ctx), ctx.state.length("refunds")]

    tester = running(handler)
    with pytest.raises(ConnectionError):
        await tester.run("task", user="ann", task_id="t")
    assert list(tester.schedules("ann")) == ["survey"]
    assert await tester.run("task", user="ann", task_id="t") == [0, 2, 2]
    assert tester.state["ann"] == {"refunds": ["first of attempt 1", "second of attempt 1"], "errors": ["no mail"]}
    assert not tester.schedules("ann")


async def test_a_step_keeps_its_own_retries_after_an_append() -> None:
    errors = [ConnectionError()]

    async def tool(ctx: Context) -> None:
        await ctx.state.append("log", len(errors))
        if errors:
            raise errors.pop()

    async def handler(ctx: Context) -> None:
        await ctx.step(Step("tool", retries=1, inputs=[]), tool, ctx)

    tester = running(handler)
    await tester.run("task", user="ann")
    assert tester.state["ann"] == {"log": [1]}


async def append_to_log(ctx: Context, entry: str) -> None:
    await ctx.state.append("log", entry)


async def test_a_handler_and_its_concurrent_steps_append_to_one_log() -> None:
    async def handler(ctx: Context) -> list[str]:
        await append_to_log(ctx, "handler")
        await ctx.state.tail("log", 10)
        await asyncio.gather(*(ctx.step(name, append_to_log, ctx, "tool") for name in "abc"))
        entries = await ctx.state.tail("log", 10)
        await ctx.sleep(60)
        return entries

    tester = running(handler)
    assert await tester.run("task", user="ann") == ["tool", "tool", "tool", "handler"]
    assert tester.state["ann"] == {"log": ["tool", "tool", "tool", "handler"]}


async def test_a_step_cannot_append_to_a_log_that_the_handlers_commit_would_delete() -> None:
    async def handler(ctx: Context) -> None:
        await ctx.state.delete("log")
        await ctx.step("tool", append_to_log, ctx, "tool")

    with pytest.raises(InvalidRequest, match="state key 'log', which the handler has changed"):
        await running(handler).run("task", user="ann")
