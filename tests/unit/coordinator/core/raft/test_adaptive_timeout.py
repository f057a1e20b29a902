"""The factor by which a master lengthens its election timeout."""

import pytest

from coordinator.common.config.settings import RaftSettings
from coordinator.common.model.slowness import REMEMBERED_S, SLOWDOWN_MAX
from coordinator.core.raft.protocol.adaptive_timeout import AdaptiveTimeout


def test_a_leader_that_was_only_slow_gets_more_time_for_a_while() -> None:
    """The timeout doubles until it covers the leader's pauses, and returns to normal when they end."""
    timeout, found = AdaptiveTimeout(RaftSettings()), []
    for second in range(200):
        timeout.on_append(second, "m1", 1)
        found.append(timeout.slowdown(second))
    assert found == [1, 2] + [4] * 198
    assert timeout.slowdown(200 + REMEMBERED_S) == 1


@pytest.mark.parametrize(("at_s", "term"), [(0.2, 1), (1, 2), (30, 1)])
def test_other_gaps_change_nothing(at_s: float, term: int) -> None:
    """The leader was on time, may have restarted, or was away for longer than any timeout."""
    timeout = AdaptiveTimeout(RaftSettings())
    timeout.on_append(0, "m1", 1)
    timeout.on_append(at_s, "m1", term)
    assert timeout.slowdown(at_s) == 1


def test_only_lasting_lateness_counts() -> None:
    """One pause of the master does not, however long it is."""
    timeout = AdaptiveTimeout(RaftSettings())
    timeout.lateness.note(0, 0)
    timeout.lateness.note(60, 1)
    assert timeout.slowdown(60) == pytest.approx(1)
    for second in range(61, 90):
        timeout.lateness.note(second, second - 0.9)
    assert timeout.slowdown(90) == SLOWDOWN_MAX
    for second in range(90, 120):
        timeout.lateness.note(second, second)
    assert timeout.slowdown(120) == 1
