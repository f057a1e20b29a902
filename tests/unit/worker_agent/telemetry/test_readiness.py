"""The conditions that pace a rolling restart."""

import pytest

from coordinator.api.records import GetStatusResponse, Master, Node, NodeMetrics, NodeView, Shard
from coordinator.cli.wait import find_pending
from worker_agent.telemetry.readiness import has_caught_up


@pytest.mark.parametrize(("in_sync", "expected"), [("bc", False), ("ba", True), ("bcd", True), ("x", True)])
def test_a_worker_waits_only_for_shards_that_it_can_repair(in_sync: str, expected: bool) -> None:
    """Worker a is not held back by a shard that it already has, a complete one, or one whose primary is down."""
    assert has_caught_up("a", [Shard(primary=in_sync[0], in_sync=list(in_sync))], set("abcd"), 3) is expected


def test_wait_names_everything_that_reduces_redundancy() -> None:
    """Stateless workers, departed workers and failed dependencies do not count."""
    masters = [Master(id="m1", role="leader", leader_id="m1"), Master(id="m2", role="learner", leader_id="m1")]
    nodes = [
        NodeView(node=Node(id="w1"), connected=True, metrics=NodeMetrics(health="degraded")),
        NodeView(node=Node(id="w2")),
        NodeView(node=Node(id="w3"), connected=True),
        NodeView(node=Node(id="w4", is_stateless=True)),
        NodeView(node=Node(id="w5", state="left")),
    ]
    assert list(find_pending(GetStatusResponse(masters=masters, shards_short_of_replicas=1), nodes)) == [
        "master m2 is not voting",
        "worker w2 is down",
        "worker w3 is starting",
        "some shards are not fully replicated",
    ]
