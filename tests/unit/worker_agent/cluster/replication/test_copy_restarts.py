"""Copies of small, idle shards that start more than once, because of repeated probes or a restarted receiver."""

from __future__ import annotations

import random

import pytest

from coordinator.common.model import Monotonic
from coordinator.common.model.shard import Fork
from tests.sim.replica.store import LOG_RECORDS_KEPT, SimStore
from tests.support.drivers.replica import PROMISE_S, SHARD, TIMES, Cluster, Node
from worker_agent.cluster.replication.interface import PeerMessage
from worker_agent.cluster.replication.streams import CHUNK_TIMEOUT_FACTOR
from worker_agent.cluster.storage.operations import BeginCopy, StoreFailed


def start_copy(rows: int) -> tuple[Cluster, Node, Node]:
    """Return a cluster, its primary, and an empty replica that has just been assigned."""
    cluster = Cluster("w1")
    primary = cluster.form("w1")
    for token in range(rows):
        primary.submit(token, f"k{token}")
        cluster.settle()
    receiver = cluster.add("w2", SimStore(is_complete=False))
    cluster.assign(cluster.view(2, "w1", joining=("w2",)))
    return cluster, primary, receiver


def deliver_one(cluster: Cluster, node: Node) -> None:
    """Deliver the oldest message addressed to `node`, if any."""
    for index, (sender, action) in enumerate(cluster.mail):
        if action.node_id == node.name:
            del cluster.mail[index]
            node.feed(PeerMessage(sender, action.message, action.is_response))
            return


@pytest.mark.parametrize("rows", [0, 1, 12])
def test_a_replica_reported_as_caught_up_is_never_wiped(rows: int) -> None:
    """Acks for the first attempt must not count for the second, whose first chunk is still on its way."""
    for seed in range(150):
        rng = random.Random(seed)
        cluster, primary, receiver = start_copy(rows)
        for _ in range(120):
            node, step = rng.choice((primary, receiver)), rng.choice(("time", "disk", "disk", "network", "network"))
            for _ in range(rng.randint(1, 4)):
                if step == "disk":
                    node.work(1)
                elif step == "network":
                    deliver_one(cluster, node)
                else:
                    cluster.now = Monotonic(cluster.now + TIMES.probe_s / 3)
                    primary.advance()
                if primary.report.caught_up:
                    assert receiver.store.position().is_complete, seed
                    assert not any(isinstance(operation, BeginCopy) for operation in receiver.queue), seed
        cluster.pass_time(CHUNK_TIMEOUT_FACTOR * TIMES.lag_timeout_s + 1.0)  # Surplus chunks are not acknowledged.
        assert primary.report.caught_up == ("w2",), seed


@pytest.mark.parametrize("rows", [0, 1, 12])
def test_a_copy_finishes_after_its_receiver_restarts(rows: int) -> None:
    """This includes a shard that was never written, whose copy starts at sequence 0."""
    cluster, primary, receiver = start_copy(rows)
    while not receiver.store.position().copy_cursor:
        primary.work()
        cluster.deliver()
        receiver.work(1)
    assert receiver.replica.view is not None
    receiver.restart(receiver.replica.view)
    cluster.pass_time(1.0)
    assert primary.report.caught_up == ("w2",)


def start_copy_over_old_rows() -> tuple[Cluster, Node, Node]:
    """Like `start_copy`, but the replica has an earlier copy that the log cannot bring up to date."""
    cluster, primary, receiver = start_copy(rows=12)
    cluster.pass_time(1.0)
    cluster.assign(cluster.view(3, "w1"))
    cluster.cut("w1", "w2")
    for token in range(12, 3 * LOG_RECORDS_KEPT):
        primary.submit(token, f"k{token}")
        cluster.pass_time(0.1)
    cluster.assign(cluster.view(4, "w1", joining=("w2",)))
    cluster.repair("w1", "w2")
    return cluster, primary, receiver


