"""The cron benchmark's calculations: lateness, missed and duplicate runs, rates, and the first run after a kill."""

from __future__ import annotations

import math

import pytest

from tools.benchmarks.cron.runs import (
    NS_PER_S,
    JobStart,
    account,
    first_after_s,
    most_per_s,
    parse_ours,
    parse_relative,
    parse_timed,
    per_s,
)

MS = 1_000_000


def run(second: float, late_ms: float, job: str = "a") -> JobStart:
    """Build a run that was due at `second` and started `late_ms` late."""
    due_ns = round(second * NS_PER_S)
    return JobStart(job, due_ns, due_ns + round(late_ms * MS))


def test_every_second_of_the_window_counts_once() -> None:
    """Lateness is measured per due time, a gap counts as missed, and only the first of two starts sets the lateness."""
    runs = [run(9.9, 1), run(10.5, 2), run(11.5, 3000), run(11.5, 4), run(13.5, 5), run(14.0, 6)]
    found = account(runs, ["a"], 10, 14)
    assert (sorted(found.lateness_ms), found.missed, found.doubled) == ([2, 4, 5], 1, 1)


def test_a_job_that_never_ran_missed_all() -> None:
    """Jobs are counted separately, so extra runs of one do not offset missed runs of another."""
    found = account([run(10, 1), run(10.2, 1), run(10.4, 1), run(11, 1)], ["a", "b"], 10, 12)
    assert (found.missed, found.doubled) == (2, 0)


def test_a_rate_counts_starts_and_not_due_times() -> None:
    """A run that was due before the window but started inside it counts toward the rate."""
    assert per_s([run(1, 1_500), run(2, 100), run(3, 1_500)], 2 * NS_PER_S, 4 * NS_PER_S) == 1.0


def test_search_raises_the_load_until_the_system_falls_behind() -> None:
    """The search returns the highest rate and stops at the first job count where the system falls behind."""
    asked: list[int] = []

    def rate_of(jobs: int) -> float:
        asked.append(jobs)
        return {100: 100.0, 200: 198.0, 400: 150.0}[jobs]

    assert most_per_s((100, 200, 400, 800), rate_of) == 198.0
    assert asked == [100, 200, 400]


def test_failover_time_ignores_launches_committed_before_the_kill() -> None:
    """Launches committed by the killed leader are ignored, and the time is measured from just before the kill."""
    launches = [(9_600, 10_100), (10_005, 10_200), (10_450, 10_900), (10_460, 10_820)]
    assert first_after_s(launches, 10_000, 10_010) == pytest.approx(0.82)
    assert math.isinf(first_after_s([], 0, 0))


def test_each_sink_format_is_parsed() -> None:
    """Each sink format is parsed: token and start (ours), due and start (APScheduler), sent and start (Celery)."""
    assert parse_ours("a/5000/2 5100000000\n", {"a": 7 * MS}) == [JobStart("a", 5_007 * MS, 5_100 * MS)]
    assert parse_timed("a 5 7\n") == [JobStart("a", 5, 7)]
    sent = "a 1000000000 1000000001\nb 5 6\na 2002000000 2003000000\n"
    assert parse_relative(sent) == [JobStart("a", 2_000 * MS, 2_003 * MS)]
