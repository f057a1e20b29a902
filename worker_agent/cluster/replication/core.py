"""State shared by the primary and secondary roles: the store's position, epochs and granted leases. See replica.py.

Store operations complete in the order they were issued, so `Disk` tracks two positions. `position` is durable; `last`
and `applying` are where the store will be after all pending operations. A failure drops all later operations and resets
both, so each role must be able to derive its pending work again from its own state.

Log epochs are run-length encoded, since they never decrease and rarely change. They are known only from the applied
position at startup onwards; replicas' logs cannot differ before that.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.shard import Fork
from worker_agent.cluster.replication.interface import (
    ReplicaAction,
    ReplicaRole,
    ReplicaSettings,
    SendToPeer,
    ShardView,
)
from worker_agent.cluster.replication.messages import ReceivedHandoff
from worker_agent.cluster.storage.interface import Digest, LogRecord, StoreFull, StorePosition
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    BeginCopy,
    FinishCopy,
    MergeChunk,
    ReadChunk,
    ReadLog,
    SeeEpoch,
    StoreDone,
    StoreFailed,
    StoreOperation,
    TruncateLog,
    TryWrite,
)

STORE_RETRY_S = 0.5
"""Delay before retrying after a store failure, such as a full disk."""
WRITE_PROBE_INTERVAL_S = 5.0
"""Interval between test writes to a failed store that is otherwise idle."""
NEVER = Monotonic(float("inf"))
LONG_AGO = Monotonic(float("-inf"))
EMPTY = StorePosition(epoch_seen=0, first=1, last=0, last_epoch=0, applied=0, applied_epoch=0, is_complete=False)


@dataclass(frozen=True, slots=True)
class Protections:
    """The protocol's safety rules. Tests disable each one to show that it is necessary."""

    waits_out_promise: bool = True
    """A new primary waits for the lease that it granted to expire."""
    requires_before_report: bool = True
    """A joining replica becomes required before it is reported as caught up."""
    checks_lease: bool = True
    """A primary serves leased reads only while its leases are valid."""
    confirms_reads: bool = True
    """A read of the State API waits for an answer from every required replica, whatever the leases say."""
    truncates_conflicts: bool = True
    """A secondary truncates records that conflict with the primary's log."""
    persists_epoch: bool = True
    """An epoch is durable before any message reveals it."""


