"""A clean stop of a worker: who takes its shards over waits for no lease, whatever else happens meanwhile."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from coordinator.api.v1 import replication_pb2
from tests.support.drivers.replica import PROMISE_S, SHARD, Cluster, Node
from tests.support.waiting import WAIT_S
from worker_agent.cluster.replication.interface import Assigned, SendToPeer, ShardView
from worker_agent.cluster.shards.context import ShardContext
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.shards.shutdown import ShutdownHandoff


class Held:
    """What a hand-over sees of a shard, over a real replica machine."""

    shard_id = SHARD
    is_primary = True

    def __init__(self, node: Node, view: ShardView) -> None:
        self.node, self.view = node, view

    @property
    def state(self) -> str:
        return self.node.replica.state

    def feed(self, event: Assigned) -> None:
        self.node.feed(event)

    def assign(self, view: ShardView) -> None:
        """As an assignment does."""
        self.view = view
        self.node.feed(Assigned(view))

    def handoff_message(self) -> replication_pb2.Handoff:
        return self.node.replica.handoff_message()


class Context:
    """What a hand-over sees of its worker."""

    node_id = "w1"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._turn = asyncio.Event()

    async def changed(self) -> None:
        await self._turn.wait()

    def send(self, peer: str, message: replication_pb2.ShardMessage, is_response: bool) -> None:
        self._cluster.post("w1", SendToPeer(peer, message, is_response))

    async def on_assignment(self) -> None:
        """Lets a little time pass, for machines and tasks."""
        for _ in range(10):
            self._cluster.pass_time(0.02)
            self._turn.set()
            self._turn = asyncio.Event()
            for _ in range(3):
                await asyncio.sleep(0)


async def test_handoff_is_repeated_after_a_new_assignment() -> None:
    """Another worker stops beside this one, so a new epoch begins while this one stops: nobody waits for its leases."""
    cluster = Cluster("w1", "w2", "w3")
    node = cluster.form("w1", "w2", "w3")
    context, held = Context(cluster), Held(node, cluster.view(1, "w1", "w2", "w3"))
    shards = [cast("LocalShard", held)]
    hand_off = ShutdownHandoff(cast("ShardContext", context))
    hand_off.on_assignment(shards)
    assert node.replica.is_serving, "an assignment alone ends nothing"
    stopping = asyncio.create_task(hand_off.run(shards, 60.0))
    await asyncio.sleep(0)
    for peer in ("w1", "w2"):
        cluster.cut(peer, "w3")
    view = cluster.view(2, "w1", "w2")
    cluster.assign(view, "w2")
    held.assign(view)
    hand_off.on_assignment(shards)
    await context.on_assignment()
    assert stopping.done()
    cluster.cut("w1", "w2")
    cluster.cut("w2", "w1")
    begun, successor = cluster.now, cluster.nodes["w2"]
    cluster.assign(cluster.view(3, "w2"), "w2")
    while not successor.replica.is_serving:
        cluster.pass_time(0.01)
    assert cluster.now - begun < PROMISE_S / 10


async def test_shutdown_handoff_has_a_deadline() -> None:
    """A replica that does not answer keeps the hand-over open; it ends at its time, and leaves nothing behind."""
    cluster = Cluster("w1", "w2")
    node = cluster.form("w1", "w2")
    cluster.cut("w1", "w2")
    node.submit(1)
    held: Any = Held(node, cluster.view(1, "w1", "w2"))
    async with asyncio.timeout(WAIT_S):
        await ShutdownHandoff(cast("ShardContext", Context(cluster))).run([held], 0.01)
    assert node.replica.state == "handing_off"
    assert len(asyncio.all_tasks()) == 1
