"""A deployment changes the code before a wait that a task has passed. No write is lost or doubled."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coordinator.common.model.errors import TaskFailed
from worker_agent import App, Context
from worker_agent.testing import AppTester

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


@pytest.mark.parametrize("old_after", [nothing, everything], ids=["added", "moved"])
async def test_changes_that_are_new_before_the_wait_commit_once(old_after: Part) -> None:
    """They commit with the next commit point."""
    tester, _ = await deploy((nothing, old_after), (everything, nothing))
    assert tester.state["ann"] == {"history": ["a", "b"], "orders": ["o1"], "count": 1}
    assert (tester.blobs["ann"], list(tester.schedules("ann"))) == ({"receipt": b"paid"}, ["remind"])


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
async def test_an_unclear_change_pauses_the_task(old: Part, before: Part, after: Part) -> None:
    """It could be the committed one, or a new one."""
    with pytest.raises(TaskFailed, match="NonDeterministic"):
        await deploy((old, nothing), (before, after))


async def test_reads_may_be_added_and_removed() -> None:
    """They have no effect, and a read after the wait never gets an answer from before it."""

    async def read(ctx: Context) -> Any:
        return await ctx.state.get("count"), await ctx.state.tail("history", 1)

    async def other_read(ctx: Context) -> Any:
        return await ctx.state.tail("history", 5)

    _, seen = await deploy((read, nothing), (other_read, count))
    assert seen == ["a", "b"]


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_patch_is_skipped_by_the_tasks_that_have_passed_it(is_old: bool) -> None:
    """The answer stays the same after the wait, and in later replays."""
    answers = []

    async def patched(ctx: Context) -> None:
        answers.append(answer := await ctx.patched("draw"))
        if answer:
            await ctx.uuid()

    await deploy((nothing if is_old else patched, patched), (patched, patched))
    assert set(answers) == {not is_old}


@pytest.mark.parametrize("is_named", [False, True], ids=["in turn", "by id"])
async def test_the_tasks_from_before_and_after_a_forced_step_all_finish(is_named: bool) -> None:
    """The way out that the guide to rehearsals gives. Each task runs the step at most once."""
    app = App()
    checked: list[str] = []
    version = "old"

    @app.task
    async def ship(ctx: Context, order: str) -> str:
        if version == "named":
            is_checked = ctx.task_id in {forced} or await ctx.patched("fraud check")
        elif version == "patched":
            is_checked = await ctx.patched("fraud check")
        else:
            is_checked = version == "unconditional"
        if is_checked:
            await ctx.step("check", checked.append, order)
        await ctx.wait_for("paid")
        return order

    async def finish(task_id: str) -> str:
        await tester.signal(task_id, "paid")
        return await tester.result(task_id)

    async with AppTester(app) as tester:
        old = await tester.start("ship", {"order": "old"})
        version = "unconditional"
        forced = await tester.start("ship", {"order": "forced"})
        unsaved = await tester.start("ship", {"order": "unsaved"})
        version = "patched"
        new = await tester.start("ship", {"order": "new"})
        with pytest.raises(TaskFailed, match="NonDeterministic"):  # A cluster would pause it.
            await finish(unsaved)
        if is_named:
            version = "named"
        assert await finish(old) == "old"
        if not is_named:
            version = "unconditional"
        assert [await finish(forced), await finish(new)] == ["forced", "new"]
    assert checked == ["forced", "unsaved", "new"]