class Disk:
    """The replica's model of its store.

    Invariant: position.applied <= applying <= last; position.last <= last unless a truncation is pending. While a
    BeginCopy is pending, `position` describes the store that the copy replaces, which may be ahead (see `Fork`).
    """

    def __init__(self, emit: Callable[[StoreOperation], object]) -> None:
        self._emit = emit
        self.position = EMPTY
        self.last = 0
        self.last_epoch = 0
        self.applying = 0
        self.digest: Digest | None = None
        """The latest digest (checksum of all rows) that the store has reported. It may predate the applied position."""
        self.operations: deque[StoreOperation] = deque()
        self.pending: defaultdict[type, int] = defaultdict(int)
        """The number of pending operations of each type."""
        self._runs: list[tuple[int, int]] = [(0, 0)]
        """The (first sequence, epoch) of each run of log records that share an epoch, in ascending order.

        The list starts at the position that was applied at startup.
        """
        self.known_until = 0
        """Sequence number up to which each record's epoch is known.

        It is below `last` only after starting with unapplied records.
        """

    def load(self, position: StorePosition) -> None:
        """Initialize from a newly opened store."""
        self._forget_operations()
        self.digest = None
        self._reset_to(position)
        self._runs = [(position.applied, position.applied_epoch)]
        self.known_until = position.applied
        if position.last == position.applied or position.last_epoch == position.applied_epoch:
            # Epochs never decrease, so if both ends have the same epoch, all records between do too.
            self.known_until = position.last
        elif position.last == position.applied + 1:
            self.learn(position.last, position.last_epoch)

    def _reset_to(self, position: StorePosition) -> None:
        self.position = position
        self.last, self.last_epoch, self.applying = position.last, position.last_epoch, position.applied

    def _forget_operations(self) -> None:
        self.operations.clear()
        self.pending.clear()

    # Operations

    def issue(self, operation: StoreOperation) -> None:
        """Issue a store operation and update the expected position."""
        match operation:
            case AppendRecords(records):
                self.last, self.last_epoch = records[-1].sequence, records[-1].epoch
                for record in records:
                    if record.sequence > self.known_until:
                        self.learn(record.sequence, record.epoch)
            case TruncateLog(last):
                self.truncate(last)
            case ApplyLog(up_to):
                self.applying = up_to
            case BeginCopy(start, start_epoch):
                self.last, self.last_epoch, self.applying = start, start_epoch, start
                self._runs, self.known_until = [(start, start_epoch)], start
                self.digest = None
            case _:
                pass
        if not isinstance(operation, ReadChunk):
            self.operations.append(operation)
        self.pending[type(operation)] += 1
        self._emit(operation)

    def done(self, event: StoreDone) -> None:
        """Record a completed operation."""
        operation = event.operation
        if not isinstance(operation, ReadChunk):
            expected = self.operations.popleft()
            assert operation is expected or operation == expected, f"expected {expected}, got {operation}"
        if isinstance(operation, ReadChunk):
            self.chunk_ended()
            return  # Chunk reads are unordered, so their position says nothing about other operations.
        self.pending[type(operation)] -= 1
        self.position = event.position
        if event.digest is not None:
            self.digest = event.digest
        elif isinstance(operation, MergeChunk | FinishCopy):
            self.digest = None

    def read_failed(self, position: StorePosition) -> None:
        """Drop the failed ReadLog at the head of the queue and reissue the operations after it."""
        self.position = position  # A background flush may have trimmed the log.
        self.pending[ReadLog] -= 1
        self.operations.popleft()
        for operation in self.operations:
            self._emit(operation)

    def chunk_ended(self) -> None:
        """Record that a ReadChunk completed or failed. Other operations are unaffected."""
        # A store failure may have reset the count while this read waited for the throttle.
        self.pending[ReadChunk] = max(0, self.pending[ReadChunk] - 1)

    def failed(self, position: StorePosition) -> None:
        """Reset to `position` after a failure has dropped all pending operations."""
        self._forget_operations()
        self._reset_to(position)
        self.known_until = min(self.known_until, position.last)
        self._truncate_runs(position.last)

    # Epochs of the log

    @property
    def is_tail_known(self) -> bool:
        """True once the epoch of every record is known."""
        return self.known_until >= self.last

    def learn(self, sequence: int, epoch: int) -> None:
        """Record the epoch of the record that follows `known_until`."""
        assert sequence == self.known_until + 1, f"{sequence} does not follow {self.known_until}"
        if epoch != self._runs[-1][1]:
            self._runs.append((sequence, epoch))
        self.known_until = sequence

    def read_tail(self, node_id: str) -> None:
        """Read the records whose epochs are unknown, unless a read is already pending."""
        if not self.is_tail_known and not self.pending[ReadLog]:
            self.issue(ReadLog(node_id, self.known_until + 1))

    def on_tail_read(self, records: Sequence[LogRecord], node_id: str) -> None:
        """Record the epochs of records that were read, and request the next ones."""
        for record in records:
            if record.sequence == self.known_until + 1:
                self.learn(record.sequence, record.epoch)
        self.read_tail(node_id)

    def epoch_at(self, sequence: int) -> int | None:
        """Return a record's epoch, or None if it is unknown."""
        if sequence > self.known_until:
            return None
        for first, epoch in reversed(self._runs):
            if first <= sequence:
                return epoch
        return None

    def truncate(self, last: int) -> None:
        """Forget the records after `last`."""
        epoch = self.epoch_at(last)
        assert epoch is not None, f"the epoch of record {last} is unknown"
        self.last, self.last_epoch = min(self.last, last), epoch
        self.known_until = min(self.known_until, last)
        self._truncate_runs(last)

    def _truncate_runs(self, last: int) -> None:
        while len(self._runs) > 1 and self._runs[-1][0] > last:
            self._runs.pop()


