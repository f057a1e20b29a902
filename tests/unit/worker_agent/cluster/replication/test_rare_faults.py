"""Replicas with unreadable data, corrupt or unknown messages, and requests at a bad moment."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CorruptData, NotPrimary, Overloaded
from tests.sim.replica.store import SimStore
from tests.support.drivers.replica import SHARD, TIMES, Cluster, Node
from worker_agent.cluster.replication import primary as primary_module
from worker_agent.cluster.replication import progress
from worker_agent.cluster.replication.interface import Assigned, Barrier, PeerMessage, Progress, ReplicaRole
from worker_agent.cluster.storage.operations import ReadChunk, ReadLog, StoreFailed, TryWrite


def write(cluster: Cluster, primary: Node, tokens: range) -> None:
    for token in tokens:
        primary.submit(token, f"k{token:03}")
        cluster.settle()


def lone_primary() -> tuple[Cluster, Node]:
    cluster = Cluster("w1")
    primary = cluster.form("w1")
    write(cluster, primary, range(5))
    return cluster, primary


def join(cluster: Cluster) -> Node:
    joiner = cluster.add("w2", SimStore(is_complete=False))
    cluster.assign(cluster.view(2, "w1", joining=("w2",)))
    return joiner


def step_until_queued(cluster: Cluster, node: Node, kind: type) -> None:
    """Run the cluster one step at a time, until a node's next store operation is of this kind."""
    for _ in range(1_000):
        if node.queue and isinstance(node.queue[0], kind):
            return
        if not node.work(1) and not cluster.deliver(1):
            for other in cluster.nodes.values():
                other.work()
    raise AssertionError(f"{node.name} issues no {kind.__name__}")


