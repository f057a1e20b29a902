"""The checker used by the cron chaos tests: what it accepts and what it reports."""

from __future__ import annotations

import pytest

from coordinator.api import records
from tests.support.faults.cron_chaos import Expected, check, read_sink

NEVER = Expected("tick", never=True)
AGAIN = Expected("tick", never=False)


def launch(state: records.LaunchState, attempt: int = 1, reason: str = "") -> records.Launch:
    """Build a launch for second 5 on w1."""
    return records.Launch(
        job_id="tick", scheduled_at_unix_ms=5_000, attempt=attempt, worker="w1", state=state, reason=reason
    )


def lines(*texts: str) -> str:
    """Build sink lines for second 5 from "verb attempt worker" strings."""
    parts = [text.split() for text in texts]
    return "".join(f"{verb} tick/5000/{attempt} {worker}\n" for verb, attempt, worker in parts)


def test_single_run_with_its_effect_passes() -> None:
    """A single successful run with its effect passes."""
    sink = read_sink(lines("begin 1 w1", "effect 1 w1"))
    assert check([NEVER], [launch("succeeded")], sink, 5, 6) == []


def test_superseded_attempt_is_fenced() -> None:
    """A superseded attempt's effect is fenced. That is a violation only if the job must never be retried."""
    sink = read_sink(lines("begin 1 w2", "begin 2 w1", "effect 1 w2", "effect 2 w1"))
    assert (sink.effects, sink.fenced) == ({("tick", 5_000): 2}, ["tick/5000/1"])
    assert check([AGAIN], [launch("succeeded", attempt=2)], sink, 5, 6) == []
    assert check([NEVER], [launch("succeeded", attempt=2)], sink, 5, 6) == [
        "tick at 5.000, succeeded: retry is never, and it began 2 times: [(1, 'w2'), (2, 'w1')]"
    ]


def test_job_that_must_always_run_may_miss_no_time() -> None:
    """A job that must always run may not miss a time, even with a recorded reason."""
    whole = Expected("tick", never=False, is_whole=True)
    missed = launch("missed", reason="no leader")
    assert check([AGAIN], [missed], read_sink(""), 5, 6) == []
    assert check([whole], [missed], read_sink(""), 5, 6) == [
        "tick at 5.000, missed: and it was to run whatever happens: no leader"
    ]
    sink = read_sink(lines("begin 1 w1", "effect 1 w1"))
    assert check([whole], [launch("succeeded")], sink, 5, 6) == []


def test_an_effect_counts_once() -> None:
    """A later attempt is fenced if an earlier one already had its effect."""
    sink = read_sink(lines("begin 1 w2", "effect 1 w2", "begin 2 w1", "effect 2 w1"))
    assert (sink.effects, sink.fenced) == ({("tick", 5_000): 1}, ["tick/5000/2"])


@pytest.mark.parametrize(
    ("entries", "sink", "problem"),
    [
        ([], "", "tick at 5.000 is not accounted for"),
        ([launch("lost", reason="r"), launch("lost", reason="r")], "", "tick at 5.000 has 2 entries"),
        ([launch("lost")], "", "tick at 5.000, lost: without a reason"),
        ([launch("skipped")], "", "tick at 5.000, skipped: without a reason"),
        ([launch("missed", reason="r")], lines("begin 1 w1"), "missed: though it began on w1"),
        ([launch("running")], lines("begin 1 w1"), "running: has not ended"),
        ([launch("succeeded")], lines("begin 1 w1"), "succeeded: without an effect"),
        ([launch("succeeded")], lines("begin 1 w2", "effect 1 w2"), "attempt 1 on w1 never began, but [(1, 'w2')]"),
        ([launch("lost", reason="r")], lines("begin 1 w1", "begin 2 w1"), "knows 1 attempts, and there began"),
        ([launch("lost", reason="r")], lines("begin 1 w1", "begin 1 w1"), "tick/5000/1 began twice: on w1, then on w1"),
        ([launch("lost", reason="r")], lines("effect 1 w1"), "had an effect on w1 without a beginning"),
        ([launch("lost", reason="r")], "nonsense\n", "a line that no run writes"),
    ],
)
def test_each_kind_of_violation_is_detected(entries: list[records.Launch], sink: str, problem: str) -> None:
    """Each kind of violation is reported."""
    assert any(problem in found for found in check([AGAIN], entries, read_sink(sink), 5, 6))


def test_run_missing_from_the_history_is_detected() -> None:
    """A run outside the checked window must also appear in the history."""
    sink = read_sink(lines("begin 1 w1"))
    assert check([AGAIN], [], sink, 6, 6) == ["tick at 5.000 began and is not in the history"]
