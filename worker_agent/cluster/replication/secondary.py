"""The secondary role: accept records, copy chunks and the commit point from the primary, and acknowledge them.

replica.py describes the protocol. Invariants:

- Acknowledged records are verified and durable. `_matched` is the prefix known to equal the current primary's log; an
  ack reports the lower of that and the durable position.
- A record is truncated only if it conflicts with the primary's log or lies past its end. Truncating and rewriting a
  matching record could lose a committed write in a crash.
- Only records that the primary has declared committed are applied, and applied records are never truncated.
- A response is sent only after its epoch is durable.
- A copy starts only if this worker's own assignment says that it is joining, so a late message cannot wipe a store.
"""

from __future__ import annotations

import math
from itertools import dropwhile

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from worker_agent.cluster.replication.core import Core
from worker_agent.cluster.replication.interface import Progress, ReplicaRole, ReportReplica, ShardView
from worker_agent.cluster.replication.messages import (
    chunk_from_proto,
    digest_from_proto,
    handoff_from_proto,
    position_to_proto,
    record_from_proto,
    to_us,
)
from worker_agent.cluster.storage.interface import Digest, LogRecord
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    BeginCopy,
    FinishCopy,
    MergeChunk,
    ReadLog,
    SeeEpoch,
    StoreDone,
    TruncateLog,
)


