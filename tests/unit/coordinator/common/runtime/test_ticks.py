"""Periodic loops share their wake-ups."""

import asyncio

import pytest

from coordinator.common.runtime.ticks import until_tick_s


class ManualLoop:
    now_s = 0.0

    def time(self) -> float:
        return self.now_s


def test_loops_wake_at_multiples_of_their_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """A loop that woke late keeps its phase, and one that woke early does not run twice."""
    loop = ManualLoop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    for now_s, expected_s in ((100.3, [0.5, 1, 5]), (101.5, [0.3, 0.8, 3.8]), (105.299, [0.501, 1.001, 5.001])):
        loop.now_s = now_s
        assert [until_tick_s(interval_s) for interval_s in (0.5, 1, 5)] == pytest.approx(expected_s)
