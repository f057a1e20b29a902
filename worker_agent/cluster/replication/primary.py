"""The primary role: order writes, replicate them to all required replicas, and confirm reads.

    WAITING      uninitialized, or a previous process used this epoch   Assigned -> RECOVERING
    RECOVERING   waits out its granted lease; replicates its log        done -> SERVING
    SERVING      serves reads and writes                                sealed or handoff_to -> HANDING_OFF
    HANDING_OFF  drains in-flight writes; notifies the successor        done -> HANDED_OFF
    HANDED_OFF   never serves again in this epoch

- A record is committed once it is durable here and on all required replicas (streams.py). It is then applied, and then
  acknowledged. With no required replicas, both reads and writes need the worker's session lease instead.
- A (sequence, epoch) pair is never reused. A sent record keeps its position even if the local append failed, and an
  epoch that a previous process may have used is never used again.
- Group commit: one append runs at a time. Writes that arrive meanwhile share the next append and message.
- A barrier waits for the acks of one round of heartbeats, which all barriers since the last `pump` share. Their
  timestamps only tell which message an ack answers.
- On a full disk, unsent writes fail with a definite error; the others stay in the log and may be applied. Reads
  continue, and new writes are rejected until a retry succeeds.
"""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import replace

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CoordinatorError, NotPrimary, Overloaded
from coordinator.common.model.shard import Fork
from worker_agent.cluster.replication.core import NEVER, Core
from worker_agent.cluster.replication.handoff import HandoffPreparation, handoff_message, send_handoff
from worker_agent.cluster.replication.in_flight import InFlight
from worker_agent.cluster.replication.interface import Barrier, Progress, ReportReplica, ShardView, Submit
from worker_agent.cluster.replication.messages import record_bytes, to_us
from worker_agent.cluster.replication.progress import Phase, Secondary, Tail
from worker_agent.cluster.replication.streams import Streams
from worker_agent.cluster.storage.interface import LogRecord, StoreFull
from worker_agent.cluster.storage.operations import AppendRecords, ApplyLog, TruncateLog

BARRIERS_MAX = 10_000
WAKE_S_MIN = 0.002
"""Minimum timer delay, so that overdue work cannot cause a busy loop."""


class PrimaryState(enum.Enum):
    """A primary's state. The module docstring lists the transitions."""

    WAITING = "waiting"
    RECOVERING = "recovering"
    SERVING = "serving"
    HANDING_OFF = "handing_off"
    HANDED_OFF = "handed_off"


