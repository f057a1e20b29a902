"""Summaries of pools and queues."""

from coordinator.api.v1.task_pb2 import ClassStats, GetPoolStatsResponse, InstanceStats, PoolStats
from coordinator.features.tasks.model import parse_priority
from coordinator.features.tasks.summary import InstanceSummary, summarize_pools, summarize_queues


def dispatcher(ready: int, excluded_reason: str = "") -> PoolStats:
    return PoolStats(
        pool="gpt",
        classes=[
            ClassStats(priority=parse_priority("P2"), ready=ready, started_total=4, started_in_sla_total=3),
            ClassStats(priority=parse_priority("P3"), delayed=1, running=2),
        ],
        instances=[InstanceStats(id="w1", slots=5, running=2, excluded_reason=excluded_reason)],
    )


def test_dispatchers_and_classes_are_added_up() -> None:
    """An instance and its slots count once, although every dispatcher sees them."""
    stats = GetPoolStatsResponse(pools=[dispatcher(1), dispatcher(2)])
    critical, high, _, _ = summarize_queues(stats)
    assert (high.ready, high.delayed, high.sla_share, critical.sla_share) == (3, 2, 0.75, None)
    (pool,) = summarize_pools(stats)
    assert (pool.instances, pool.waiting, pool.problems) == ([InstanceSummary("w1", 5, 4, "")], 5, [])


def test_a_pool_without_slots_is_a_problem_only_while_tasks_are_ready() -> None:
    """Scaling an idle pool to zero causes no warning."""
    idle, stuck = (summarize_pools(GetPoolStatsResponse(pools=[dispatcher(each, "draining")]))[0] for each in (0, 7))
    assert not idle.problems
    assert "no instance accepts tasks (7 ready)" in stuck.problems[0]


def test_silent_shards_are_reported_once() -> None:
    """Each of the four queues has the same problem."""
    (pool,) = summarize_pools(GetPoolStatsResponse(pools=[dispatcher(0)], silent_shards=[3]))
    assert pool.problems == ["the counts are incomplete: shard 3 did not answer"]