def returning_replica() -> tuple[Cluster, Node, Node]:
    """Return a cluster whose restarted primary is about to read, from its disk, the records that w2 has missed."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    write(cluster, primary, range(3))
    cluster.assign(cluster.view(2, "w1"), "w1")
    write(cluster, primary, range(3, 8))
    primary.restart(cluster.view(3, "w1"))
    cluster.pass_time(3 * TIMES.replica_lease_s)
    cluster.assign(cluster.view(4, "w1", joining=("w2",)))
    step_until_queued(cluster, primary, ReadLog)
    return cluster, primary, cluster.nodes["w2"]


# Unreadable data


@pytest.mark.parametrize("error", [CorruptData("a bad record"), KeyError("compacted")], ids=repr)
def test_a_record_that_cannot_be_read_for_another_replica_stops_nothing(error: Exception) -> None:
    """A corrupt log is replaced by a copy of the rows. The operations behind the failed read are issued again."""
    cluster, primary, joiner = returning_replica()
    primary.submit(100)
    failed = primary.queue.popleft()
    primary.queue.clear()
    primary.feed(StoreFailed(failed, error, primary.store.position()))
    cluster.pass_time(1.0)
    assert primary.settled[100].error is None
    assert primary.report.caught_up == ("w2",)
    assert joiner.store.digest() == primary.store.digest()
    assert (primary.replica.copies()[0].rows > 0) is isinstance(error, CorruptData)


def test_records_for_a_replica_that_has_left_are_dropped() -> None:
    cluster, _, joiner = returning_replica()
    cluster.assign(cluster.view(5, "w1"), "w1")
    cluster.pass_time(1.0)
    assert joiner.store.position().last == 3


def test_many_missed_records_take_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "MESSAGE_RECORDS_MAX", 2)
    cluster, primary, joiner = returning_replica()
    primary.work(1)
    assert max(len(action.message.append.records) for _, action in cluster.mail) == 2
    cluster.pass_time(1.0)
    assert joiner.store.digest() == primary.store.digest()


def test_rows_that_cannot_be_read_fail_the_copy_but_not_the_primary() -> None:
    cluster, primary = lone_primary()
    join(cluster)
    step_until_queued(cluster, primary, ReadChunk)
    primary.feed(StoreFailed(primary.queue.popleft(), CorruptData("a bad row"), primary.store.position()))
    cluster.pass_time(1.0)
    assert "w1 cannot read its rows" in primary.report.reason
    write(cluster, primary, range(100, 101))
    assert primary.settled[100].error is None


def test_a_copy_goes_on_after_the_primarys_disk_was_full() -> None:
    """The failure drops the queued read of a chunk too."""
    cluster, primary = lone_primary()
    joiner = join(cluster)
    step_until_queued(cluster, primary, ReadChunk)
    primary.store.is_full = True
    primary.submit(100)
    primary.queue.rotate(-1)
    primary.work()
    primary.store.is_full = False
    cluster.pass_time(5.0)
    assert primary.report.caught_up == ("w2",)
    assert joiner.store.digest() == primary.store.digest()


def test_a_replica_without_a_store_is_lost_and_keeps_its_first_reason() -> None:
    cluster = Cluster("w1")
    node = cluster.nodes["w1"]
    node.feed(Assigned(cluster.view(1, "w1"), None))
    node.feed(StoreFailed(TryWrite(), OSError("later"), None))
    assert (node.report.progress, node.report.reason) == (Progress.LOST, "there is no usable store")


def test_an_unfinished_copy_does_not_count_as_in_sync() -> None:
    cluster = Cluster()
    node = cluster.add("w1", SimStore(is_complete=False))
    cluster.assign(cluster.view(1, "w1"))
    assert (node.report.progress, node.replica.is_serving) == (Progress.LOST, False)


def test_a_replica_in_sync_that_is_behind_the_log_is_reported_and_not_wiped() -> None:
    """Its disk was rolled back. Only the masters may make it a joining replica, which then gets a copy."""
    cluster = Cluster()
    primary = cluster.add("w1", SimStore(log_records_kept=2))
    secondary = cluster.add("w2")
    cluster.form("w1", "w2")
    write(cluster, primary, range(1))
    old_content = secondary.store.now.copy()
    write(cluster, primary, range(1, 20))
    secondary.store.now = old_content
    secondary.restart(replace(cluster.view(1, "w1", "w2"), role=ReplicaRole.IN_SYNC))
    cluster.pass_time(1.0)
    assert primary.report.lagging == ("w2",)
    assert "can no longer catch up" in primary.report.reason
    assert secondary.store.position().last == 1


# Messages


def test_a_corrupt_chunk_is_not_stored() -> None:
    cluster, primary = lone_primary()
    joiner = join(cluster)
    step_until_queued(cluster, primary, ReadChunk)
    primary.work(1)
    (chunk,) = (action.message.copy_chunk for _, action in cluster.mail if action.message.HasField("copy_chunk"))
    chunk.checksum ^= 1
    cluster.deliver()
    assert not joiner.queue
    cluster.pass_time(TIMES.stall_s / 2)
    assert joiner.store.digest() == primary.store.digest()


def test_a_message_of_a_later_release_is_ignored() -> None:
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    unknown = replication_pb2.ShardMessage(shard_id=SHARD, epoch=1)
    primary.feed(PeerMessage("w2", unknown, is_response=True))
    cluster.nodes["w2"].feed(PeerMessage("w1", unknown, is_response=False))
    write(cluster, primary, range(1))
    assert primary.settled[0].sequence == 1


@pytest.mark.parametrize("answer", ["position", "refuse"])
def test_an_answer_from_a_broken_stream_does_not_reconnect_it(answer: str) -> None:
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.cut("w1", "w2")
    late = replication_pb2.ShardMessage(shard_id=SHARD, epoch=1)
    getattr(late, answer).SetInParent()
    primary.feed(PeerMessage("w2", late, is_response=True))
    secondary = primary.replica.secondary("w2", epoch=1)
    assert secondary is not None
    assert secondary.phase is progress.Phase.DISCONNECTED


# Reads


def test_a_read_waits_for_every_replica_even_under_valid_leases() -> None:
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2", "w3")
    write(cluster, primary, range(2))
    cluster.cut("w1", "w3")
    primary.feed(Barrier(9))
    cluster.pass_time(0.1)
    assert primary.replica.may_read(cluster.now)
    assert 9 not in primary.settled
    cluster.repair("w1", "w3")
    cluster.pass_time(0.5)
    assert primary.settled[9].sequence == 2


def test_reads_that_wait_together_share_one_message() -> None:
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.now = Monotonic(cluster.now + 0.001)
    for token in range(1, 10):
        primary.replica.take(cluster.now, Barrier(token))
    primary.feed(Barrier(10))
    assert [message.WhichOneof("message") for _, _, message in cluster.deliver()] == ["append", "acknowledge"]
    assert [primary.settled[token].error for token in range(1, 11)] == [None] * 10


def test_an_only_copy_reads_under_its_session_lease() -> None:
    cluster = Cluster("w1")
    primary = cluster.form("w1")
    primary.feed(Barrier(1))
    primary.has_session = False
    primary.feed(Barrier(2))
    assert primary.settled.keys() == {1}


def test_a_primary_confirms_no_read_before_it_serves() -> None:
    cluster = Cluster("w1", "w2")
    cluster.form("w1", "w2")
    cluster.assign(cluster.view(2, "w2"), "w2")
    successor = cluster.nodes["w2"]
    successor.feed(Barrier(9))
    error = successor.settled[9].error
    assert isinstance(error, NotPrimary)
    assert error.primary_id == "w2"


def test_waiting_reads_are_bounded_and_fail_when_the_primary_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary_module, "BARRIERS_MAX", 1)
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.cut("w1", "w2")
    cluster.pass_time(TIMES.replica_lease_s + 0.1)
    primary.feed(Barrier(1))
    primary.feed(Barrier(2))
    assert isinstance(primary.settled[2].error, Overloaded)
    cluster.assign(cluster.view(1, "w1", "w2", is_sealed=True), "w1")
    assert isinstance(primary.settled[1].error, NotPrimary)


# Joining


def test_a_joining_replica_that_never_opens_its_store_is_reported() -> None:
    cluster, primary = lone_primary()
    cluster.add("w2")
    cluster.assign(cluster.view(2, "w1", joining=("w2",)), "w1")
    opening = replication_pb2.ShardMessage(shard_id=SHARD, epoch=2, refuse=replication_pb2.Refuse(is_opening=True))
    for _ in range(round(TIMES.stall_s) + 2):
        cluster.pass_time(1.0)
        primary.feed(PeerMessage("w2", opening, is_response=True))
    assert "has not opened its store" in primary.report.reason
