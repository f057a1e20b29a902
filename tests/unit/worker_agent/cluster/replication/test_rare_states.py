"""Replicas that lack a lease, enough peers, a writable disk or the epochs of their log when an event arrives."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1.replication_pb2 import Append, LeasesRenewed, Refuse, ShardMessage
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import NotPrimary
from coordinator.common.model.shard import Fork
from tests.support.drivers.replica import SHARD, TIMES, Cluster, Node
from tests.unit.worker_agent.cluster.replication.test_late_messages import (
    append,
    progress_of_w2,
    secondary_with_one_record,
    send,
)
from tests.unit.worker_agent.cluster.replication.test_rare_faults import lone_primary, write
from worker_agent.cluster.replication.idle import IdleShards
from worker_agent.cluster.replication.interface import Barrier, PeerMessage, ReplicaRole
from worker_agent.cluster.replication.messages import fill_chunk, fill_digest
from worker_agent.cluster.replication.progress import Phase
from worker_agent.cluster.storage.interface import Digest, StoreFull
from worker_agent.cluster.storage.operations import ReadLog, SeeEpoch, StoreFailed


def renews_lease(secondary: Node, *, epoch: int = 1, last: int = 1) -> bool:
    return secondary.replica.renew_lease(secondary.now, "w1", epoch, last, secondary.now)


# Primaries


def test_a_primary_reports_where_it_fell_below_the_minimum() -> None:
    """The position stays the same in later epochs, although the log grows."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    write(cluster, primary, range(3))
    for epoch in (2, 3):
        cluster.assign(cluster.view(epoch, "w1", min_in_sync=2), "w1")
        cluster.pass_time(0.2)
        assert primary.report.unacknowledged == Fork(SHARD, epoch, last_sequence=3, last_epoch=1, since_epoch=1)
        write(cluster, primary, range(epoch * 10, epoch * 10 + 1))


def test_a_lone_primary_starts_serving_only_with_its_session_lease() -> None:
    """Without a secondary's lease, only the session proves that the masters have not replaced it."""
    cluster, primary = lone_primary()
    primary.has_session = False
    primary.restart(cluster.view(2, "w1", min_in_sync=2))
    cluster.pass_time(3 * TIMES.replica_lease_s)
    assert (primary.replica.state, primary.report.unacknowledged) == ("recovering", None)
    primary.has_session = True
    cluster.pass_time(1.0)
    assert primary.replica.is_serving
    assert primary.report.unacknowledged is not None


def test_a_fork_is_reported_until_the_masters_have_recorded_it() -> None:
    """A lone primary that restarts cannot know whether its disk was rolled back."""
    cluster, primary = lone_primary()
    primary.restart(cluster.view(2, "w1"))
    cluster.pass_time(3 * TIMES.replica_lease_s)
    fork = primary.report.fork
    assert fork is not None
    cluster.assign(cluster.view(2, "w1", forks=(fork,)))
    assert primary.report.fork is None


def test_a_deposed_primary_fails_the_reads_that_wait_for_a_lease() -> None:
    """The reader can then retry on the new primary at once."""
    cluster, primary = lone_primary()
    primary.has_session = False
    primary.feed(Barrier(100))
    assert 100 not in primary.settled
    cluster.assign(cluster.view(2, "w2", "w1"), "w1")
    assert isinstance(primary.settled[100].error, NotPrimary)


def test_an_assignment_of_an_earlier_epoch_is_ignored() -> None:
    """A late assignment does not depose the primary of a later epoch."""
    cluster, primary = lone_primary()
    cluster.assign(cluster.view(3, "w1"))
    cluster.assign(cluster.view(2, "w2", "w1"), "w1")
    assert primary.replica.is_serving


