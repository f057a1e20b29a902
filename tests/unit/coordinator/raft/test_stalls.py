"""A master that stood still says for how long and what for, and says nothing while it ticks in time."""

from __future__ import annotations

from coordinator.raft.stalls import StallDetector

PERIOD_S = 0.025
ELECTION_S = 0.3


def test_ticks_in_time_say_nothing() -> None:
    """Neither the first tick, whatever was before it, nor ticks that are late by less than half an election timeout."""
    stalls = StallDetector(PERIOD_S, ELECTION_S)
    assert stalls.on_tick(1_000.0, 5.0, 7.0) is None
    assert stalls.on_tick(1_000.025, 5.0, 7.0) is None
    assert stalls.on_tick(1_000.174, 5.1, 7.0) is None


def test_a_late_tick_names_the_causes() -> None:
    """What the disk and the CPU took is told apart from what the machine did not give."""
    stalls = StallDetector(PERIOD_S, ELECTION_S)
    stalls.on_tick(10.0, 2.0, 3.0)
    line = stalls.on_tick(11.0, 2.6, 3.1)
    assert line == (
        "stalled for 1.00 s: 0.60 s in fsync, 0.10 s of CPU time, "
        "0.30 s waiting for a CPU or other I/O; the election timeout is 0.3 s"
    )
    assert stalls.on_tick(11.025, 2.6, 3.1) is None
