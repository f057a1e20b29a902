"""Replicate records, copy chunks and the commit point from a primary to its secondaries, and collect their leases.

This is where a move makes its dual writes. The move's target is a secondary with `is_joining` set. While it receives a
copy of the rows, it also gets every new record, as the shard's other replicas do:

    is_joining  is_counted  new records go to it  commits wait for its ack
    True        False       yes                   no, so a slow copy delays no write
    True        True        yes                   yes, so it is safe to promote
    False       False       yes                   yes, because it is in sync

Ordering rules:

1. The required set grows before the masters commit a membership change, and shrinks after it. A joining replica that
   keeps up is first *counted*: every commit needs its ack and every read its lease. It is *reported* to the leader once
   it has all earlier commits and a matching digest. A reported replica stays counted for the epoch.
2. Streaming starts from a record that both logs share: the secondary's last record if the epochs match, otherwise its
   applied position, which is in every log.
3. The commit point sent to secondaries is the primary's applied position, with the digest of its latest flush. No
   earlier message has a commit point beyond that flush, so a secondary can stop there, flush too, and compare. While a
   replica joins, every commit has its digest.
4. Chunks are read only while serving, so they are never older than the start of the copy. Records stream concurrently.
5. A repeated probe can start a copy twice. A matching digest counts only if it answers a message sent after the latest
   first chunk, or a replica could be promoted just before that chunk wipes it.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from worker_agent.cluster.replication.core import LONG_AGO, Core
from worker_agent.cluster.replication.interface import ShardView
from worker_agent.cluster.replication.messages import ReceivedHandoff, fill_chunk, fill_digest, records_to_proto, to_us
from worker_agent.cluster.replication.progress import COPY_CHUNKS_MAX, Copy, Phase, Secondary, Tail, fit_message
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.operations import ReadChunk, ReadLog, StoreDone

LOG_FOR_EMPTY_MAX = 100
"""An empty replica gets a copy instead of the log if the log has more records than this."""
CHUNK_TIMEOUT_FACTOR = 3.0
"""Probe the receiver again if a chunk is unacknowledged for this many times `lag_timeout_s`."""


class Streams:
    """Sends one primary's log records and shard copies to its secondaries, and tracks their acks and leases."""

    def __init__(self, core: Core, tail: Tail) -> None:
        self._core = core
        self._tail = tail
        self.epoch = 0
        """The epoch sent in messages; 0 until it is durable."""
        self.secondaries: dict[str, Secondary] = {}
        self.required: list[Secondary] = []
        self.is_serving = False
        """Whether the primary is serving requests. Shard copies are sent only while it is."""
        self.is_urgent = False
        """Whether to send heartbeats faster, because a sealed shard is waiting for all replicas to apply the log."""
        self.committed = 0
        """The commit point: the sequence number up to which records are durable on all required replicas."""
        self.sent_until = 0
        """Highest sequence number sent to any secondary. It may have arrived even without an ack, which can be lost."""
        self.caught_up_count = 0
        """Incremented when a replica catches up, to trigger a new report."""
        self._grace_until = LONG_AGO
        self._message: tuple[object, replication_pb2.ShardMessage] = (None, core.message(0))
        self._move_id = 0

    def follow_view(self, now: Monotonic, view: ShardView) -> None:
        """Update the secondaries from an assignment. A joining one that was reported as caught up stays required."""
        own = self._core.node_id
        before, self.secondaries = self.secondaries, {}
        for node_id in (*view.in_sync, *view.joining):
            if node_id == own:
                continue
            secondary = before.get(node_id)
            is_joining, is_same = node_id in view.joining, view.move_id == self._move_id
            if secondary is None or (is_joining and not (is_same and secondary.is_joining)):
                secondary = Secondary(node_id, waits_since=now)
                if node_id in self._core.connected:
                    secondary.probe_from(now)
            secondary.is_joining = is_joining
            if not secondary.is_joining:
                # These flags apply only while joining, when earlier in-flight writes did not wait for it.
                secondary.is_counted = secondary.is_reported = False
            self.secondaries[node_id] = secondary
        self._move_id = view.move_id
        self._update_required()

    def _update_required(self) -> None:
        """Choose the secondaries that a commit waits for. The target of a dual write is one only while counted."""
        self.required = [each for each in self.secondaries.values() if not each.is_joining or each.is_counted]

    def suspend_lag_detection(self, now: Monotonic) -> None:
        """Suspend lag detection after a local pause, because the secondaries' acks may still be unread."""
        self._grace_until = Monotonic(now + self._core.settings.lag_timeout_s)
        for secondary in self.secondaries.values():
            secondary.progress_at = LONG_AGO

    def take_over(self, handoff: ReceivedHandoff) -> None:
        """Adopt the leases and secondary positions from a handoff, which avoids a round of probes."""
        for secondary in self.secondaries.values():
            secondary.lease_until = handoff.leases.get(secondary.node_id, LONG_AGO)
            if secondary.phase is Phase.PROBING and secondary.node_id in handoff.holders and not secondary.is_joining:
                secondary.assume_position(handoff.last, handoff.last_epoch)

    # Status

    def durable(self) -> int:
        """Return the highest sequence number that is durable on all required secondaries."""
        return min([secondary.durable for secondary in self.required]) if self.required else self._tail.last

    def have_leases(self, now: Monotonic) -> bool:
        """Return True if all required secondaries' leases are valid. With none, the session lease is used instead."""
        if not self.required:
            return self._core.has_session_lease(now)
        for secondary in self.required:
            if secondary.lease_until <= now:
                return False
        return not self._core.may_be_replaced(now)

    def holders(self) -> set[str]:
        """Return the required secondaries that are streaming and have no divergent log suffix."""
        return {each.node_id for each in self.required if each.phase is Phase.STREAMING and each.has_acknowledged}

    def all_answered(self, since_us: int) -> bool:
        """Return True if all required secondaries have acknowledged a message sent at or after `since_us`."""
        return all(secondary.answered_us >= since_us for secondary in self.required)

    @property
    def is_idle(self) -> bool:
        """Whether all secondaries are in sync and have the whole log, and the primary has applied it."""
        last = self._tail.last
        is_applied = self.is_serving and self._core.disk.position.applied == last
        return is_applied and all(each.durable == last and not each.is_joining for each in self.secondaries.values())

    def caught_up(self) -> tuple[str, ...]:
        """Return the IDs of the joining replicas that have caught up, which the leader may add to the in-sync set."""
        return tuple(sorted(each.node_id for each in self.secondaries.values() if each.is_joining and each.is_reported))

    def lagging(self, now: Monotonic) -> dict[str, str]:
        """Return the replicas to report as lagging, as a map from worker ID to reason.

        These are the lagging or stalled secondaries, and this worker itself if it cannot read its rows for a copy.
        """
        if now < self._grace_until:
            return {}
        settings = self._core.settings
        joining = [each for each in self.secondaries.values() if each.is_joining]
        reasons = {each.node_id: each.stall_reason(now, settings.stall_s) for each in joining}
        reasons |= {each.node_id: each.lag_reason(now, settings) for each in self.required}
        reasons[self._core.node_id] = next((each.unreadable for each in joining if each.unreadable), "")
        return {node_id: reason for node_id, reason in sorted(reasons.items()) if reason}

    # Events

    def on_connected(self, now: Monotonic, node_id: str) -> None:
        """Start probing a secondary whose stream has opened."""
        secondary = self.secondaries.get(node_id)
        if secondary is not None:
            secondary.disconnect(now)
            secondary.probe_from(now)

    def on_lost(self, now: Monotonic, node_id: str) -> None:
        """Mark a secondary as disconnected."""
        secondary = self.secondaries.get(node_id)
        if secondary is not None:
            secondary.disconnect(now)

    def on_message(self, now: Monotonic, secondary: Secondary, message: replication_pb2.ShardMessage) -> None:
        """Handle a response sent during this primary's tenure."""
        match message.WhichOneof("message"):
            case "position":
                if secondary.phase is not Phase.DISCONNECTED:
                    self._on_position(now, secondary, message.position)
            case "acknowledge":
                self._on_acknowledge(now, secondary, message.acknowledge)
            case "copy_acknowledge":
                self._on_copy_acknowledge(now, secondary, message.copy_acknowledge)
            case "handoff_acknowledge":
                secondary.has_acknowledged_handoff = True
            case "refuse":
                # The secondary does not host the shard, has not received the assignment, or is opening its store.
                if message.refuse.is_opening:
                    secondary.opening_at = now
                if secondary.phase is not Phase.DISCONNECTED:
                    secondary.probe_from(now)
                    secondary.probe_at = Monotonic(now + self._core.settings.probe_s)
            case _:
                pass

    def _on_position(self, now: Monotonic, secondary: Secondary, position: replication_pb2.ReplicaPosition) -> None:
        disk = self._core.disk
        secondary.forget_sent()
        secondary.phase = Phase.STREAMING
        secondary.waits_since, secondary.sent_at = now, LONG_AGO
        secondary.has_acknowledged = False
        secondary.is_complete = position.is_complete
        secondary.applied = position.applied_sequence
        if position.is_complete and not secondary.is_joining:
            self._core.is_unconfirmed = False  # `ahead_reason` has ruled out that the secondary applied more.
        common, epoch = position.last_sequence, disk.epoch_at(position.last_sequence)
        if common > self._tail.last or epoch is None or epoch != position.last_epoch:
            common, epoch = position.applied_sequence, disk.epoch_at(position.applied_sequence)
        can_use_log = disk.position.first <= common + 1 <= self._tail.last + 1
        # Copy rows to a new store even if the log would do, because copies are throttled and report progress.
        is_new = secondary.is_joining and not secondary.is_counted and not position.last_sequence and common < disk.last
        has_diverged = secondary.is_joining and self._core.has_diverged(position.last_sequence, position.last_epoch)
        secondary.diverged_sequence = position.last_sequence if has_diverged else 0
        can_use_log = can_use_log and not (secondary.wants_copy or has_diverged or (position.is_complete and is_new))
        has_copy = position.is_complete or position.copy_start_sequence > 0
        if common >= disk.last:
            secondary.behind_since = None
        # For an empty store, a copy is cheaper than a long log that may overwrite each row many times.
        is_to_be_copied = secondary.is_joining and not secondary.is_counted and self.is_serving
        is_far_behind = position.last_sequence == 0 and position.is_complete and self._tail.last > LOG_FOR_EMPTY_MAX
        if can_use_log and has_copy and not (is_to_be_copied and is_far_behind):
            secondary.durable, secondary.next, secondary.previous_epoch = common, common + 1, epoch or 0
            if not position.is_complete:
                start = position.copy_start_sequence
                secondary.copy = Copy(start, 0, position.copy_cursor, is_begun=True, progress_at=now)
        elif secondary.is_joining and not secondary.is_counted:
            if not self.is_serving:
                secondary.probe_from(now)
                secondary.probe_at = Monotonic(now + self._core.settings.probe_s)
                return
            secondary.begin_copy(now, self._core.disk.position)
        else:
            secondary.phase = Phase.STUCK
            secondary.stuck_reason = "lost its rows" if not has_copy else "can no longer catch up from the log"

    def _on_acknowledge(self, now: Monotonic, secondary: Secondary, acknowledge: replication_pb2.Acknowledge) -> None:
        secondary.record_ack(now, acknowledge)
        if secondary.phase is not Phase.STREAMING:
            return
        secondary.has_acknowledged = True
        # It may acknowledge records that were in flight during the probe. Those will be sent again.
        secondary.note_durable(now, min(acknowledge.durable_sequence, secondary.next - 1))
        secondary.applied = acknowledge.applied_sequence
        if acknowledge.sent_at_us >= secondary.copy_begun_us:
            secondary.compared_until = acknowledge.compared_until
        secondary.is_different = acknowledge.is_different
        if secondary.is_different and secondary.copy is None and secondary.is_joining and not secondary.is_counted:
            # The logs match but the rows differ, which only a full copy can repair.
            secondary.wants_copy = True
            secondary.probe_from(now)

    def _on_copy_acknowledge(
        self, now: Monotonic, secondary: Secondary, acknowledge: replication_pb2.CopyAcknowledge
    ) -> None:
        # On a slow link, the ack may come after the chunk has timed out. The copy then resumes behind that chunk.
        secondary.progress_at = now
        copy = secondary.copy
        if copy is None:
            return
        copy.progress_at = now
        if acknowledge.is_clearing:
            return
        secondary.wants_copy = False
        while acknowledge.cursor in copy.unacknowledged and copy.unacknowledged.popleft() != acknowledge.cursor:
            pass
        if acknowledge.is_complete and copy.is_read:
            secondary.is_complete, secondary.copy = True, None
            secondary.sent_at = LONG_AGO

    def on_records(self, now: Monotonic, event: StoreDone, operation: ReadLog) -> None:
        """Send records that were read from the log for a secondary."""
        secondary = self.secondaries.get(operation.node_id)
        if secondary is None:
            return
        secondary.is_reading = False
        records = [record for record in event.records if record.sequence <= self._core.disk.last]
        fits = secondary.phase is Phase.STREAMING and secondary.next == operation.first
        if fits and records and records[0].sequence == secondary.next:
            self._send_records(now, secondary, fit_message(records))

    def on_unreadable(self, now: Monotonic, node_id: str, *, is_corrupt: bool) -> None:
        """Fall back to a copy, because the records that a secondary needs are compacted or corrupt."""
        secondary = self.secondaries.get(node_id)
        if secondary is not None:
            secondary.is_reading, secondary.wants_copy = False, secondary.wants_copy or is_corrupt
            if secondary.phase is Phase.STREAMING:
                secondary.probe_from(now)

    def probe_all(self, now: Monotonic) -> None:
        """Probe all connected secondaries again."""
        for secondary in self.secondaries.values():
            if secondary.phase in (Phase.STREAMING, Phase.STUCK):
                secondary.probe_from(now)

    def on_store_failed(self) -> None:
        """Forget the pending reads, which the store has dropped."""
        for secondary in self.secondaries.values():
            secondary.is_reading = False
            if secondary.copy is not None:
                secondary.copy.is_reading = False

    def on_chunk(self, now: Monotonic, event: StoreDone, operation: ReadChunk) -> None:
        """Send a chunk that was read for a secondary."""
        secondary, chunk = self.secondaries.get(operation.node_id), event.chunk
        if secondary is None or secondary.copy is None or chunk is None:
            return
        copy = secondary.copy
        if not copy.is_reading or copy.cursor != operation.cursor or secondary.phase is not Phase.STREAMING:
            return
        copy.is_reading = False
        if chunk.read_at < copy.start:
            # The chunk belongs to an earlier attempt, and the writes committed since would not be streamed.
            return
        message = self._core.message(self.epoch)
        fill_chunk(message.copy_chunk, chunk, copy.start, copy.start_epoch)
        message.copy_chunk.diverged_sequence = secondary.diverged_sequence
        secondary.note_chunk(now, copy, chunk)
        self._core.send(secondary.node_id, message, is_response=False)

    def on_chunk_failed(self, operation: ReadChunk, reason: str) -> None:
        """Fail a copy whose rows cannot be read. A later copy may succeed."""
        secondary = self.secondaries.get(operation.node_id)
        if secondary is not None and secondary.copy is not None and secondary.phase is Phase.STREAMING:
            secondary.forget_sent()
            secondary.phase, secondary.stuck_reason = Phase.STUCK, "cannot be given a copy"
            secondary.unreadable = f"{self._core.node_id} cannot read its rows: {reason}"

    # Sending

    def pump(self, now: Monotonic) -> None:
        """Send each secondary the probes, records and heartbeats that are due, as far as its send window allows."""
        for secondary in self.secondaries.values():
            if secondary.phase is Phase.PROBING:
                self._probe(now, secondary)
            elif secondary.phase is Phase.STREAMING:
                self._replicate(now, secondary)

    def _probe(self, now: Monotonic, secondary: Secondary) -> None:
        if self._core.is_epoch_durable and now >= secondary.probe_at:
            message = self._core.message(self.epoch)
            message.probe.sent_at_us = to_us(now)
            secondary.probe_at = Monotonic(now + self._core.settings.probe_s)
            self._core.send(secondary.node_id, message, is_response=False)

    def _replicate(self, now: Monotonic, secondary: Secondary) -> None:
        disk, copy = self._core.disk, secondary.copy
        if copy is not None:
            if (
                now - copy.progress_at > CHUNK_TIMEOUT_FACTOR * self._core.settings.lag_timeout_s
                and copy.unacknowledged
            ):
                secondary.probe_from(now)
                return
            waiting = len(copy.unacknowledged)
            if self.is_serving and not copy.is_read and not copy.is_reading and waiting < COPY_CHUNKS_MAX:
                copy.is_reading = True
                disk.issue(ReadChunk(secondary.node_id, copy.cursor))
            if not copy.is_begun:
                # The first chunk resets the secondary's log, so records must not precede it.
                return
        # The dual write: a joining replica gets new records like any other, even while its copy is still running.
        while secondary.next <= disk.last and secondary.has_room and not secondary.is_reading:
            records = self._tail.slice(secondary.next, disk.last)
            if records:
                self._send_records(now, secondary, records)
            else:
                secondary.is_reading = True
                disk.issue(ReadLog(secondary.node_id, secondary.next))
        if now >= self.heartbeat_at(secondary):
            self._send_records(now, secondary, [])

    def heartbeat_at(self, secondary: Secondary) -> float:
        """Return when the secondary's next heartbeat is due."""
        return secondary.heartbeat_at(self._core.settings, is_urgent=self.is_urgent)

    def send_heartbeats(self, now: Monotonic, secondaries: Iterable[Secondary]) -> None:
        """Send heartbeats immediately."""
        for secondary in secondaries:
            if secondary.phase is Phase.STREAMING:
                self._send_records(now, secondary, [])

    def _send_records(self, now: Monotonic, secondary: Secondary, records: list[LogRecord]) -> None:
        now_us = to_us(now)
        last = records[-1].sequence if records else 0
        position = (disk := self._core.disk).position
        key = (
            now_us,
            secondary.next,
            secondary.previous_epoch,
            last,
            position.applied,
            self.epoch,
            disk.last,
            disk.digest,
        )
        if self._message[0] != key:
            self._message = (key, self._append_message(now, secondary, records))
        secondary.note_sent(now, now_us, records)
        secondary.sent_committed = position.applied
        self.sent_until = max(self.sent_until, secondary.next - 1)
        # Secondaries at the same position share one message, which must not be modified.
        self._core.send(secondary.node_id, self._message[1], is_response=False)

    def _append_message(
        self, now: Monotonic, secondary: Secondary, records: list[LogRecord]
    ) -> replication_pb2.ShardMessage:
        disk = self._core.disk
        message = self._core.message(self.epoch)
        append = message.append
        append.previous_sequence = secondary.next - 1
        append.previous_epoch = secondary.previous_epoch
        append.records.extend(records_to_proto(records))
        append.sent_at_us = to_us(now)
        append.last_sequence, append.next_epoch = self._tail.last, self._core.next_epoch
        append.committed_sequence = disk.position.applied
        if disk.digest is not None:
            fill_digest(append, disk.digest)
        if self.is_serving and self.have_leases(now):
            append.heard_at_us.update({each.node_id: each.heard_at_us for each in self.secondaries.values()})
        return message

    # Joining replicas

    def evaluate_joining(self, now: Monotonic) -> None:
        """Require acks from the joining replicas that keep up, and mark those that have caught up for reporting.

        See ordering rule 1 in the module docstring.
        """
        disk = self._core.disk
        for secondary in self.secondaries.values():
            if not secondary.is_joining or secondary.is_reported:
                continue
            secondary.refresh_stall_timer(now)
            keeps_up = secondary.next > disk.last and secondary.keeps_up(now, self._core.settings)
            if keeps_up and not secondary.is_counted and self._core.protections.requires_before_report:
                secondary.is_counted = True
                self._update_required()
            elif not keeps_up and secondary.is_counted:
                # It has not been reported yet, so it is safe to stop requiring it.
                secondary.is_counted = False
                self._update_required()
            if keeps_up and secondary.durable >= self.committed:
                secondary.is_reported = True
                self.caught_up_count += 1
