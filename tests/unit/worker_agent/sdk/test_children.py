"""Parents and their children, and tasks that wait for each other, through AppTester."""

from __future__ import annotations

import re
from typing import Any

import pytest

from coordinator.common.model.errors import TaskCancelled, TaskFailed, WaitCycle
from worker_agent import App, Context, PermanentError
from worker_agent.testing import AppTester


@pytest.fixture
def app() -> App:
    """Return an app whose task `collect` returns the values of some signals."""
    app = App()

    @app.task(pool="other")
    async def collect(ctx: Context, count: int = 1) -> list[Any]:
        return [await ctx.wait_for("item", timeout_s=600) for _ in range(count)]

    return app


async def test_a_retry_repeats_no_effect_on_another_user(app: App) -> None:
    """The child starts once, and gets each signal once and in order."""

    @app.task(cross_user=True)
    async def parent(ctx: Context) -> Any:
        child = await ctx.submit("collect", {"count": 4}, user="bob")
        for number in range(3):
            await ctx.signal(child, "item", number)
        if ctx.attempt == 1:
            raise ConnectionError
        await ctx.signal(child, "item", "last")
        return await ctx.result(child)

    async with AppTester(app) as tester:
        with pytest.raises(ConnectionError):
            await tester.run(parent, user="ann", task_id="t")
        assert await tester.run(parent, user="ann", task_id="t") == [0, 1, 2, "last"]
        assert len(tester.children) == 1


async def test_a_failed_parent_leaves_its_children_running(app: App) -> None:
    """One of them is another user's."""

    @app.task(cross_user=True)
    async def parent(ctx: Context) -> None:
        for user in ("ann", "bob"):
            await ctx.submit("collect", user=user)
        raise PermanentError("the parent fails")

    async with AppTester(app) as tester:
        with pytest.raises(PermanentError):
            await tester.run(parent, user="ann")
        for child in tester.children:
            await tester.signal(child, "item", 1)
        assert [await tester.result(each) for each in tester.children] == [[1], [1]]


@pytest.mark.parametrize("child_fails", [False, True])
async def test_redriving_a_parent_runs_its_child_again_only_if_that_has_failed(app: App, child_fails: bool) -> None:
    """The operator needs to redrive only the parent."""
    calls = []

    @app.task
    async def pay(ctx: Context) -> str:
        calls.append("declined" if child_fails and ctx.attempt == 1 else "paid")
        if calls[-1] == "declined":
            raise PermanentError("declined")
        return "receipt"

    @app.task
    async def order(ctx: Context) -> str:
        receipt = await ctx.call(pay)
        if ctx.attempt == 1:
            raise ConnectionError
        return receipt

    async with AppTester(app) as tester:
        with pytest.raises(TaskFailed if child_fails else ConnectionError):
            await tester.run(order, user="ann", task_id="t")
        assert await tester.run(order, user="ann", task_id="t") == "receipt"
    assert calls == ["declined"] * child_fails + ["paid"]


@pytest.mark.parametrize("name", ["serial_call", "to_serial"])
async def test_a_cycle_among_ancestors_fails_at_once(app: App, name: str) -> None:
    """The child that cannot start is withdrawn, and the user's next task runs."""

    async def call(ctx: Context, names: list[str]) -> Any:
        return await ctx.call(names[0], {"names": names[1:]}) if names else None

    @app.task
    async def forward(names: list[str]) -> list[str]:
        return names

    app.task(call, name="plain_call")
    app.task(call, name="serial_call", serial=True)
    app.pipeline("to_serial", forward, "serial_call")
    async with AppTester(app) as tester:
        started = tester.now()
        with pytest.raises(WaitCycle, match=r"is in line behind serial_call \S+ waits for plain_call") as raised:
            await tester.run(name, {"names": ["plain_call", name]}, user="ann")
        assert (tester.now() - started).total_seconds() < 3
        (*_, withdrawn) = re.findall(r"\((\S+)\) is in line", str(raised.value))
        with pytest.raises(TaskCancelled):
            await tester.result(withdrawn)
        await tester.run(name, {"names": ["plain_call"]}, user="ann")


@pytest.mark.parametrize("size", [1, 3])
async def test_a_cycle_of_unrelated_tasks_fails(app: App, size: int) -> None:
    """Each member's error names all of them. A task may also wait for itself."""

    @app.task(cross_user=True)
    async def member(ctx: Context) -> Any:
        return await ctx.result(await ctx.wait_for("other"))

    async with AppTester(app) as tester:
        ids = [await tester.start(member, user=f"user{index}") for index in range(size)]
        for index, each in enumerate(ids):
            await tester.signal(each, "other", ids[index - 1])
        for each in ids:
            with pytest.raises(TaskFailed, match="WaitCycle") as raised:
                await tester.result(each)
            assert all(other in str(raised.value) for other in ids)


async def test_a_cancellation_reaches_a_pipeline_item_and_a_child_in_another_pool(app: App) -> None:
    @app.task
    async def first(ctx: Context) -> int:
        return 1

    app.pipeline("chain", first, "collect")

    @app.task
    async def parent(ctx: Context) -> None:
        await ctx.submit("collect")
        await ctx.submit("chain")
        await ctx.wait_for("never")

    async with AppTester(app) as tester:
        task_id = await tester.start(parent, user="ann")
        tester.cancel(task_id)
        assert len(tester.children) == 2
        for each in (task_id, *tester.children):
            with pytest.raises(TaskCancelled):
                await tester.result(each)
