"""A master's endless streams deliver each change, send heartbeats, and end with an error when they cannot."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model import LogRecord, Shard, WallMs
from coordinator.common.model.errors import NoLeader, Refused
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State, Transition
from coordinator.server.rpc import stream_waiter
from coordinator.server.rpc.shard_feed import ShardFeed
from coordinator.server.rpc.shard_listing import ShardListing
from coordinator.server.rpc.stream_waiter import StreamWaiter
from coordinator.server.telemetry.event_log import EventBatch, EventLog


def state_at(index, *, epoch=1, events=1):
    records = {number: LogRecord(number, number, WallMs(number), "node", "w1", "") for number in range(1, events + 1)}
    shards = Map({1: Shard(id=1, lo=0, hi=1 << 64, epoch=epoch)})
    return State(index=index, cluster_id="c1", shards=shards, events=Map(records), next_event_sequence=events + 1)


class Master:
    """Both feeds on a Raft node whose state the test sets."""

    def __init__(self):
        self.state = state_at(10)
        self.leader_id = "m2"
        self.stopping = asyncio.Event()
        self.listeners = []
        self.waiter = StreamWaiter("m1", self, self.stopping)
        self.shards = ShardFeed(self, ShardListing(LoopBudget()), self.waiter)
        self.events = EventLog(self, StreamWaiter("m1", self, self.stopping))

    def on_transition(self, listener):
        self.listeners.append(listener)

    def install_snapshot(self, state):
        self.state = state
        for listener in self.listeners:
            listener(Transition(state, command_pb2.CommandResult()))


@pytest.fixture(autouse=True)
def no_heartbeats(monkeypatch):
    monkeypatch.setattr(stream_waiter, "HEARTBEAT_S", 3_600)


async def parked(stream):
    """Start to read the next message, and let the stream run until it waits."""
    reading = asyncio.ensure_future(anext(stream))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not reading.done()
    return reading


async def test_a_snapshot_wakes_both_streams():
    """An installed snapshot lists neither changes nor records, and is delivered all the same."""
    master = Master()
    maps = master.shards.watch()
    batches = master.events.read(2, 0, True, "")
    assert (await anext(maps)).generation == 10
    assert await anext(batches) == EventBatch([], "c1", 2)
    next_map = await parked(maps)
    next_batch = await parked(batches)
    master.install_snapshot(state_at(20, epoch=2, events=3))
    assert (await next_map).shards[0].epoch == 2
    assert [record.sequence for record in (await next_batch).records] == [2, 3]


async def test_watchers_share_the_latest_map():
    """Slow watchers skip to the latest map, which is built once."""
    master = Master()
    first = master.shards.watch()
    second = master.shards.watch()
    assert await anext(first) is await anext(second)
    for epoch in (2, 3):
        master.install_snapshot(state_at(10 + epoch, epoch=epoch))
    latest = await anext(first)
    assert (latest.generation, latest.shards[0].epoch) == (13, 3)
    assert await anext(second) is latest


async def test_an_unchanged_map_is_not_sent_again(monkeypatch):
    """Without news, both streams send heartbeats that carry their position."""
    monkeypatch.setattr(stream_waiter, "HEARTBEAT_S", 0.01)
    master = Master()
    maps = master.shards.watch()
    batches = master.events.read(0, 0, True, "move")
    await anext(maps)
    await anext(batches)
    master.install_snapshot(state_at(20, events=4))
    heartbeat = await anext(maps)
    assert (heartbeat.cluster_id, heartbeat.generation, list(heartbeat.shards)) == ("c1", 10, [])
    assert await anext(batches) == EventBatch([], "c1", 5)
    assert (await anext(master.shards.watch())).generation == 20


@pytest.mark.parametrize("cause", ["has no leader", "is stopping"])
async def test_a_master_that_cannot_deliver_ends_its_streams(cause):
    """Neither a waiting stream nor a busy one outlives the leader, or ends as if it were complete."""
    master = Master()
    maps = master.shards.watch()
    batches = master.events.read(0, 0, True, "")
    await anext(maps)
    await anext(batches)
    waiting = await parked(maps)
    if cause == "is stopping":
        master.stopping.set()
    else:
        master.leader_id = None
    master.waiter.wake()
    for reading in (waiting, anext(batches)):
        with pytest.raises(NoLeader, match=f"master m1 {cause}"):
            await reading


async def test_events_do_not_resume_in_a_restored_cluster():
    """Another cluster id or a cursor beyond the end is refused, but a new reader may start in the future."""
    master = Master()
    master.state = replace(master.state, cluster_id="c2")
    with pytest.raises(Refused, match="restored or replaced: its id changed from c1 to c2"):
        await anext(master.events.read(2, 0, True, "", continues=True, cluster_id="c1"))
    with pytest.raises(Refused, match="its log ends at event 1, but this reader saw 2"):
        await anext(master.events.read(3, 0, True, "", continues=True))
    assert await anext(master.events.read(3, 0, True, "", cluster_id="c2")) == EventBatch([], "c2", 0)
