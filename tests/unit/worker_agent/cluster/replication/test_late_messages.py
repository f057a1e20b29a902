"""Replicas that get a message twice, or a message or a store's answer after the situation has changed."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import pytest
from msgspec import structs

from coordinator.api.v1.replication_pb2 import ShardMessage
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CorruptData
from tests.sim.replica.store import payload_of
from tests.support.drivers.replica import SHARD, TIMES, Cluster, Node, perform
from tests.unit.worker_agent.cluster.replication.test_rare_faults import (
    join,
    lone_primary,
    returning_replica,
    step_until_queued,
    write,
)
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import PeerMessage, ReplicaRole, SendToPeer
from worker_agent.cluster.replication.messages import fill_chunk
from worker_agent.cluster.replication.progress import Phase, Secondary
from worker_agent.cluster.storage.operations import BeginCopy, ReadChunk, SeeEpoch, StoreFailed


def send(node: Node, *, epoch: int, sender: str = "w1", **content: object) -> list[ShardMessage]:
    """Deliver a primary's message, and return the answers that follow at once."""
    message = ShardMessage(shard_id=SHARD, epoch=epoch, **content)  # type: ignore[arg-type]
    actions = node.feed(PeerMessage(sender, message, is_response=False))
    return [action.message for action in actions if isinstance(action, SendToPeer)]


def append(first: int, *epochs: int, previous_epoch: int) -> dict[str, object]:
    """Return an Append with a record of each of these epochs, which end the primary's log."""
    records = [
        {"sequence": sequence, "epoch": epoch, "payload": payload_of("a", f"v{sequence}", f"r{sequence}.{epoch}")}
        for sequence, epoch in enumerate(epochs, first)
    ]
    return {
        "previous_sequence": first - 1,
        "previous_epoch": previous_epoch,
        "records": records,
        "last_sequence": first - 1 + len(epochs),
    }


def secondary_with_one_record() -> tuple[Cluster, Node]:
    cluster = Cluster("w1", "w2", "w3")
    write(cluster, cluster.form("w1", "w2", "w3"), range(1))
    cluster.pass_time(1.0)
    return cluster, cluster.nodes["w2"]


def progress_of_w2(primary: Node) -> Secondary:
    secondary = primary.replica.secondary("w2", primary.replica.epoch)
    assert secondary is not None
    return secondary


# Secondaries


def test_an_applied_record_is_not_stored_again() -> None:
    _, secondary = secondary_with_one_record()
    send(secondary, epoch=1, append=append(1, 1, 1, previous_epoch=0))
    secondary.work()
    assert (secondary.store.position().applied, secondary.store.position().last) == (1, 2)


def test_a_conflicting_record_replaces_one_that_still_waits_for_the_disk() -> None:
    _, secondary = secondary_with_one_record()
    send(secondary, epoch=2, append=append(2, 1, previous_epoch=1))
    send(secondary, epoch=2, append=append(3, 1, previous_epoch=1))
    send(secondary, epoch=2, append=append(3, 2, previous_epoch=1))
    secondary.work()
    assert (secondary.store.position().last, secondary.store.position().last_epoch) == (3, 2)


def test_a_full_disk_grants_no_lease_in_an_epoch_that_it_has_not_stored() -> None:
    """After a restart, it would know nothing of that promise."""
    _, secondary = secondary_with_one_record()
    secondary.store.is_full = True
    send(secondary, epoch=2, sender="w3", append=append(2, previous_epoch=1))
    secondary.work()
    assert send(secondary, epoch=2, sender="w3", append=append(2, 2, previous_epoch=1)) == []


def test_a_handoff_to_another_replica_does_not_end_the_promise() -> None:
    """The successor inherits the lease, so this replica must still wait for it before it serves."""
    cluster, secondary = secondary_with_one_record()
    send(secondary, epoch=1, handoff={"successor": "w3", "last_sequence": 1})
    cluster.assign(cluster.view(3, "w2"), "w2")
    secondary.work()
    assert not secondary.replica.may_read(cluster.now)


def test_a_copy_does_not_undo_what_its_receiver_has_applied() -> None:
    cluster, secondary = secondary_with_one_record()
    cluster.assign(cluster.view(2, "w1", joining=("w2",)), "w2")
    message = ShardMessage()
    fill_chunk(message.copy_chunk, cluster.nodes["w1"].store.read_chunk(b"", bytes_max=1_000), start=0, start_epoch=0)
    send(secondary, epoch=2, copy_chunk=message.copy_chunk)
    assert not any(isinstance(operation, BeginCopy) for operation in secondary.queue)