class Core:
    """The state of a replica that outlives its role changes."""

    def __init__(
        self,
        node_id: str,
        shard_id: int,
        settings: ReplicaSettings,
        has_session_lease: Callable[[Monotonic], bool],
        started_at: Monotonic,
        protections: Protections,
    ) -> None:
        self.node_id = node_id
        self.shard_id = shard_id
        self.settings = settings
        self.has_session_lease = has_session_lease
        self.protections = protections
        self.actions: list[ReplicaAction] = []
        self.disk = Disk(self.actions.append)
        self.view: ShardView | None = None
        self.connected: dict[str, None] = {}
        self.epoch_seen = 0
        """Highest epoch that this process knows of."""
        self.used_epoch = 0
        """Highest epoch in which this worker may have created records as primary."""
        self.promised_until = Monotonic(started_at + settings.replica_lease_s * LEASE_MARGIN)
        """When all leases granted by this worker have expired. A new process assumes that it just granted one."""
        self.handoff: ReceivedHandoff | None = None
        """The latest Handoff message received."""
        self.is_unconfirmed = False
        """Whether the store predates this process, and no other replica has confirmed that it was not rolled back."""
        self.is_restarted = False
        """Whether the store predates this process, and has not yet served or caught up with a serving primary."""
        self.fork: Fork | None = None
        """The log position at which this replica resumed as primary from a store that predates this process.

        Reset to None once the masters have recorded it.
        """
        self.blocked_until = LONG_AGO
        """After a store failure, no write is attempted before this time."""
        self.block_reason = ""
        self._write_probe_at = NEVER
        self._is_blocked_by_epoch = False

    # Epochs

    def observe_epoch(self, epoch: int) -> None:
        """Raise `epoch_seen` to `epoch` and persist it. Messages may carry it once `is_epoch_durable` is true."""
        self.epoch_seen = max(self.epoch_seen, epoch)
        self.persist_epoch()

    def persist_epoch(self) -> None:
        """Write the highest known epoch, unless it is durable or an epoch write is pending."""
        # Write the first epoch even if a test disables the rule, or the store would count as lost.
        is_written = self.protections.persists_epoch or self.disk.position.epoch_seen == 0
        if is_written and self.disk.position.epoch_seen < self.epoch_seen and not self.disk.pending[SeeEpoch]:
            self.disk.issue(SeeEpoch(self.epoch_seen))

    def prepare_epoch(self, epoch: int) -> None:
        """Persist an epoch before its assignment takes effect, so that the sync does not delay serving.

        Messages and fencing still use `epoch_seen`. The extra epoch is safe after a crash: a new process gets a higher
        epoch than any that the masters have committed or reserved for a handoff.
        """
        is_late = epoch <= self.disk.position.epoch_seen or not self.protections.persists_epoch
        if not is_late and self.view is not None and not self.disk.pending[SeeEpoch]:
            self.disk.issue(SeeEpoch(epoch))

    @property
    def is_epoch_durable(self) -> bool:
        """True when the highest epoch known is on disk."""
        return self.disk.position.epoch_seen >= self.epoch_seen or not self.protections.persists_epoch

    @property
    def next_epoch(self) -> int:
        """The epoch reserved for this primary's successor; 0 if no handoff is planned."""
        return self.view.epoch + 1 if self.view is not None and self.view.handoff_to else 0

    @property
    def may_be_unassigned(self) -> bool:
        """Whether an epoch between the assigned one and the primary's may have removed this replica.

        That assignment may still arrive and close the store. After reopening, every stored epoch counts as used and
        cannot be served in. So no epoch is prepared or taken over until the assignments have caught up.
        """
        return self.view is None or self.epoch_seen > self.view.epoch + 1

    def successor_view(self) -> ShardView | None:
        """Return this worker's view as primary if it can complete a handoff now, otherwise None."""
        handoff, view, disk = self.handoff, self.view, self.disk
        if handoff is None or view is None or handoff.successor != self.node_id or not handoff.holders:
            return None
        if self.may_be_unassigned:
            return None
        is_next = self.used_epoch <= handoff.epoch == self.epoch_seen and view.epoch <= handoff.epoch
        has_whole_log = disk.position.last == disk.last == disk.position.applied == handoff.last
        return handoff.view_of_successor(view) if is_next and has_whole_log and not disk.pending[TruncateLog] else None

    # Forks

    def resume(self, epoch: int) -> None:
        """Set `fork` to the end of the log if this replica starts serving as primary while `is_restarted` is set."""
        if self.is_restarted:
            self.is_restarted = False
            self.fork = Fork(self.shard_id, epoch, self.disk.last, self.disk.last_epoch)

    def has_diverged(self, last_sequence: int, last_epoch: int) -> bool:
        """Return True if another replica's log may end with acknowledged records that this primary lacks."""
        if self.is_restarted and (last_epoch, last_sequence) > (self.disk.last_epoch, self.disk.last):
            return True
        forks = (*(self.view.forks if self.view else ()), self.fork)
        return any(fork and fork.excludes(self.shard_id, last_sequence, last_epoch) for fork in forks)

    # Leases

    def may_be_replaced(self, now: Monotonic) -> bool:
        """Return True if too few replicas are in sync and the session lease has expired.

        The masters may then have promoted a replica from outside the in-sync set (`Shard.eligible`), which grants this
        primary no lease.
        """
        return self.view is not None and self.is_below_minimum(self.view) and not self.has_session_lease(now)

    def is_below_minimum(self, view: ShardView) -> bool:
        """Return True if too few replicas are in sync to acknowledge a write."""
        return len(view.in_sync) < view.min_in_sync

    def grant_lease(self, now: Monotonic, lease_s: float) -> float:
        """Promise not to serve as primary for `lease_s` plus a margin for clock drift, and return `lease_s`.

        The holder of the lease measures that duration on its own clock.
        """
        self.promised_until = Monotonic(max(self.promised_until, now + lease_s * LEASE_MARGIN))
        return lease_s

    # Store

    def missing_data_reason(self, view: ShardView) -> str:
        """Explain why the store lacks data that it should have, or return an empty string."""
        position = self.disk.position
        if view.role is ReplicaRole.JOINING or not view.is_initialized:
            return ""
        if not position.is_complete:
            return "the store is incomplete although the replica is in sync"
        if position.epoch_seen == 0 and self.epoch_seen == 0 and not view.parents:
            return "the store is empty and new although the shard is initialized"
        return ""

    def block(self, now: Monotonic, operation: StoreOperation, reason: str) -> None:
        """Suspend writes briefly after a store failure."""
        self.blocked_until = Monotonic(now + STORE_RETRY_S)
        if not self.block_reason:
            self._write_probe_at = Monotonic(now + WRITE_PROBE_INTERVAL_S)
        self.block_reason = reason
        self._is_blocked_by_epoch = isinstance(operation, SeeEpoch)

    def unblock(self, operation: StoreOperation) -> None:
        """Clear `block_reason` if the success of `operation` shows that the store is writable again.

        Reads never show that. An epoch write does not prove that there is space, so it counts only if the operation
        that failed was an epoch write too.
        """
        if isinstance(operation, SeeEpoch) and not self._is_blocked_by_epoch:
            return
        if not isinstance(operation, ReadLog | ReadChunk):
            self.block_reason = ""

    def can_trust_store(self, failed: StoreFailed) -> bool:
        """Return True if the store remains usable after a failure.

        That includes a corrupt log record read only for another replica. The host reports it here only for the last
        copy; otherwise it has already abandoned the store (shards/integrity.py).
        """
        operation, error = failed.operation, failed.error
        is_for_another = isinstance(operation, ReadLog) and operation.node_id != self.node_id
        return isinstance(error, StoreFull | OSError | KeyError) or (is_for_another and isinstance(error, CorruptData))

    def try_store(self, now: Monotonic, *, has_writes: bool) -> None:
        """Periodically test whether a failed, idle store accepts writes again."""
        if self.block_reason and now >= self._write_probe_at and not has_writes and not self.disk.operations:
            self._write_probe_at = Monotonic(now + WRITE_PROBE_INTERVAL_S)
            self.disk.issue(TryWrite())

    @property
    def keeps_tombstones(self) -> bool:
        """Whether deletes must leave tombstones, because a copy may be in progress."""
        view = self.view
        return view is None or bool(view.joining) or not self.disk.position.is_complete

    def send(self, node_id: str, message: replication_pb2.ShardMessage, *, is_response: bool) -> None:
        """Queue a SendToPeer action."""
        self.actions.append(SendToPeer(node_id, message, is_response))

    def message(self, epoch: int) -> replication_pb2.ShardMessage:
        """Create an empty message for this shard."""
        return replication_pb2.ShardMessage(shard_id=self.shard_id, epoch=epoch)