def test_a_deposed_primary_does_not_resume_when_its_assignment_is_repeated() -> None:
    """It has heard from its successor before the masters' new assignment has arrived."""
    cluster, primary = lone_primary()
    send(primary, epoch=2, sender="w2", probe={})
    cluster.assign(cluster.view(1, "w1"))
    assert (primary.replica.is_primary, primary.replica.primary_id) == (False, "w2")


def test_a_handoff_to_a_worker_without_a_replica_stops_the_primary_unconfirmed() -> None:
    """There is nobody to notify, so the report names no successor that has caught up."""
    cluster, primary = lone_primary()
    cluster.assign(cluster.view(1, "w1", handoff_to="w2"))
    cluster.pass_time(2 * TIMES.handoff_wait_s)
    assert (primary.replica.state, primary.report.caught_up) == ("handed_off", ())


def test_a_primary_with_a_full_disk_hands_off() -> None:
    """It cannot store the next epoch in advance, and stops at the deadline instead."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    primary.store.is_full = True
    write(cluster, primary, range(1))
    cluster.assign(cluster.view(1, "w1", "w2", handoff_to="w2"))
    cluster.pass_time(3 * TIMES.handoff_wait_s)
    assert not primary.replica.is_serving


def test_a_successor_inherits_only_the_leases_that_still_run() -> None:
    """The lease of w3 ends while its stream is still open, so w3 is a holder without a lease."""
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2", "w3")
    cluster.cuts.add(("w1", "w3"))
    cluster.pass_time(TIMES.replica_lease_s + 0.1)
    cluster.assign(cluster.view(1, "w1", "w2", "w3", handoff_to="w2"), "w1", "w2")
    cluster.settle()
    cluster.now = Monotonic(cluster.now + TIMES.handoff_wait_s + 0.01)
    primary.advance()
    (handoff,) = [action.message.handoff for _, action in cluster.mail if action.message.HasField("handoff")]
    assert "w3" in handoff.holders
    assert "w1" in handoff.lease_until_us
    assert "w3" not in handoff.lease_until_us


def test_a_primary_that_was_paused_blames_no_secondary() -> None:
    """The acks may be waiting in its own socket."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    primary.submit(1)
    primary.work()
    cluster.now = Monotonic(cluster.now + 3 * TIMES.lag_timeout_s)
    primary.advance()
    assert primary.report.lagging == ()


def test_a_refusal_from_a_broken_stream_starts_no_probe() -> None:
    """Only a new stream does."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.cut("w1", "w2")
    primary.feed(PeerMessage("w2", ShardMessage(shard_id=SHARD, epoch=1, refuse=Refuse()), is_response=True))
    assert progress_of_w2(primary).phase is Phase.DISCONNECTED


def test_a_recovering_primary_probes_again_after_a_store_failure() -> None:
    """The failure may have shortened its log, so the positions that it knows no longer hold."""
    cluster = Cluster("w1", "w2")
    cluster.form("w1", "w2")
    cluster.assign(cluster.view(2, "w2", "w1"))
    cluster.settle()
    primary = cluster.nodes["w2"]
    secondary = primary.replica.secondary("w1", 2)
    assert secondary is not None
    assert (primary.replica.state, secondary.phase) == ("recovering", Phase.STREAMING)
    primary.feed(StoreFailed(SeeEpoch(3), StoreFull("the disk is full"), primary.store.position()))
    assert any(action.message.HasField("probe") for _, action in cluster.mail)


def test_idle_shards_forget_a_shard_that_has_closed() -> None:
    """Its lease is not renewed, and a late refusal wakes nothing."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    calls: list[object] = []
    idle = IdleShards(TIMES, find=lambda _: None, advance=calls.append, send=lambda *message: calls.append(message))
    assert idle.update(cluster.now, SHARD, primary.replica)
    idle.renew(cluster.now)
    refusal = ShardMessage(leases_renewed=LeasesRenewed(refused_shard_ids=[SHARD]))
    idle.on_message(cluster.now, "w2", refusal, is_response=True)
    assert not calls


# Secondaries