class Primary:
    """The role of the replica that serves a shard."""

    def __init__(
        self, core: Core, now: Monotonic, view: ShardView, fresh_at: Monotonic, *, is_epoch_used: bool
    ) -> None:
        self._core = core
        self._disk = core.disk
        self._is_epoch_used = is_epoch_used
        self._tail = Tail(core.disk.last)
        self.streams = Streams(core, self._tail)
        self._preparation = HandoffPreparation(core, self.streams)
        self.view = view
        self.since_epoch = view.epoch
        """The epoch since which this worker has been primary without a break. Older epochs' responses are ignored."""
        self.state = PrimaryState.WAITING
        self._writes = InFlight(core)
        self._unknown_until = 0
        """The last sequence number at the time when in-flight writes were last failed with OutcomeUnknown.

        Their records stay in the log, but write evaluation cannot see them until they are applied. New writes are
        refused until then.
        """
        self._barriers: deque[tuple[int, int]] = deque()
        """For each waiting barrier, the earliest send time of a message that can confirm it, and its token."""
        self._drain_deadline = NEVER
        self._handoff_ack_deadline = NEVER
        self._handoff: replication_pb2.Handoff | None = None
        """The message sent to the successor, once it has been sent."""
        self._is_handoff_confirmed = False
        self._unacknowledged: Fork | None = None
        self._pumped_at = now
        self.fresh_at = fresh_at
        self.streams.committed = core.disk.applying
        core.disk.read_tail(core.node_id)
        self.follow(now, view)
        if core.handoff is not None and core.handoff.epoch + 1 == view.epoch:
            self.streams.take_over(core.handoff)

    def may_continue(self, view: ShardView) -> bool:
        """Return True if it can keep serving in a later epoch, because it already requires all in-sync replicas."""
        required = {secondary.node_id for secondary in self.streams.required}
        return self.state is PrimaryState.SERVING and required.issuperset(set(view.in_sync) - {self._core.node_id})

    def follow(self, now: Monotonic, view: ShardView) -> None:
        """Apply an assignment, which may change the replica set or request a handoff."""
        self.view = view
        self._note_unacknowledged()
        self.streams.follow_view(now, view)
        if self.state is PrimaryState.WAITING and view.is_initialized and not self._is_epoch_used:
            self.state = PrimaryState.RECOVERING

    def _note_unacknowledged(self) -> None:
        """Record the commit point at which the in-sync set fell below `min_in_sync`, or clear it if the set recovered.

        The log can still grow past that point, because the worker goes on writing the rows of its tasks.
        """
        core, committed = self._core, self.streams.committed
        if not core.is_below_minimum(self.view):
            self._unacknowledged = None
        elif self._unacknowledged:
            self._unacknowledged = replace(self._unacknowledged, epoch=self.view.epoch)
        elif self.is_serving and (epoch := self._disk.epoch_at(committed)) is not None:
            self._unacknowledged = Fork(core.shard_id, self.view.epoch, committed, epoch, self.since_epoch)

    # Status

    @property
    def is_serving(self) -> bool:
        """Whether this primary is in the SERVING state. Reads also need valid leases (`may_read`)."""
        return self.state is PrimaryState.SERVING

    @property
    def primary_id(self) -> str:
        """This worker's ID, or the successor's once the handoff has been sent."""
        is_sent = self._handoff is not None or self.state is PrimaryState.HANDED_OFF
        return self.view.handoff_to if is_sent else self._core.node_id

    @property
    def is_idle(self) -> bool:
        """Whether this primary has no write, read barrier, joining replica or handoff in progress."""
        return not (self._barriers or self.view.handoff_to) and self.streams.is_idle

    @property
    def has_answered_barriers(self) -> bool:
        """Whether barriers are waiting, and no required secondary owes a response."""
        return bool(self._barriers) and all(each.waits_since is None for each in self.streams.required)

    @property
    def awaits_acks(self) -> bool:
        """Whether the whole log is durable here, and only an ack can advance the commit point."""
        is_written = self.state is PrimaryState.SERVING and self._disk.position.last == self._tail.last
        return is_written and self.streams.durable() <= self.streams.committed

    @property
    def has_applied_all(self) -> bool:
        """Whether all committed records are applied, with no move or store failure left to handle."""
        return self._is_plain and self.streams.committed == self._disk.position.applied

    @property
    def _is_plain(self) -> bool:
        """Whether this primary serves in a durable epoch, with no move or store failure in progress."""
        view, core = self.view, self._core
        is_moving = view.joining or view.handoff_to or view.is_sealed
        if self.state is not PrimaryState.SERVING or is_moving:
            return False
        is_durable = self.streams.epoch == view.epoch and core.epoch_seen <= self._disk.position.epoch_seen
        return is_durable and not core.block_reason and self._pumped_at >= core.blocked_until

    def needs_only_leases(self, now: Monotonic) -> bool:
        """Return True if nothing but lease renewals is due until the next event."""
        core, last = self._core, self._tail.last
        if self._disk.position.applied != last or self._disk.operations:
            return False
        for secondary in self.streams.required:
            if not secondary.is_settled(last):
                return False
        return self.is_idle and core.is_epoch_durable and not core.block_reason and self.streams.have_leases(now)

    def begin_renewal(self, now: Monotonic, now_us: int) -> bool:
        """Record that a batched lease renewal (idle.py) is being sent in place of this idle primary's heartbeats.

        Returns False if a secondary owes a response or a lease has expired. The caller must then advance the replica,
        which sends its own heartbeats.
        """
        required = self.streams.required
        for secondary in required:
            if secondary.waits_since is not None:
                return False
        if not self.streams.have_leases(now):
            return False
        self.fresh_at = self._pumped_at = now
        for secondary in required:
            secondary.note_sent(now, now_us, ())
        return True

    def may_read(self, now: Monotonic) -> bool:
        """Return True if the leases allow a read of the applied rows."""
        return self.is_serving and (self.streams.have_leases(now) or not self._core.protections.checks_lease)

    def may_read_alone(self, now: Monotonic) -> bool:
        """Return True if this is the only copy, and its session lease allows a read."""
        needs_confirmation = self.streams.required and self._core.protections.confirms_reads
        return not needs_confirmation and self.may_read(now)

    def age_s(self, now: Monotonic) -> float:
        """Return the seconds since it last knew that no other primary could commit; 0 while it may read."""
        return 0.0 if self.may_read(now) else now - self.fresh_at

    def lagging(self, now: Monotonic) -> dict[str, str]:
        """Return the reason for each replica that should be removed, by worker ID."""
        return self.streams.lagging(now) if self.state not in (PrimaryState.WAITING, PrimaryState.HANDED_OFF) else {}

    def report(self, now: Monotonic, view: ShardView) -> ReportReplica:
        """Build the report for the leader."""
        lagging = self.lagging(now)
        progress_by_state = {PrimaryState.SERVING: Progress.SERVING, PrimaryState.HANDED_OFF: Progress.HANDED_OFF}
        caught_up = tuple(node_id for node_id in self.streams.caught_up() if node_id not in lagging)
        if self._is_handoff_confirmed:
            caught_up = (self.view.handoff_to,)
        reasons = [*lagging.values(), *([self._core.block_reason] if self._core.block_reason else [])]
        progress = progress_by_state.get(self.state, Progress.ACCEPTED)
        return ReportReplica(
            view.epoch, progress, caught_up, tuple(lagging), "; ".join(reasons), unacknowledged=self._unacknowledged
        )

    def validate(self) -> None:
        """Assert the invariants."""
        disk = self._disk
        assert self._tail.last >= disk.last, "the in-memory log must not end before the stored log"
        assert self.streams.committed >= disk.applying, "applied records must be committed"
        self._writes.validate()
        for secondary in self.streams.secondaries.values():
            assert secondary.durable < secondary.next, f"{secondary.node_id} acknowledged unsent records"
            assert (
                secondary.is_counted or not secondary.is_reported or not self._core.protections.requires_before_report
            )

    # Requests

    def on_submit(self, now: Monotonic, submit: Submit) -> None:
        """Append a write to the log, or reject it."""
        refusal = self._refusal(now)
        if refusal is not None:
            self._writes.settle(submit.token, error=refusal)
            return
        record = LogRecord(self._tail.last + 1, self.view.epoch, submit.time_ms, submit.payload)
        self._tail.append(record)
        self._writes.add(record.sequence, submit.token, record_bytes(record))

    def _refusal(self, now: Monotonic) -> CoordinatorError | None:
        core, shard_id = self._core, self._core.shard_id
        if self.state is not PrimaryState.SERVING:
            return self._not_primary()
        if now < core.blocked_until or self._disk.position.applied < self._unknown_until:
            return StoreFull(
                f"worker {core.node_id} cannot write shard {shard_id} ({core.block_reason}); reads continue, and "
                "writes resume when the disk recovers"
            )
        if self._writes.is_full:
            return Overloaded(f"shard {shard_id} has {len(self._writes)} writes in flight; try again later")
        if not self.streams.required and not core.has_session_lease(now):
            return NotPrimary(
                f"worker {core.node_id} has the only copy of shard {shard_id} and no session lease; try again",
                shard_id=shard_id,
            )
        return None

    def _not_primary(self) -> NotPrimary:
        core, target = self._core, self.view.handoff_to
        if self.state in (PrimaryState.HANDING_OFF, PrimaryState.HANDED_OFF):
            status = (
                f"is handing off shard {core.shard_id} to {target}" if target else f"has stopped shard {core.shard_id}"
            )
            return NotPrimary(f"worker {core.node_id} {status}; try again", target, shard_id=core.shard_id)
        return NotPrimary(
            f"worker {core.node_id} is about to serve shard {core.shard_id}; try again", core.node_id, "", core.shard_id
        )

    def on_barrier(self, now: Monotonic, barrier: Barrier) -> None:
        """Queue a read for confirmation by the next round of heartbeats."""
        if self.state is not PrimaryState.SERVING:
            self._writes.settle(barrier.token, error=self._not_primary())
        elif self.may_read_alone(now):
            self._writes.settle(barrier.token, sequence=self._disk.position.applied)
        elif len(self._barriers) >= BARRIERS_MAX:
            self._writes.settle(
                barrier.token, error=Overloaded("too many reads are waiting for the shard's replicas; try again later")
            )
        else:
            now_us = to_us(now)
            # Only a message sent after the read began can confirm it. If the clock has not advanced since the last
            # message, their timestamps could not be told apart, so wait for a later one.
            is_ambiguous = any(each.sent_us >= now_us for each in self.streams.secondaries.values())
            self._barriers.append((now_us + is_ambiguous, barrier.token))

    def _unasked(self) -> list[Secondary]:
        """Return the required secondaries that have been sent nothing that could confirm the newest barrier."""
        since_us = self._barriers[-1][0]
        return [each for each in self.streams.required if each.phase is Phase.STREAMING and each.sent_us < since_us]

    def _settle_barriers(self, now: Monotonic) -> None:
        while self._barriers:
            since_us, token = self._barriers[0]
            is_confirmed = self.streams.all_answered(since_us) if self.streams.required else self.may_read(now)
            if not is_confirmed or self._core.may_be_replaced(now):
                if to_us(now) >= self._barriers[-1][0]:
                    self.streams.send_heartbeats(now, self._unasked())
                return
            self._barriers.popleft()
            self._writes.settle(token, sequence=self._disk.position.applied)

    def on_applied(self) -> None:
        """Complete the writes that are now applied."""
        self._writes.applied(self._disk.position.applied)

    def end(self, error: NotPrimary) -> None:
        """Leave the role and fail all pending requests."""
        for _, token in self._barriers:
            self._writes.settle(token, error=error)
        self._barriers.clear()
        sent = self._sent_until()
        self._drop_unsent(sent, error)
        self._fail_as_unknown(f"worker {self._core.node_id} is no longer primary of shard {self._core.shard_id}")

    def _sent_until(self) -> int:
        """Return the last sequence number that may be on any disk, including the local one."""
        return max(self._disk.last, self.streams.sent_until)

    def _drop_unsent(self, sent: int, error: CoordinatorError) -> None:
        """Remove the records that no replica can have, and fail their writes with a definite error."""
        self._writes.reject_after(sent, error)
        self._tail.truncate(max(sent, self._disk.last))

    def _fail_as_unknown(self, why: str) -> None:
        """Fail in-flight writes with OutcomeUnknown. Their records stay in the log."""
        self._unknown_until = self._tail.last
        self._writes.fail_as_unknown(why)

    # Events

    def on_store_failed(self, now: Monotonic, error: CoordinatorError) -> None:
        """Reset to the store's durable position after a failure."""
        self.streams.on_store_failed()
        if self.state in (PrimaryState.WAITING, PrimaryState.RECOVERING):
            # Appends that were pending at promotion have been dropped.
            self._tail.reset(self._disk.last)
            self.streams.probe_all(now)
        else:
            self._drop_unsent(self._sent_until(), error)
            self._fail_as_unknown(f"the disk of {self._core.node_id} failed ({error})")
        self._disk.read_tail(self._core.node_id)

    def pump(self, now: Monotonic) -> None:
        """Issue all store operations, messages and state transitions that are now possible."""
        core, disk, streams = self._core, self._disk, self.streams
        if self.state is PrimaryState.SERVING and self.streams.have_leases(now):
            self.fresh_at = now
        if now - self._pumped_at > core.settings.lag_timeout_s / 2:
            streams.suspend_lag_detection(now)
        self._pumped_at = now
        if self._is_plain:
            if self._barriers:
                # Before the records, whose ack would also wait for the secondaries' disks.
                self._settle_barriers(now)
            self._write()
            streams.pump(now)
            self._commit(now)
            return
        if now >= core.blocked_until:
            core.persist_epoch()
            self._write()
            core.try_store(now, has_writes=len(self._writes) > 0)
        if core.is_epoch_durable:
            streams.epoch = self.view.epoch
        if streams.epoch and self.state not in (PrimaryState.WAITING, PrimaryState.HANDED_OFF) and disk.is_tail_known:
            streams.pump(now)
        self._advance(now)

    def _write(self) -> None:
        disk = self._disk
        if self._tail.last > disk.last and not disk.pending[AppendRecords] and disk.position.last == disk.last:
            disk.issue(AppendRecords(self._tail.all_from(disk.last + 1)))

    def _advance(self, now: Monotonic) -> None:
        self._stop_if_asked(now)
        match self.state:
            case PrimaryState.RECOVERING:
                self._recover(now)
            case PrimaryState.SERVING:
                self._commit(now)
                self.streams.evaluate_joining(now)
                self._settle_barriers(now)
            case PrimaryState.HANDING_OFF:
                self._hand_off(now)
            case _:
                pass

    # Recovering

    def _recover(self, now: Monotonic) -> None:
        """Start serving once its granted leases have expired and its whole log is committed and applied."""
        disk, streams = self._disk, self.streams
        if now < self._core.promised_until and self._core.protections.waits_out_promise:
            return
        all_acknowledged = all(each.phase is Phase.STREAMING and each.has_acknowledged for each in streams.required)
        is_durable = disk.position.last == disk.last and not disk.pending[TruncateLog]
        if not all_acknowledged or not is_durable or streams.durable() < disk.last or not self._core.is_epoch_durable:
            return
        if not streams.required and not self._core.has_session_lease(now):
            return
        streams.committed = disk.last
        if disk.position.applied < disk.last or disk.digest is None:
            self._apply()
            return
        self._core.resume(self.view.epoch)
        self.state = PrimaryState.SERVING
        self.streams.is_serving = True
        self._note_unacknowledged()
        self._stop_if_asked(now)

    # Serving

    def _commit(self, now: Monotonic) -> None:
        streams = self.streams
        durable = min(self._disk.position.last, streams.durable())
        if durable > streams.committed and (streams.required or self._core.has_session_lease(now)):
            streams.committed = durable
        self._apply()
        # Only a joining replica can still need applied records.
        self._tail.trim(self._disk.position.applied + 1, keeps_recent=bool(self.view.joining))

    def _apply(self) -> None:
        disk = self._disk
        if disk.pending[ApplyLog] or self._pumped_at < self._core.blocked_until:
            return
        needs_digest = bool(self.view.joining)
        is_missing = disk.digest is None or (needs_digest and disk.digest.sequence < disk.applying)
        if self.streams.committed > disk.applying or is_missing:
            disk.issue(ApplyLog(self.streams.committed, self._core.keeps_tombstones, needs_digest))

    # Handoff

    def _stop_if_asked(self, now: Monotonic) -> None:
        if self.state is not PrimaryState.SERVING or not (self.view.handoff_to or self.view.is_sealed):
            return
        if not self._core.is_epoch_durable:
            return  # The handoff cannot be announced until the epoch is durable, so keep serving.
        if not self.view.is_sealed and not self._preparation.advance(now, self.view.handoff_to):
            return
        self.state = PrimaryState.HANDING_OFF
        self.streams.is_serving = False
        self._drain_deadline = Monotonic(now + self._core.settings.handoff_wait_s)
        for _, token in self._barriers:
            self._writes.settle(token, error=self._not_primary())
        self._barriers.clear()

    def _hand_off(self, now: Monotonic) -> None:
        disk, streams = self._disk, self.streams
        assert self._core.is_epoch_durable, "a handoff begins only in a durable epoch"
        if self._handoff is None:
            self._commit(now)
            is_quiet = disk.position.applied == self._tail.last and not disk.operations
            if not is_quiet and not (now >= self._drain_deadline and not self.view.is_sealed):
                return
            self._drop_unsent(self._sent_until(), self._not_primary())
            self._fail_as_unknown(f"shard {self._core.shard_id} was handed off to {self.view.handoff_to}")
        if self.view.is_sealed:
            if all(each.applied == self._tail.last and each.has_acknowledged for each in streams.required):
                self.state = PrimaryState.HANDED_OFF
            elif not streams.is_urgent:
                streams.is_urgent = True
                streams.send_heartbeats(now, streams.required)
            return
        target = streams.secondaries.get(self.view.handoff_to)
        if self._handoff is None:
            self._handoff = self.handoff_message()
            # Send the final commit point first, so that replicas apply the rest while the masters decide.
            streams.send_heartbeats(now, streams.required)
            self._handoff_ack_deadline = Monotonic(now + self._core.settings.handoff_wait_s)
            if target is not None:
                send_handoff(self._core, streams, now, target, self._handoff)
        if target is None or target.has_acknowledged_handoff or now >= self._handoff_ack_deadline:
            self.state = PrimaryState.HANDED_OFF
            self._is_handoff_confirmed = (
                target is not None and target.has_acknowledged_handoff and bool(self._handoff.holders)
            )

    def handoff_message(self) -> replication_pb2.Handoff:
        """Build the message that tells other replicas that this primary has stopped."""
        return handoff_message(self._core, self.streams, self.view, self._tail.last)

    # Time

    def next_wake(self, now: Monotonic) -> Monotonic:
        """Return the latest time at which `pump` must run again."""
        settings, streams = self._core.settings, self.streams
        deadlines = [Monotonic(now + settings.tick_s)]
        is_sending = streams.epoch > 0 and self.state not in (PrimaryState.WAITING, PrimaryState.HANDED_OFF)
        for secondary in streams.secondaries.values() if is_sending else ():
            if secondary.phase is Phase.PROBING:
                deadlines.append(Monotonic(max(secondary.probe_at, now)))
            elif secondary.phase is Phase.STREAMING:
                deadlines.append(Monotonic(max(streams.heartbeat_at(secondary), now)))
        if self._barriers and self._unasked():
            deadlines.append(now)
        if self.state is PrimaryState.RECOVERING and now < self._core.promised_until:
            deadlines.append(self._core.promised_until)
        if self.state is PrimaryState.SERVING and self.view.handoff_to:
            deadlines.append(self._preparation.next_wake(now))
        if self.state is PrimaryState.HANDING_OFF:
            deadlines.append(self._handoff_ack_deadline if self._handoff is not None else self._drain_deadline)
        if now < self._core.blocked_until:
            deadlines.append(self._core.blocked_until)
        return Monotonic(max(min(deadlines), now + WAKE_S_MIN))
