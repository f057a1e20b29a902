"""Schedules and delayed children in handlers, on the tester's virtual clock."""

from __future__ import annotations

from datetime import timedelta

import pytest

from coordinator.common.model.errors import InvalidArguments, InvalidRequest, TooManySchedules, UnknownTask
from coordinator.common.model.keys import SCHEDULES_MAX
from worker_agent import App, BlockingContext, Context, Step
from worker_agent.testing import AppTester

app = App()


@app.task(name="tick")
async def count_tick(ctx: Context, sleep_s: float = 0, fails: bool = False) -> int:
    if fails:
        raise ValueError("no ticks today")
    await ctx.state.put("ticks", ticks := await ctx.state.get("ticks", 0) + 1)
    if sleep_s:
        await ctx.sleep(sleep_s)
    return int(ticks)


@app.task
def start(ctx: BlockingContext, count: int = 1, task: str = "", arguments: dict[str, object] | None = None) -> None:
    for number in range(count):
        ctx.schedule(f"beat{number}", task or count_tick, arguments, every_s=60)


@app.task
async def plan(ctx: Context, crons: dict[str, str]) -> list[str]:
    refused = []
    for name, cron in crons.items():
        try:
            await ctx.schedule(name, "tick", cron=cron)
        except TooManySchedules:
            refused.append(name)
    return refused


@app.task
async def stop(ctx: Context) -> None:
    await ctx.unschedule("beat0")


@app.task
async def remind(ctx: Context, sleep_s: float = 0, fails: bool = False) -> None:
    await ctx.submit("tick", delay_s=100)
    await ctx.schedule("once", "tick", at=await ctx.now() + timedelta(seconds=200))
    if sleep_s:
        await ctx.sleep(sleep_s)
    if fails:
        raise ValueError("the turn failed")


@app.task
async def wait_for_reminder(ctx: Context, sleep_s: float) -> int:
    task_id = await ctx.submit("tick", delay_s=100)
    if sleep_s:
        await ctx.sleep(sleep_s)
    return int(await ctx.result(task_id))


@app.task
async def call_later_in_step(ctx: Context) -> int:
    return int(await ctx.step("call", ctx.call, "tick", delay_s=100))


@app.task
async def nag(ctx: Context) -> int:
    reminder = await ctx.submit("tick", delay_s=1)
    await ctx.schedule("beat0", "tick", every_s=60)
    await ctx.wait_for("approval")
    return int(await ctx.result(reminder))


@app.task
async def replace_beat(ctx: Context) -> None:
    await ctx.schedule("beat0", "tick", at=await ctx.now())


@app.task(pool="other")
async def hold(ctx: Context) -> None:
    await ctx.wait_for("never")


@app.task
async def in_step(ctx: Context) -> None:
    async def change() -> None:
        await ctx.submit("tick", delay_s=1)

    await ctx.step(Step("change", inputs=[]), change)


async def test_a_schedule_runs_until_it_is_deleted() -> None:
    """A blocking handler names the task by its function."""
    async with AppTester(app) as tester:
        await tester.run("start", user="ann")
        assert (tester.schedules("ann")["beat0"].task, tester.schedules("bob")) == ("tick", {})
        await tester.advance(600)
        await tester.run("stop", user="ann")
        await tester.advance(600)
        assert (tester.state["ann"]["ticks"], tester.schedules("ann")) == (10, {})


async def test_a_user_s_schedules_have_a_total_rate() -> None:
    """It covers stored and uncommitted ones, and a replacement counts once."""
    async with AppTester(app) as tester:
        crons = {"a": "* * * * * *", "b": "TZ=Asia/Tokyo 0-59 0 9 * * *", "c": "*/2 * * * * *"}
        assert await tester.run("plan", {"crons": crons}, user="ann") == []
        crons |= {"d": "* * * * * *", "e": "*/2 * * * * *", "f": "0,30 * * * * *", "g": "5 * * * * *", "h": "@daily"}
        assert await tester.run("plan", {"crons": crons}, user="ann") == ["d", "f"]
        assert await tester.run("plan", {"crons": {"d": "* * * * * *"}}, user="bob") == []


async def test_a_waiting_run_holds_back_the_next() -> None:
    """Each run takes three intervals."""
    async with AppTester(app) as tester:
        await tester.run("start", {"arguments": {"sleep_s": 150}}, user="ann")
        await tester.advance(1800)
        assert tester.state["ann"]["ticks"] == 10


