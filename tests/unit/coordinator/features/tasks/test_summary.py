"""Summaries of pools and queues."""

from coordinator.api.v1.task_pb2 import ClassStats, InstanceStats, PartitionStats
from coordinator.features.tasks.model import parse_priority
from coordinator.features.tasks.summary import InstanceSummary, summarize_pools, summarize_queues


def partition(ready: int, excluded_reason: str = "") -> PartitionStats:
    return PartitionStats(
        pool="gpt",
        classes=[
            ClassStats(priority=parse_priority("P2"), ready=ready, started_total=4, started_in_sla_total=3),
            ClassStats(priority=parse_priority("P3"), delayed=1, running=2),
        ],
        instances=[InstanceStats(id="w1", slots=5, running=2, excluded_reason=excluded_reason)],
    )


def test_partitions_and_classes_are_added_up() -> None:
    """An instance appears once, with its slots in all partitions."""
    partitions = [partition(1), partition(2)]
    critical, high, _, _ = summarize_queues(partitions)
    assert (high.ready, high.delayed, high.sla_share, critical.sla_share) == (3, 2, 0.75, None)
    (pool,) = summarize_pools(partitions)
    assert (pool.instances, pool.waiting, pool.problems) == ([InstanceSummary("w1", 10, 4, "")], 5, [])


def test_a_pool_without_slots_is_a_problem_only_while_tasks_are_ready() -> None:
    """Scaling an idle pool to zero causes no warning."""
    assert not summarize_pools([partition(0, "draining")])[0].problems
    assert "no instance accepts tasks (7 ready)" in summarize_pools([partition(7, "draining")])[0].problems[0]


def test_outages_are_reported_once() -> None:
    """Each of the four queues has the same problem."""
    pools = summarize_pools([partition(0), PartitionStats(pool="tts", problem="gone")])
    assert [pool.problems for pool in pools] == [[], ["dispatcher unavailable: gone"]]