def hang_at_first_chunk(cluster: Cluster, primary: Node, receiver: Node) -> None:
    for _ in range(100):
        if any(isinstance(operation, BeginCopy) for operation in receiver.queue):
            receiver.is_stuck = True
            return
        receiver.work(1)
        cluster.now = Monotonic(cluster.now + TIMES.probe_s)
        primary.advance()
        primary.work()
        cluster.deliver()
    raise AssertionError("no copy has begun")


def test_a_receiver_may_take_long_to_set_its_old_copy_aside() -> None:
    """That takes time in proportion to the shard's size."""
    cluster, primary, receiver = start_copy_over_old_rows()
    hang_at_first_chunk(cluster, primary, receiver)
    cluster.pass_time(3 * TIMES.stall_s)
    assert not primary.report.lagging
    receiver.is_stuck = False
    cluster.pass_time(1.0)
    assert primary.report.caught_up == ("w2",)


def start_copy_over_rolled_back_write() -> tuple[Cluster, Node, Node]:
    """Like `start_copy`, but the replica is the former primary. It has applied a write that a recovery rolled back."""
    cluster = Cluster("w1", "w2")
    receiver, primary = cluster.form("w1", "w2"), cluster.nodes["w2"]
    receiver.submit(1, "kept")
    cluster.pass_time(1.0)
    cluster.cut("w1", "w2")
    cluster.assign(cluster.view(2, "w1"))
    receiver.submit(2, "rolled back")
    cluster.pass_time(1.0)
    assert receiver.store.position().applied == 2

    fork = Fork(SHARD, epoch=3, last_sequence=1, last_epoch=1)
    cluster.assign(cluster.view(3, "w2", forks=(fork,)))
    cluster.pass_time(PROMISE_S + 0.1)
    cluster.assign(cluster.view(4, "w2", joining=("w1",), forks=(fork,)))
    return cluster, primary, receiver


@pytest.mark.parametrize("is_disk_failing", [False, True])
def test_a_copy_replaces_a_write_that_was_rolled_back(is_disk_failing: bool) -> None:
    """New records arrive while the old store is still in place, and they reuse the sequence of that write."""
    cluster, primary, receiver = start_copy_over_rolled_back_write()
    hang_at_first_chunk(cluster, primary, receiver)
    primary.submit(3, "new")
    cluster.pass_time(1.0)
    assert not primary.report.caught_up

    if is_disk_failing:
        begin_copy = receiver.queue[0]
        receiver.queue.clear()
        receiver.feed(StoreFailed(begin_copy, OSError("I/O error"), receiver.store.position()))
    receiver.is_stuck = False
    for token in range(4, 10):
        cluster.pass_time(0.5)
        primary.submit(token, f"k{token}")
    cluster.pass_time(CHUNK_TIMEOUT_FACTOR * TIMES.lag_timeout_s + 1.0)
    assert primary.report.caught_up == ("w1",)
    assert receiver.store.digest() == primary.store.digest()


def test_an_empty_receiver_whose_disk_hangs_is_given_up() -> None:
    cluster, primary, receiver = start_copy(rows=12)
    hang_at_first_chunk(cluster, primary, receiver)
    cluster.pass_time(TIMES.stall_s + 1.0)
    assert primary.report.lagging == ("w2",)


def test_a_copy_goes_on_while_each_chunk_takes_longer_than_the_primary_waits() -> None:
    """The primary probes again meanwhile, but the chunks that arrive still count as progress."""
    cluster, primary, receiver = start_copy(rows=40)
    chunk_s = 0.75 * TIMES.stall_s
    assert chunk_s > CHUNK_TIMEOUT_FACTOR * TIMES.lag_timeout_s
    arrives_s = cluster.now + chunk_s
    end_s = cluster.now + 100 * chunk_s
    while not primary.report.caught_up:
        assert cluster.now < end_s
        assert not primary.report.lagging
        cluster.now = Monotonic(cluster.now + 0.25)
        primary.advance()
        primary.work()
        for _, action in list(cluster.mail):
            if action.message.HasField("copy_chunk"):
                if cluster.now < arrives_s:
                    break  # It holds up the messages behind it.
                arrives_s = cluster.now + chunk_s
            deliver_one(cluster, receiver)
        receiver.work()
        for _ in list(cluster.mail):
            deliver_one(cluster, primary)