class SecondaryRole:
    """The role of a replica that is not primary."""

    def __init__(self, core: Core, now: Monotonic, fresh_at: Monotonic) -> None:
        self._core = core
        self._disk = core.disk
        self._primary_id = ""
        """The primary of epoch `core.epoch_seen`, once it has sent a message."""
        self._matched = 0
        self._pending: list[LogRecord] = []
        """Accepted records that are waiting for the current append to finish."""
        self._committed = core.disk.applying
        self._primary_digest: Digest | None = None
        self._compared_until = 0
        self.is_different = False
        self._probe_us: int | None = None
        self._answered_us = 0
        self._owes_ack = False
        self._next_epoch = 0
        """The epoch reserved for a planned handoff, or 0. The primary waits for this replica to persist it."""
        self._handoff_epoch = 0
        self._owes_handoff_ack = False
        self._cursor: bytes | None = None
        """The cursor at which the next copy chunk must start, counting queued chunks; None unless receiving a copy."""
        self._has_last_chunk = False
        self._may_restart_copy = False
        """Whether a first chunk restarts the copy, instead of being treated as a duplicate.

        True from when this replica sends its log position until it accepts a chunk.
        """
        self.fresh_at = fresh_at
        self._fresh_next: tuple[int, Monotonic] | None = None
        self._disk.read_tail(core.node_id)

    # Status

    @property
    def primary_id(self) -> str:
        """The ID of the primary being followed; empty until it has sent a message."""
        return self._primary_id

    def age_s(self, now: Monotonic) -> float:
        """Return the seconds since this replica last knew that it had applied all committed records."""
        # When a copy restarts, readers may see the emptied store before StoreDone arrives here.
        is_complete = self._disk.position.is_complete and not self._disk.pending[BeginCopy]
        return now - self.fresh_at if is_complete else math.inf

    def report(self, now: Monotonic, view: ShardView) -> ReportReplica:
        """Build the report for the leader."""
        # After a handoff, the old primary usually follows its successor before the masters know of it.
        has_handed_off = (
            view.role is ReplicaRole.PRIMARY and bool(view.handoff_to) and self._core.epoch_seen > view.epoch
        )
        progress, successor = (Progress.HANDED_OFF, (view.handoff_to,)) if has_handed_off else (Progress.ACCEPTED, ())
        return ReportReplica(view.epoch, progress, successor, reason=self._core.block_reason)

    def validate(self) -> None:
        """Assert the invariants."""
        assert not self._pending or self._pending[0].sequence == self._disk.last + 1, (
            "pending records must follow the log"
        )

    def end(self) -> None:
        """Leave the role: acknowledge any handoff and drop the unacknowledged buffered records."""
        self._acknowledge_handoff()
        self._drop_pending()

    # Messages

    def on_message(self, now: Monotonic, node_id: str, message: replication_pb2.ShardMessage) -> None:
        """Handle a message from a worker that claims to be primary."""
        core = self._core
        if message.epoch < core.epoch_seen or (
            message.epoch == core.epoch_seen and self._primary_id not in ("", node_id)
        ):
            self._refuse(node_id, message.epoch)
            return
        if message.epoch > core.epoch_seen or not self._primary_id:
            self._follow(node_id)
            core.observe_epoch(message.epoch)
        match message.WhichOneof("message"):
            case "probe":
                self._probe_us = message.probe.sent_at_us
            case "append":
                if self._probe_us is None:
                    self._on_append(now, message.append)
            case "copy_chunk":
                if self._probe_us is None:
                    self._on_chunk(message.copy_chunk)
            case "handoff":
                self._on_handoff(now, message.handoff)
            case _:
                pass
        if self._disk.pending[BeginCopy] and self._disk.position.last:
            self._report_clearing()

    def renew_lease(self, now: Monotonic, node_id: str, epoch: int, last: int, heard_at: Monotonic) -> bool:
        """Grant an idle primary's lease. Returns False if this replica needs a full heartbeat instead."""
        core, disk = self._core, self._disk
        if node_id != self._primary_id or epoch != core.epoch_seen or epoch == self._handoff_epoch:
            return False
        if not last == self._matched == disk.last == disk.position.applied:
            return False
        has_work = disk.operations or self._pending or self._probe_us is not None or core.block_reason
        if self._wanted_digest() is not None:
            return False
        if has_work or self.is_different or core.is_unconfirmed or core.is_restarted or not core.is_epoch_durable:
            return False
        core.grant_lease(now, core.settings.replica_lease_s)
        if self.fresh_at < heard_at <= now:
            self.fresh_at = heard_at
        return True

    def _follow(self, node_id: str) -> None:
        self._primary_id = node_id
        self._matched = 0
        self._drop_pending()
        self._primary_digest = None
        self._compared_until = 0
        self.is_different = False
        self._probe_us = None
        self._answered_us = 0
        self._owes_ack = self._owes_handoff_ack = False
        self._fresh_next = None

    def _refuse(self, node_id: str, epoch: int) -> None:
        if self._disk.position.epoch_seen <= epoch and self._core.protections.persists_epoch:
            # The newer epoch must not be revealed until it is durable. The sender will retry.
            return
        message = self._core.message(epoch)
        message.refuse.epoch_seen = self._core.epoch_seen
        message.refuse.reason = f"shard {self._core.shard_id} is at epoch {self._core.epoch_seen} here"
        self._core.send(node_id, message, is_response=True)

    def _on_handoff(self, now: Monotonic, handoff: replication_pb2.Handoff) -> None:
        core = self._core
        core.handoff = handoff_from_proto(core.epoch_seen, handoff)
        if handoff.holders:
            self._committed = max(self._committed, handoff.last_sequence)
        if handoff.successor in ("", core.node_id):  # Otherwise the lease transfers to the successor.
            core.promised_until = min(core.promised_until, now)
        self._handoff_epoch = core.epoch_seen
        self._owes_handoff_ack = True

    def _acknowledge_handoff(self) -> None:
        if self._owes_handoff_ack and (core := self._core).is_epoch_durable:
            self._owes_handoff_ack = False
            message = core.message(core.epoch_seen)
            message.handoff_acknowledge.applied_sequence = self._disk.position.applied
            core.send(self._primary_id, message, is_response=True)

    # Records

    @property
    def _end(self) -> int:
        return self._pending[-1].sequence if self._pending else self._disk.last

    def _drop_pending(self) -> None:
        if self._pending:
            self._pending.clear()
            self._disk.truncate(self._disk.last)

    def _on_append(self, now: Monotonic, append: replication_pb2.Append) -> None:
        disk = self._disk
        previous = append.previous_sequence
        if disk.is_tail_known and now < self._core.blocked_until and append.records:
            # The store is unwritable. Still renew the lease; unacknowledged records will be resent.
            self._note_sent(append.sent_at_us)
            self._acknowledge(now)
            return
        is_known = previous <= disk.applying or disk.epoch_at(previous) == append.previous_epoch
        if previous > self._end or not is_known or not disk.is_tail_known:
            self._probe_us = 0
            return
        self._note_sent(append.sent_at_us)
        self._accept_records(append)
        self._matched = max(self._matched, previous + len(append.records))
        self._core.is_unconfirmed &= self._matched < append.last_sequence
        if append.heard_at_us:  # Only a serving primary sends this.
            self._core.is_restarted &= self._matched < append.last_sequence
        limit = max(append.last_sequence, self._matched, disk.applying)
        if self._end > limit and self._core.protections.truncates_conflicts:
            self._truncate(limit)
        self._next_epoch = append.next_epoch
        self._committed = max(self._committed, append.committed_sequence)
        # Keep the digest whose counterpart is being computed, or a slow disk would never get to compare one.
        if not (self._primary_digest and self._primary_digest.sequence == disk.applying > disk.position.applied):
            self._primary_digest = digest_from_proto(append)
        heard_at = Monotonic(append.heard_at_us.get(self._core.node_id, 0) / 1e6)
        if self._fresh_next is None and self.fresh_at < heard_at <= now:
            self._fresh_next = (append.committed_sequence, heard_at)
        # New records are acknowledged once they are on disk; a heartbeat does not wait for them.
        if not append.records or not (self._pending or disk.pending[AppendRecords]):
            self._owes_ack = True

    def _note_sent(self, sent_at_us: int) -> None:
        self._answered_us = max(self._answered_us, sent_at_us)

    def _accept_records(self, append: replication_pb2.Append) -> None:
        disk = self._disk
        new = append.records
        if new and new[0].sequence <= self._end:
            new = list(dropwhile(self._has, new))  # type: ignore[assignment]
            if new and new[0].sequence <= self._end:
                self._truncate(new[0].sequence - 1)
        for record in new:
            disk.learn(record.sequence, record.epoch)
            self._pending.append(record_from_proto(record))

    def _has(self, record: replication_pb2.Record) -> bool:
        """Return True if the log already contains the record."""
        if record.sequence > self._end:
            return False
        if record.sequence <= self._disk.applying or not self._core.protections.truncates_conflicts:
            return True
        return self._disk.epoch_at(record.sequence) == record.epoch

    def _truncate(self, last: int) -> None:
        """Drop the records after `last`, which the primary's log does not contain."""
        disk = self._disk
        assert last >= disk.applying, f"cannot truncate to {last}: {disk.applying} is committed"
        while self._pending and self._pending[-1].sequence > last:
            self._pending.pop()
        if disk.last > last:
            disk.issue(TruncateLog(last))
        else:
            disk.truncate(last)

    def _acknowledge(self, now: Monotonic) -> None:
        core, position = self._core, self._disk.position
        if not self._primary_id or not core.is_epoch_durable:
            return
        message = core.message(core.epoch_seen)
        acknowledge = message.acknowledge
        acknowledge.durable_sequence = min(position.last, self._matched)
        acknowledge.applied_sequence = position.applied
        acknowledge.sent_at_us = self._answered_us
        acknowledge.lease_s = (
            core.grant_lease(now, core.settings.replica_lease_s) if self._handoff_epoch != core.epoch_seen else 0.0
        )
        acknowledge.is_different = self.is_different
        acknowledge.compared_until = self._compared_until
        acknowledge.answered_at_us = to_us(now)
        acknowledge.epoch_on_disk = position.epoch_seen
        core.send(self._primary_id, message, is_response=True)

    # Copy chunks

    def _on_chunk(self, proto: replication_pb2.CopyChunk) -> None:
        core, disk = self._core, self._disk
        view = core.view
        is_joining = view is not None and view.role is ReplicaRole.JOINING
        chunk = chunk_from_proto(proto) if is_joining else None
        if chunk is None:
            return
        position = disk.position
        starts = [operation.start for operation in disk.operations if isinstance(operation, BeginCopy)]
        start = starts[-1] if starts else position.copy_start
        is_same_copy = self._cursor is not None and start == proto.start_sequence
        if not proto.cursor and (not is_same_copy or (self._cursor and self._may_restart_copy)):
            if not self._may_begin(proto):
                return
            self._drop_pending()
            disk.issue(BeginCopy(proto.start_sequence, proto.start_epoch))
            self._committed = self._matched = proto.start_sequence
            self._compared_until, self.is_different = 0, False
        elif not is_same_copy or self._cursor != proto.cursor:
            if not disk.position.is_complete:
                self._probe_us = 0
            return
        self._cursor, self._may_restart_copy = proto.next_cursor, False
        self._has_last_chunk = proto.is_last
        disk.issue(MergeChunk(chunk))

    def _may_begin(self, proto: replication_pb2.CopyChunk) -> bool:
        if proto.diverged_sequence == self._disk.last:
            return True
        # A copy that starts before the applied position would undo committed records.
        return proto.start_sequence >= self._disk.applying or not self._disk.position.is_complete

    def _report_clearing(self) -> None:
        """Tell the primary that its first chunk has no ack yet because this replica is still clearing its old data.

        An old copy of gigabytes takes minutes to set aside.
        """
        core = self._core
        if core.is_epoch_durable:
            message = core.message(core.epoch_seen)
            message.copy_acknowledge.is_clearing = True
            core.send(self._primary_id, message, is_response=True)

    def _acknowledge_chunk(self, cursor: bytes) -> None:
        core = self._core
        if self._primary_id and core.is_epoch_durable:
            message = core.message(core.epoch_seen)
            message.copy_acknowledge.cursor = cursor
            message.copy_acknowledge.is_complete = self._disk.position.is_complete
            core.send(self._primary_id, message, is_response=True)

    # Store

    def on_done(self, now: Monotonic, event: StoreDone) -> None:
        """Handle a completed store operation."""
        match event.operation:
            case ReadLog(node_id) if node_id == self._core.node_id:
                self._disk.on_tail_read(event.records, node_id)
            case AppendRecords() | TruncateLog():
                self._owes_ack = True
            case MergeChunk(chunk):
                self._acknowledge_chunk(chunk.next_cursor)
            case FinishCopy():
                self._acknowledge_chunk(b"")
            case SeeEpoch() | ApplyLog():
                self._owes_ack |= self._next_epoch > 0
            case _:
                pass

    def on_failed(self, now: Monotonic) -> None:
        """Reset to the store's durable position after a failure."""
        self._pending.clear()
        self._matched = min(self._matched, self._disk.position.last)
        self._has_last_chunk = False
        self._cursor = None
        self._disk.read_tail(self._core.node_id)

    # Progress

    def pump(self, now: Monotonic) -> None:
        """Issue all store operations and responses that are now possible."""
        core, disk = self._core, self._disk
        if now >= core.blocked_until:
            core.persist_epoch()
            if self._next_epoch and not core.may_be_unassigned:
                core.prepare_epoch(self._next_epoch)
            self._write()
            if core.block_reason:
                core.try_store(now, has_writes=bool(self._pending))
        if self._owes_handoff_ack:
            self._acknowledge_handoff()
        self._update_freshness()
        self._compare_digests()
        if self._probe_us is not None:
            self._send_position(self._probe_us)
        elif self._owes_ack and core.is_epoch_durable and not disk.pending[TruncateLog]:
            self._owes_ack = False
            self._acknowledge(now)

    def _write(self) -> None:
        disk, core = self._disk, self._core
        if self._pending and not disk.pending[AppendRecords]:
            records, self._pending = tuple(self._pending), []
            disk.issue(AppendRecords(records))
        if not disk.pending[ApplyLog]:
            up_to = min(self._committed, self._matched, disk.last)
            if (wanted := self._wanted_digest()) is not None and wanted <= max(up_to, disk.applying):
                disk.issue(ApplyLog(wanted, core.keeps_tombstones, needs_digest=True))
            elif up_to > disk.applying:
                disk.issue(ApplyLog(up_to, core.keeps_tombstones))
        if self._has_last_chunk and not disk.pending[MergeChunk] and not disk.pending[FinishCopy]:
            position = disk.position
            if position.applied >= position.copy_read_at:
                self._has_last_chunk, self._cursor = False, None
                disk.issue(FinishCopy())

    def _wanted_digest(self) -> int | None:
        """Return the position at which the local digest must be computed, to compare it with the primary's."""
        disk, expected = self._disk, self._primary_digest
        if expected is None or expected.sequence < max(disk.applying, self._compared_until) or self.is_different:
            return None
        is_known = disk.digest is not None and disk.digest.sequence == expected.sequence
        return None if is_known or not disk.position.is_complete or disk.pending[BeginCopy] else expected.sequence

    def _compare_digests(self) -> None:
        expected, own = self._primary_digest, self._disk.digest
        if expected is None or own is None or own.sequence != expected.sequence or not self._disk.position.is_complete:
            return
        if self.is_different or self._compared_until > expected.sequence or self._disk.pending[BeginCopy]:
            return
        view = self._core.view
        if own != expected:
            self.is_different = self._owes_ack = True
        else:
            # A match on an in-sync replica is not urgent, so it goes with the next ack.
            self._owes_ack |= self._compared_until == 0 or view is None or view.role is ReplicaRole.JOINING
            self._compared_until = expected.sequence + 1

    def _update_freshness(self) -> None:
        if self._fresh_next is not None and self._disk.position.is_complete:
            committed, at = self._fresh_next
            if self._disk.position.applied >= committed:
                self.fresh_at, self._fresh_next = at, None

    def _send_position(self, probe_us: int) -> None:
        """Send the replica's position once no store operation is pending."""
        core, disk = self._core, self._disk
        if disk.operations or self._pending or not disk.is_tail_known or not core.is_epoch_durable:
            return
        position = disk.position
        self._cursor = None if position.is_complete else position.copy_cursor
        self._may_restart_copy = True
        message = core.message(core.epoch_seen)
        message.position.CopyFrom(position_to_proto(position, probe_us))
        self._probe_us = None
        core.send(self._primary_id, message, is_response=True)