@pytest.mark.parametrize("reason", ["is behind", "has work", "owes a digest"])
def test_a_secondary_that_is_not_idle_renews_no_lease(reason: str) -> None:
    """The refusal makes the primary send a full heartbeat."""
    _, secondary = secondary_with_one_record()
    assert renews_lease(secondary)
    last = 1
    if reason == "is behind":
        last = 2
    elif reason == "has work":
        send(secondary, epoch=1, append=append(2, previous_epoch=1) | {"next_epoch": 2})
    else:
        heartbeat = Append(previous_sequence=1, previous_epoch=1, last_sequence=1)
        fill_digest(heartbeat, Digest(sequence=2, value=1, rows=1))
        send(secondary, epoch=1, append=heartbeat)
    assert not renews_lease(secondary, last=last)


def test_a_refusal_reveals_no_epoch_that_is_not_stored() -> None:
    """The old primary is told only once a restart can no longer undo the new epoch."""
    _, secondary = secondary_with_one_record()
    send(secondary, epoch=2, sender="w3", probe={})
    assert send(secondary, epoch=1, probe={}) == []
    secondary.work()
    (answer,) = send(secondary, epoch=1, probe={})
    assert answer.refuse.epoch_seen == 2


def test_records_that_wait_for_the_disk_are_dropped_for_a_new_primary() -> None:
    """Record 2 is being written, and record 3 waits behind it."""
    _, secondary = secondary_with_one_record()
    send(secondary, epoch=1, append=append(2, 1, previous_epoch=1))
    send(secondary, epoch=1, append=append(3, 1, previous_epoch=1))
    send(secondary, epoch=2, sender="w3", probe={})
    secondary.work()
    assert secondary.store.position().last == 2


def test_a_restarted_secondary_reads_the_epochs_of_its_unapplied_records() -> None:
    """It needs them to find a conflict with the next primary's log."""
    cluster, secondary = secondary_with_one_record()
    send(secondary, epoch=3, append=append(2, 2, 3, previous_epoch=1))
    secondary.work()
    secondary.restart(replace(cluster.view(4, "w1", "w2", "w3"), role=ReplicaRole.IN_SYNC))
    assert isinstance(secondary.queue[0], ReadLog)
    secondary.work()
    send(secondary, epoch=4, append=append(2, 2, 4, previous_epoch=1))
    secondary.work()
    assert (secondary.store.position().last, secondary.store.position().last_epoch) == (3, 4)


def test_a_copy_makes_a_pending_read_of_the_log_obsolete() -> None:
    """The read returns records of the old log, whose epochs must not be taken for those of the new one."""
    cluster, secondary = secondary_with_one_record()
    send(secondary, epoch=3, append=append(2, 2, 3, previous_epoch=1))
    secondary.work()
    secondary.restart(replace(cluster.view(4, "w1", joining=("w2",)), role=ReplicaRole.JOINING))
    assert isinstance(secondary.queue[0], ReadLog)
    primary = cluster.nodes["w1"]
    cluster.mail.clear()
    primary.assign(cluster.view(4, "w1"))
    for token in range(10, 15):
        primary.submit(token)
        primary.work()
    message = ShardMessage()
    fill_chunk(message.copy_chunk, primary.store.read_chunk(b"", bytes_max=1_000), start=6, start_epoch=4)
    send(secondary, epoch=4, copy_chunk=message.copy_chunk)
    secondary.work()
    send(secondary, epoch=4, append=append(7, 4, previous_epoch=4))
    secondary.work()
    assert secondary.store.position().last == 7


def test_a_store_failure_before_the_first_assignment_is_only_noted() -> None:
    """The replica has no role yet that could react."""
    node = Cluster("w1").nodes["w1"]
    assert node.feed(StoreFailed(SeeEpoch(1), StoreFull("the disk is full"), node.store.position())) == []
    assert "the disk is full" in node.replica.problem