def test_a_chunk_is_not_acknowledged_in_an_epoch_that_is_not_stored() -> None:
    cluster, primary = lone_primary()
    joiner = cluster.add("w2", deepcopy(primary.store))
    cluster.assign(cluster.view(2, "w1", joining=("w2",)), "w2")
    message = ShardMessage()
    fill_chunk(message.copy_chunk, primary.store.read_chunk(b"", bytes_max=1_000), start=5, start_epoch=1)
    send(joiner, epoch=2, copy_chunk=message.copy_chunk)
    cluster.mail.clear()
    assert send(joiner, epoch=3, probe={}) == []
    while not isinstance(joiner.queue[0], SeeEpoch) or joiner.queue[0].epoch < 3:
        joiner.work(1)
    assert not cluster.mail


def test_a_replica_that_has_seen_a_later_epoch_does_not_become_primary_in_an_earlier_one() -> None:
    cluster, node = secondary_with_one_record()
    node.store.see_epoch(5)
    node.restart(replace(cluster.view(2, "w2"), role=ReplicaRole.PRIMARY))
    cluster.pass_time(3 * TIMES.replica_lease_s)
    assert not node.replica.is_serving


# Primaries


@pytest.mark.parametrize("change", ["is deposed", "loses the replica", "loses the stream"])
@pytest.mark.parametrize("reads", ["records", "rows"])
def test_a_failed_read_that_is_no_longer_needed_is_harmless(change: str, reads: str) -> None:
    if reads == "records":
        cluster, primary, _ = returning_replica()
    else:
        cluster, primary = lone_primary()
        join(cluster)
        step_until_queued(cluster, primary, ReadChunk)
    if change == "is deposed":
        cluster.assign(cluster.view(9, "w3", "w1"), "w1")
    elif change == "loses the replica":
        cluster.assign(cluster.view(9, "w1"), "w1")
    else:
        cluster.cut("w1", "w2")
    failed = primary.queue.popleft()
    if reads == "records":
        primary.queue.clear()
    primary.feed(StoreFailed(failed, CorruptData("a bad row"), primary.store.position()))
    cluster.pass_time(0.5)
    assert (primary.replica.problem, primary.report.lagging) == ("", ())


def test_records_for_a_stream_that_has_broken_are_not_sent() -> None:
    cluster, primary, joiner = returning_replica()
    cluster.cut("w1", "w2")
    primary.work()
    assert progress_of_w2(primary).phase is Phase.DISCONNECTED
    cluster.repair("w1", "w2")
    cluster.pass_time(1.0)
    assert joiner.store.digest() == primary.store.digest()


def test_a_chunk_that_was_read_before_its_copy_began_is_not_sent() -> None:
    """The writes between the two would be in neither the chunk nor the stream."""
    cluster, primary = lone_primary()
    join(cluster)
    step_until_queued(cluster, primary, ReadChunk)
    done = perform(primary.store, primary.queue.popleft())
    assert done.chunk is not None
    primary.feed(structs.replace(done, chunk=replace(done.chunk, read_at=1)))
    assert not any(action.message.HasField("copy_chunk") for _, action in cluster.mail)


def test_a_joining_replica_that_fails_before_it_is_reported_delays_no_write() -> None:
    cluster, primary = lone_primary()
    joiner = join(cluster)
    tokens = iter(range(100, 1_000))
    while not progress_of_w2(primary).is_counted:
        primary.submit(next(tokens))
        primary.work()
        cluster.deliver()
        joiner.work(1)
    assert not primary.report.caught_up
    cluster.cut("w1", "w2")
    primary.submit(1_000)
    cluster.settle()
    assert primary.settled[1_000].error is None


def test_a_restarted_primary_does_not_take_a_longer_log_for_its_own() -> None:
    """Its disk may have been rolled back, so the returning replica's last records may have been acknowledged."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    write(cluster, primary, range(1))
    old_store = deepcopy(primary.store)
    write(cluster, primary, range(1, 3))
    primary.store = old_store
    view = cluster.view(2, "w1", joining=("w2",))
    primary.restart(view)
    cluster.assign(view, "w2")
    cluster.settle()
    assert not primary.replica.is_serving
    assert progress_of_w2(primary).diverged_sequence == 3


def test_a_lease_that_has_ended_is_not_handed_on() -> None:
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2", "w3")
    cluster.cut("w1", "w3")
    cluster.pass_time(TIMES.replica_lease_s + 0.1)
    cluster.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"), "w1", "w2")
    cluster.pass_time(2 * TIMES.handoff_wait_s)
    assert not primary.replica.is_serving
    assert not cluster.nodes["w2"].replica.may_read(cluster.now)


def test_a_stalled_copy_with_different_rows_says_so() -> None:
    cluster, primary = lone_primary()
    join(cluster)
    step_until_queued(cluster, primary, ReadChunk)
    joiner = progress_of_w2(primary)
    joiner.is_different = True
    assert "has different rows" in joiner.stall_reason(Monotonic(cluster.now + 2), stall_s=1)


def test_a_shared_message_of_a_later_release_is_ignored() -> None:
    sent: list[object] = []
    idle = IdleShards(TIMES, find=lambda _: None, advance=sent.append, send=lambda *message: sent.append(message))
    idle.on_message(Monotonic(1.0), "w2", ShardMessage(), is_response=False)
    assert not sent
