"""A deployment changes the code before a wait that a task has passed. No write is lost or doubled."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import pytest

from coordinator.common.model.errors import TaskFailed
from worker_agent import App, Context
from worker_agent.sdk.logs import AttemptLog
from worker_agent.sdk.testing import AppTester

Part = Callable[[Context], Awaitable[Any]]


async def deploy(old: tuple[Part, Part], new: tuple[Part, Part]) -> tuple[AppTester, Any]:
    """Run the parts before and after a wait. Return what the first one returns in the new version."""
    app, parts = App(), list(old)
    app.task(lambda: None, name="note")

    @app.task
    async def begin(ctx: Context) -> None:
        await ctx.state.append("history", "a", "b")

    @app.task
    async def order(ctx: Context) -> Any:
        seen = await parts[0](ctx)
        await ctx.wait_for("approval")
        await parts[1](ctx)
        await ctx.sleep(1)  # Another replay, which must not repeat what the deployment added.
        return seen

    async with AppTester(app) as tester:
        await tester.run("begin", user="ann")
        task_id = await tester.start("order", user="ann")
        parts[:] = new
        await tester.signal(task_id, "approval")
        return tester, await tester.result(task_id)


async def nothing(ctx: Context) -> None:
    pass


async def append(ctx: Context) -> None:
    await ctx.state.append("orders", "o1")


async def append_twice(ctx: Context) -> None:
    await ctx.state.append("orders", "o0", "o1")


async def count(ctx: Context) -> None:
    await ctx.state.put("count", await ctx.state.get("count", 0) + 1)


async def draw(ctx: Context) -> None:
    await ctx.uuid()


async def draw_twice(ctx: Context) -> None:
    await ctx.uuid()
    await ctx.uuid()


async def everything(ctx: Context) -> None:
    await append(ctx)
    await count(ctx)
    await ctx.blobs.put("receipt", b"paid")
    await ctx.schedule("remind", "note", every_s=9_999)
    await ctx.submit("note", delay_s=9_999)


@pytest.mark.parametrize("old_after", [nothing, everything], ids=["added", "moved"])
async def test_changes_that_are_new_before_the_wait_commit_once(old_after: Part) -> None:
    """They commit with the next commit point."""
    tester, _ = await deploy((nothing, old_after), (everything, nothing))
    assert tester.state["ann"] == {"history": ["a", "b"], "orders": ["o1"], "count": 1}
    assert (tester.blobs["ann"], list(tester.schedules("ann"))) == ({"receipt": b"paid"}, ["remind"])
    assert len(tester.children) == 1


async def test_a_removed_change_stays_committed() -> None:
    """The task goes on."""
    tester, _ = await deploy((append, nothing), (nothing, count))
    assert (tester.state["ann"]["orders"], tester.state["ann"]["count"]) == (["o1"], 1)


@pytest.mark.parametrize(
    ("old", "before", "after"),
    [
        (append, nothing, append),
        (count, nothing, count),
        (append, append_twice, nothing),
        (append, count, nothing),
        (draw, draw_twice, nothing),
    ],
)
async def test_an_unclear_change_fails_the_task(old: Part, before: Part, after: Part) -> None:
    """It could be the committed one, or a new one."""
    with pytest.raises(TaskFailed, match="NonDeterministic"):
        await deploy((old, nothing), (before, after))


async def test_a_longer_tail_ends_where_the_log_did() -> None:
    """It shows nothing that was appended later."""

    def read(n: int) -> Part:
        async def part(ctx: Context) -> Any:
            seen = await ctx.state.tail("history", n)
            await ctx.state.append("history", "later")
            return seen

        return part

    _, seen = await deploy((read(1), nothing), (read(5), nothing))
    assert seen == ["a", "b"]


async def test_a_new_step_before_the_wait_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replay is silent, except for a step that really runs."""
    lines: list[str] = []
    log = AttemptLog(lines.append)

    async def pay(ctx: Context) -> None:
        await ctx.step("pay", log.write, "paying\n")
        log.write("replayed\n")

    monkeypatch.setattr("worker_agent.sdk.replay.calls.current_logs", ContextVar("logs", default=(log,)))
    await deploy((nothing, nothing), (pay, nothing))
    assert lines == ["paying"]