async def test_a_failed_run_shows_as_the_last_error() -> None:
    """The schedule goes on."""
    async with AppTester(app) as tester:
        await tester.run("start", {"arguments": {"fails": True}}, user="ann")
        await tester.advance(60)
        schedule = tester.schedules("ann")["beat0"]
        assert (schedule.state, schedule.last_error) == ("active", "ValueError: no ticks today")


@pytest.mark.parametrize(("sleep_s", "ticks"), [(0, 0), (1, 2), (500, 2)])
async def test_reminders_exist_once_if_they_were_committed(sleep_s: float, ticks: int) -> None:
    """A wait commits them, and the replay after it does not repeat them."""
    async with AppTester(app) as tester:
        with pytest.raises(ValueError, match="the turn failed"):
            await tester.run("remind", {"sleep_s": sleep_s, "fails": True}, user="ann")
        await tester.advance(1000)
        assert tester.state["ann"].get("ticks", 0) == ticks


async def test_reminders_are_not_early() -> None:
    """The one-time schedule then shows as finished."""
    async with AppTester(app) as tester:
        await tester.run("remind", user="ann")
        for seconds, ticks in ((99, 0), (1, 1), (99, 1), (1, 2)):
            await tester.advance(seconds)
            assert tester.state["ann"].get("ticks", 0) == ticks
        assert tester.schedules("ann")["once"].state == "finished"


@pytest.mark.parametrize("sleep_s", [0, 10, 1000])
async def test_a_parent_can_wait_for_its_delayed_child(sleep_s: float) -> None:
    """The child runs once, after its delay, whether it was committed first or not."""
    async with AppTester(app) as tester:
        started = tester.now()
        assert await tester.run("wait_for_reminder", {"sleep_s": sleep_s}, user="ann") == 1
        assert tester.now() - started == timedelta(seconds=max(100, sleep_s))
        await tester.advance(1000)
        assert tester.state["ann"]["ticks"] == 1


@pytest.mark.parametrize(
    ("task", "arguments", "user", "error"),
    [
        ("start", {"count": SCHEDULES_MAX + 1}, "ann", TooManySchedules),
        ("start", {"task": "missing"}, "ann", UnknownTask),
        ("start", {"arguments": {"unknown": 1}}, "ann", InvalidArguments),
        ("start", {}, "", InvalidRequest),
        ("in_step", {}, "ann", InvalidRequest),
    ],
)
async def test_a_bad_call_changes_nothing(
    task: str, arguments: dict[str, object], user: str, error: type[Exception]
) -> None:
    """The handler gets a typed error."""
    async with AppTester(app) as tester:
        with pytest.raises(error):
            await tester.run(task, arguments, user=user)
        assert (tester.schedules("ann"), tester.children) == ({}, {})


async def test_a_step_can_call_a_delayed_child() -> None:
    """It would otherwise wait for its own commit."""
    async with AppTester(app) as tester:
        assert await tester.run(call_later_in_step, user="ann") == 1


async def test_a_replay_does_not_restore_a_schedule_that_was_deleted_during_the_wait() -> None:
    """Nor does it repeat the reminder."""
    async with AppTester(app) as tester:
        task_id = await tester.start(nag, user="ann")
        assert list(tester.schedules("ann")) == ["beat0"]
        await tester.run(stop, user="ann")
        await tester.signal(task_id, "approval")
        assert await tester.result(task_id) == 1
        await tester.advance(600)
        assert (tester.state["ann"]["ticks"], tester.schedules("ann")) == (1, {})


async def test_a_replacement_in_another_pool_waits_for_the_unfinished_run() -> None:
    """That holds even if the name is deleted in between."""
    async with AppTester(app) as tester:
        await tester.run(start, {"task": "hold"}, user="ann")
        await tester.advance(60)
        held = tester.schedules("ann")["beat0"].last_run
        assert held
        for turn in (stop, replace_beat):
            await tester.run(turn, user="ann")
        await tester.advance(600)
        assert not tester.state["ann"]
        tester.cancel(held.task_id)
        await tester.advance(600)
        assert (tester.state["ann"]["ticks"], tester.schedules("ann")["beat0"].state) == (1, "finished")
