"""Logs in `ctx.state`. tests/property/test_logs.py compares their results with lists."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coordinator.common.model.errors import InvalidRequest, TaskFailed
from worker_agent import App, BlockingContext, Context
from worker_agent.testing import AppTester
from worker_agent.testing.state import Log


def make_tester(body: Callable[[Context], Awaitable[Any]]) -> AppTester:
    app = App()

    @app.task
    async def turn(ctx: Context) -> Any:
        return await body(ctx)

    tester = AppTester(app)
    tester.state["ann"] = {"log": Log([1, 2]), "list": [1, 2], "name": "Ann"}
    return tester


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda ctx: ctx.state.tail("log", -1), "n must be a whole number"),
        (lambda ctx: ctx.state.page("log", limit=0), "limit must be"),
        (lambda ctx: ctx.state.trim("log", keep=1.5), "keep must be"),
        (lambda ctx: ctx.state.trim("log"), "exactly one"),
        (lambda ctx: ctx.state.trim("log", before=3), "before position 3"),
        (lambda ctx: ctx.state.append("log", 3, object()), "cannot encode"),
        (lambda ctx: ctx.state.append("log", *range(10_001)), "10000 log entries"),
        (lambda ctx: ctx.state.append("name", 3), "holds a value"),
        (lambda ctx: ctx.state.keys(None), "must be a string"),
    ],
)
async def test_bad_input_changes_nothing(call: Callable[[Context], Awaitable[Any]], message: str) -> None:
    tester = make_tester(call)
    with pytest.raises(InvalidRequest, match=message):
        await tester.run("turn", user="ann")
    assert tester.state["ann"] == {"log": [1, 2], "list": [1, 2], "name": "Ann"}


async def test_a_put_to_a_log_fails_the_task_at_its_commit() -> None:
    tester = make_tester(lambda ctx: ctx.state.put("log", 3))
    with pytest.raises(TaskFailed, match="holds a log"):
        await tester.run("turn", user="ann")
    assert tester.state["ann"]["log"] == [1, 2]


async def test_concurrent_branches_convert_a_list_once() -> None:
    tester = make_tester(lambda ctx: asyncio.gather(ctx.state.append("list", 3), ctx.state.append("list", 4)))
    await tester.run("turn", user="ann")
    assert tester.state["ann"]["list"] == [1, 2, 3, 4]


async def test_a_blocking_handler_has_every_operation() -> None:
    app = App()

    @app.task
    def turn(ctx: BlockingContext) -> list[Any]:
        ctx.state.append("log", *"abcd")
        ctx.state.trim("log", keep=3)
        pages = [page.values for page in ctx.state.pages("log", limit=2)]
        return [pages, ctx.state.page("log").start, ctx.state.tail("log", 1), ctx.state.length("log"), ctx.state.keys()]

    assert await AppTester(app).run("turn", user="ann") == [[["b", "c"], ["d"]], 1, ["d"], 3, ["log"]]


async def test_a_retry_reads_a_replaced_log_again() -> None:
    """The replay that finds the change ends early, and repeats no output."""

    async def body(ctx: Context) -> Any:
        await ctx.emit("reading")
        entries = await ctx.state.tail("log", 2)
        await ctx.now()  # It stores the read, and is not an action.
        if ctx.attempt == 1:
            raise ConnectionError
        return entries

    async with make_tester(body) as tester:
        with pytest.raises(ConnectionError):
            await tester.run("turn", user="ann", task_id="t")
        tester.state["ann"]["log"] = Log([3])
        assert await tester.run("turn", user="ann", task_id="t") == [3]
        assert tester.output == ["reading"]
