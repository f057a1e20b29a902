"""Summaries of pools and queues."""

from coordinator.api.v1.task_pb2 import ClassStats, GetPoolStatsResponse, InstanceStats, PoolStats
from coordinator.fleet.tasks.model import parse_priority
from coordinator.fleet.tasks.summary import InstanceSummary, summarize_pools, summarize_queues, summary_to_plain


def stats(*ready: int, excluded_reason: str = "") -> GetPoolStatsResponse:
    """Return one pool in one dispatcher for each count of ready tasks."""
    return GetPoolStatsResponse(
        pools=[
            PoolStats(
                pool="gpt",
                dispatcher_id=f"w{number}",
                classes=[
                    ClassStats(priority=parse_priority("P2"), ready=count, started_total=4, started_in_sla_total=3),
                    ClassStats(priority=parse_priority("P3"), delayed=1, running=2),
                ],
                instances=[InstanceStats(id="w1", slots=5, running=2, excluded_reason=excluded_reason)],
            )
            for number, count in enumerate(ready)
        ]
    )


def test_dispatchers_and_classes_are_added_up() -> None:
    """An instance appears once, and all dispatchers share its slots."""
    critical, high, _, _ = summarize_queues(stats(1, 2))
    assert (high.ready, high.delayed, high.sla_share, critical.sla_share) == (3, 2, 0.75, None)
    (pool,) = summarize_pools(stats(1, 2))
    assert (pool.instances, pool.waiting, pool.problems) == ([InstanceSummary("w1", 5, 4, "")], 5, [])


def test_a_pool_without_slots_is_a_problem_only_while_tasks_are_ready() -> None:
    """Scaling an idle pool to zero causes no warning."""
    assert not summarize_pools(stats(0, excluded_reason="draining"))[0].problems
    (problem,) = summarize_pools(stats(7, excluded_reason="draining"))[0].problems
    assert "no instance accepts tasks (7 ready)" in problem


def test_the_advice_for_a_pool_without_instances_covers_a_removed_channel() -> None:
    """Its poller is a schedule, which would replace a cancelled run."""
    response = stats(1)
    del response.pools[0].instances[:]
    (problem,) = summarize_pools(response)[0].problems
    assert "removed their handler or channel, delete any schedule" in problem


def test_counts_that_lack_a_shard_never_look_exact() -> None:
    """That includes their sums, and the output for scripts."""
    (response := stats(204)).silent_shards.append(7)
    (pool,) = summarize_pools(response)
    assert f"{pool.waiting} {pool.dead} {sum([1, pool.waiting])} {pool.slots}" == "205+ ? 206+ 5"
    assert pool.problems == ["tasks are missing from counts and lists: shard 7 did not answer"]
    plain = summary_to_plain(pool)
    assert (plain["waiting"], plain["instances"][0]["running"], plain["silent_shards"]) == (None, None, [7])
