"""The conditions that pace a rolling restart."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.records import GetStatusResponse, Master, Node, NodeMetrics, NodeView, Shard
from coordinator.cli.wait import find_pending
from coordinator.common.model.errors import NoLeader
from coordinator.common.runtime.health import HEALTHY, Verdict
from worker_agent.daemon.readiness import CHECK_INTERVAL_S_MIN, Readiness, has_caught_up


@pytest.mark.parametrize(("in_sync", "expected"), [("bc", False), ("ba", True), ("bcd", True), ("x", True)])
def test_a_worker_waits_only_for_shards_that_it_can_repair(in_sync: str, expected: bool) -> None:
    """Worker a is not held back by a shard that it already has, a complete one, or one whose primary is down."""
    assert has_caught_up("a", [Shard(primary=in_sync[0], in_sync=list(in_sync))], set("abcd"), 3) is expected


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("is_stateless", [False, True])
async def test_a_worker_is_ready_once_it_has_caught_up(is_stateless: bool) -> None:
    """From then on, only its own health counts."""
    cluster = AsyncMock()
    cluster.status.return_value = Mock(settings=Mock(replicas=2))
    cluster.shards.list.return_value = Mock(shards=[Shard(primary="b", in_sync=["b"])])
    status = Mock(worker_id="a", is_connected=True, verdict=HEALTHY)
    readiness = Readiness(cluster, lambda: status)
    checking = asyncio.create_task(readiness.run())

    def list_as_connected(*nodes: Node) -> None:
        views = [NodeView(node=node, connected=True) for node in nodes]
        cluster.nodes.list = AsyncMock(return_value=Mock(nodes=views))

    async def probe() -> int:
        readiness.respond()  # This starts the check whose result the next probe gets.
        await asyncio.sleep(3 * CHECK_INTERVAL_S_MIN)
        code, _ = readiness.respond()
        return code

    cluster.nodes.list.side_effect = NoLeader("an election is under way")
    assert await probe() == 503
    list_as_connected()
    assert await probe() == 503
    list_as_connected(Node(id="a", state="joining", is_stateless=is_stateless))
    assert await probe() == 503
    list_as_connected(Node(id="a", is_stateless=is_stateless), Node(id="b"))
    assert await probe() == (200 if is_stateless else 503)
    cluster.shards.list.return_value = Mock(shards=[Shard(primary="b", in_sync=["a", "b"])])
    assert await probe() == 200
    await checking

    list_as_connected()
    assert await probe() == 200
    status.verdict = Verdict("unhealthy", ("the disk is full",))
    assert readiness.respond() == (503, {"status": "unhealthy", "reasons": ("the disk is full",)})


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
