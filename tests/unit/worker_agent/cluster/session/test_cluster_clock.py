"""The cluster's time on a worker."""

from coordinator.common.model import Monotonic
from coordinator.common.model.clock import ManualClock
from worker_agent.cluster.session.cluster_clock import STEP_AFTER_S, ClusterClock


def test_the_local_wall_clock_has_no_effect_after_the_first_grant() -> None:
    """A worker that starts skewed, and is stepped again without a leader, keeps the leader's time."""
    leader, local = ManualClock(), ManualClock(5.0)
    local.step_wall(-3_600)
    clock = ClusterClock(local)
    assert not clock.is_set
    clock.observe(leader.wall_ms(), local.monotonic())
    local.step_wall(10_800)
    local.advance(60)
    assert (clock.wall_ms(), clock.skew_ms) == (leader.wall_ms() + 60_000, 7_200_000)


def test_a_delayed_grant_changes_nothing() -> None:
    """The worker was frozen before it read the grant."""
    local = ManualClock()
    clock, leader_ms, sent_at = ClusterClock(local), local.wall_ms(), local.monotonic()
    local.advance(100)
    clock.observe(leader_ms, sent_at)
    assert clock.skew_ms == 0


def test_a_jump_of_the_leader_is_followed_only_if_it_lasts() -> None:
    """The masters get time to replace that leader. Small corrections apply at once."""
    local = ManualClock()
    clock = ClusterClock(local)
    skews_ms = []
    for ahead_ms in (0, 200, 7_200_000, 200, 7_200_000, 7_200_000):
        local.advance(STEP_AFTER_S)
        clock.observe(local.wall_ms() + ahead_ms, Monotonic(local.monotonic() - 0.01))
        skews_ms.append(clock.skew_ms)
    assert skews_ms == [0, -200, -200, -200, -200, -7_200_000]
