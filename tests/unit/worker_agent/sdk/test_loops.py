"""Cron jobs that fan out, on the real owner in virtual time."""

from collections import Counter, defaultdict
from dataclasses import replace
from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import InvalidRequest
from worker_agent import App, Context
from worker_agent.testing import AppTester

DAY_S = 86_400
Runs = dict[str, list[datetime]]


def looping(schedule: str, *, zone: str = "UTC", duration_s: float = 0) -> tuple[AppTester, Runs]:
    """Return a tester whose task `beat` is a loop, and the times at which it starts for each user."""
    app, runs = App(), defaultdict[str, list[datetime]](list)

    @app.task
    async def beat(ctx: Context) -> None:
        started = await ctx.now() if duration_s else tester.now()
        if duration_s:
            await ctx.sleep(duration_s)
        runs[ctx.user].append(started)

    @app.task
    async def enable(ctx: Context, task: str = "beat", timezone: str = "") -> None:
        await ctx.enable_loop(task, timezone=timezone)

    @app.task
    async def disable(ctx: Context) -> None:
        await ctx.unschedule("beat")

    config, job = ClusterConfig(), CronJobSpec("job", schedule, zone, 4, task="beat", fan_out=True)
    tester = AppTester(app, replace(config, cron=replace(config.cron, jobs=(job,))), replay=False)
    return tester, runs


def gaps_s(times: list[datetime]) -> set[float]:
    return {(later - earlier).total_seconds() for earlier, later in pairwise(times)}


@pytest.mark.full
async def test_a_day_of_a_thousand_users_is_spread_evenly() -> None:
    """Each user runs once for each time of the job, at a fixed offset."""
    tester, runs = looping("0 */12 * * *")
    for number in range(1000):
        await tester.run("enable", user=f"user{number}")
    await tester.advance(DAY_S)
    assert [len(each) for each in runs.values()] == [2] * 1000
    assert {gap for each in runs.values() for gap in gaps_s(each)} == {DAY_S / 2}
    by_hour = Counter(time.hour for each in runs.values() for time in each)
    assert len(by_hour) == 24
    assert max(by_hour.values()) < 1.5 * 2000 / 24


async def test_enabling_again_changes_nothing_and_disabling_stops_it() -> None:
    """The loop is a schedule with the job's times and class."""
    tester, runs = looping("*/5 * * * *")
    for _ in range(30):
        await tester.run("enable", user="ann")
        await tester.advance(60)
    schedule = tester.schedules("ann")["beat"]
    assert (schedule.is_loop, schedule.cron, schedule.priority) == (True, "*/5 * * * *", "P4")
    await tester.run("disable", user="ann")
    await tester.advance(DAY_S)
    assert (len(runs["ann"]), gaps_s(runs["ann"]), tester.schedules("ann")) == (6, {300}, {})


async def test_a_long_run_skips_the_times_that_it_overlaps() -> None:
    """Runs of 7 minutes in a loop of 5 start every 10."""
    tester, runs = looping("@every 5m", duration_s=420)
    await tester.run("enable", user="ann")
    await tester.advance(3600)
    assert gaps_s(runs["ann"]) == {600}


@pytest.mark.parametrize(("schedule", "zone"), [("0 7 * * *", "Asia/Tokyo"), ("CRON_TZ=Asia/Tokyo 0 7 * * *", "UTC")])
async def test_a_daily_loop_follows_the_users_zone_all_year(schedule: str, zone: str) -> None:
    """It keeps its local time through daylight saving. A user without a zone keeps the job's."""
    tester, runs = looping(schedule, zone=zone)
    await tester.run("enable", {"timezone": "America/New_York"}, user="ann")
    await tester.run("enable", user="bob")
    await tester.advance(200 * DAY_S)
    (local,) = {each.astimezone(ZoneInfo("America/New_York")).time() for each in runs["ann"]}
    assert local.hour == 7
    assert (len(runs["bob"]), gaps_s(runs["bob"])) == (200, {DAY_S})
    assert tester.schedules("bob")["beat"].cron == "CRON_TZ=Asia/Tokyo 0 7 * * *"


async def test_a_monthly_loop_runs_once_in_every_month() -> None:
    """The offsets stay within the shortest month."""
    tester, runs = looping("0 0 1 * *")
    for number in range(10):
        await tester.run("enable", user=f"user{number}")
    await tester.advance(365 * DAY_S)
    for times in runs.values():
        assert len({each.month for each in times}) == 12
        assert len({(each.day, each.time()) for each in times}) == 1


async def test_a_loop_without_a_job_waits_and_bad_input_is_refused() -> None:
    """An app can enable its loops on a cluster that has no jobs."""
    tester, _ = looping("* * * * *")
    await tester.run("enable", {"task": "disable"}, user="ann")
    await tester.advance(DAY_S)
    schedule = tester.schedules("ann")["disable"]
    assert (schedule.cron, schedule.next_run_unix_ms, schedule.last_run) == (None, None, None)
    for arguments, message in (({"task": "missing"}, "missing"), ({"timezone": "Mars"}, "not an IANA")):
        with pytest.raises(InvalidRequest, match=message):
            await tester.run("enable", arguments, user="ann")
