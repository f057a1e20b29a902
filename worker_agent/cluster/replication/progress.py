"""The primary's record of each secondary's progress, and its in-memory log tail.

    DISCONNECTED  no stream                                PeerConnected -> PROBING
    PROBING       waiting for the secondary's position     ReplicaPosition -> STREAMING or STUCK
    STREAMING     sending records, and chunks of a copy
    STUCK         its log cannot be continued, or the      the masters remove it or abort its move
                  rows for its copy cannot be read

PeerLost leads to DISCONNECTED from any phase. WINDOW_RECORDS and WINDOW_BYTES bound the unacknowledged data; the rest
is sent from the log as acks arrive.

A required secondary blocks writes, so it must respond within `lag_timeout_s`. One that keeps reporting that its store
is opening gets longer, because removing it would cost a full copy. A joining secondary blocks nothing and must make
progress every `stall_s`, not counting time spent waiting for the primary's throttle or disk, or clearing its own
earlier copy. If that never ends, the leader gives up (coordinator/core/control/shards/moves.py).
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic, WallMs
from worker_agent.cluster.replication.core import LONG_AGO
from worker_agent.cluster.replication.interface import ReplicaSettings
from worker_agent.cluster.replication.messages import record_bytes, to_us
from worker_agent.cluster.storage.interface import CopyChunk, LogRecord, StorePosition

WINDOW_RECORDS = 2_048
WINDOW_BYTES = 4 << 20
MESSAGE_RECORDS_MAX = 512
MESSAGE_BYTES_MAX = 1 << 20
"""Limit on the records in one Append, well below the link's message limit. A single record may exceed it."""
COPY_CHUNKS_MAX = 3
"""Maximum number of chunks being read or awaiting an ack, per copy."""
URGENT_HEARTBEAT_S = 0.01
HEARTBEAT_SLOTS = 4
"""Number of evenly spaced send times per heartbeat interval. All shards use them, so heartbeats travel together."""
HEARTBEAT_EARLY_S = 0.002
"""How early a heartbeat may be sent, to allow for timer jitter."""
TAIL_RECORDS_MAX = 4_096
TAIL_BYTES_MAX = 8 << 20
_TRIMMED = LogRecord(0, 0, WallMs(0), b"")
"""Placeholder for a trimmed record, so that its payload is freed immediately."""


class Tail:
    """A cache of the newest log records, which serves up-to-date secondaries without disk reads.

    Invariant: the records are contiguous and end at `last`.
    """

    def __init__(self, last: int) -> None:
        self.last = last
        self._records: list[LogRecord] = []
        self._trimmed = 0
        """Number of placeholders at the front of the list. They are deleted in bulk."""
        self._bytes = 0

    @property
    def first(self) -> int:
        """The first cached sequence number, or `last` + 1 if the cache is empty."""
        return self.last - (len(self._records) - self._trimmed) + 1

    def append(self, record: LogRecord) -> None:
        """Add the next record."""
        self._records.append(record)
        self.last = record.sequence
        self._bytes += record_bytes(record)

    def trim(self, keep_from: int, *, keeps_recent: bool = True) -> None:
        """Evict the records before `keep_from`; with `keeps_recent`, only as many as the limits require."""
        count = len(self._records) - self._trimmed
        count_max = TAIL_RECORDS_MAX if keeps_recent else 0
        while self.last - count + 1 < keep_from and (count > count_max or self._bytes > TAIL_BYTES_MAX):
            self._bytes -= record_bytes(self._records[self._trimmed])
            self._records[self._trimmed] = _TRIMMED
            self._trimmed += 1
            count -= 1
        if self._trimmed > count:
            del self._records[: self._trimmed]
            self._trimmed = 0

    def reset(self, last: int) -> None:
        """Empty the cache and continue after `last`."""
        self._records.clear()
        self.last, self._trimmed, self._bytes = last, 0, 0

    def truncate(self, last: int) -> None:
        """Drop the records after `last`."""
        while self.last > last:
            self._bytes -= record_bytes(self._records.pop())
            self.last -= 1

    def slice(self, first: int, last: int) -> list[LogRecord]:
        """Return one message's worth of records in [first, last], or none if `first` was evicted."""
        if first < self.first:
            return []
        start = self._trimmed + first - self.first
        return fit_message(self._records[start : start + min(last - first + 1, MESSAGE_RECORDS_MAX)])

    def all_from(self, first: int) -> tuple[LogRecord, ...]:
        """Return all cached records from `first` on."""
        return tuple(self._records[self._trimmed + max(first - self.first, 0) :])


def fit_message(records: Sequence[LogRecord]) -> list[LogRecord]:
    """Return the longest prefix that fits in one message, with at least one record."""
    size = 0
    for number, record in enumerate(records):
        size += record_bytes(record)
        if number and (size > MESSAGE_BYTES_MAX or number >= MESSAGE_RECORDS_MAX):
            return list(records[:number])
    return list(records)


class Phase(enum.Enum):
    """A secondary's replication phase. The module docstring lists the transitions."""

    DISCONNECTED = 0
    PROBING = 1
    STREAMING = 2
    STUCK = 3


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """The progress of a copy to a joining replica, for reporting."""

    node_id: str
    rows: int
    bytes: int
    is_complete: bool


@dataclass(slots=True)
class Copy:
    """The sender's state of a copy to a joining replica."""

    start: int
    start_epoch: int
    cursor: bytes
    """The start of the next chunk to read."""
    is_begun: bool = False
    """True once the first chunk was sent, in this attempt or an earlier one."""
    is_reading: bool = False
    is_read: bool = False
    """True when the last chunk has been read."""
    unacknowledged: deque[bytes] = field(default_factory=deque)
    """The `next_cursor` of each chunk that was sent and is not yet acknowledged, oldest first."""
    progress_at: Monotonic = LONG_AGO
    """When a chunk was last sent or acknowledged."""


@dataclass(slots=True)
class Secondary:
    """The progress of one other replica. Invariant: durable < next, and all records sent precede `next`."""

    node_id: str
    phase: Phase = Phase.DISCONNECTED
    is_joining: bool = False
    """Whether this is the target of a move. It gets a copy and the dual writes, but is not in sync yet."""
    is_counted: bool = False
    """Whether the dual writes already wait for this joining replica's acks, and reads need its lease."""
    is_reported: bool = False
    """Whether this joining replica was reported as caught up. `is_counted` must then stay set for this epoch."""
    is_complete: bool = False
    is_different: bool = False
    compared_until: int = 0
    wants_copy: bool = False
    """A joining replica needs a full copy whatever its position: its rows differ, or the primary's log is corrupt."""
    diverged_sequence: int = 0
    """The last sequence number of a joining replica whose log has records outside the shard's history, else 0.

    Such a log (see `Fork`) is replaced by a copy, not continued.
    """
    has_acknowledged: bool = False
    """Whether the secondary has acknowledged an Append since reporting its position.

    If so, its log has no suffix that diverges from the primary's.
    """
    next: int = 1
    previous_epoch: int = 0
    """Epoch of the record before `next`; 0 if the receiver will not check it."""
    durable: int = 0
    applied: int = 0
    unacknowledged: deque[tuple[int, int, Monotonic]] = field(default_factory=deque)
    """(last sequence, bytes, send time) of each unacknowledged Append that carried records."""
    unacknowledged_bytes: int = 0
    behind_since: Monotonic | None = None
    """Send time of the oldest records that the secondary has not acknowledged as durable; None if there are none."""
    is_reading: bool = False
    """A ReadLog for this secondary is pending."""
    answered_us: int = 0
    heard_at_us: int = 0
    """Send time of its latest ack on this stream, on the secondary's clock."""
    heard_at: Monotonic = LONG_AGO
    """Arrival time of the secondary's latest ack, on the local clock."""
    epoch_on_disk: int = 0
    """Highest epoch that the secondary has reported as durable."""
    lease_until: Monotonic = LONG_AGO
    sent_at: Monotonic = LONG_AGO
    sent_us: int = 0
    sent_committed: int = -1
    """The commit point in the latest Append."""
    probe_at: Monotonic = LONG_AGO
    waits_since: Monotonic | None = None
    """Since when the secondary has been disconnected or has owed a response; None if it has answered everything."""
    opening_at: Monotonic = LONG_AGO
    """When the secondary last reported that its store is still opening."""
    progress_at: Monotonic = LONG_AGO
    """When a secondary that joins a serving primary last made progress or was waiting for that primary.

    The `stall_s` timeout counts from this time.
    """
    copy: Copy | None = None
    copy_begun_us: int = 0
    """When the first chunk of the latest copy was sent.

    That chunk wipes the secondary's store, so acks of earlier messages describe data that is gone.
    """
    copied_rows: int = 0
    copied_bytes: int = 0
    has_acknowledged_handoff: bool = False
    """Whether the secondary has acknowledged the Handoff message."""
    stuck_reason: str = ""
    unreadable: str = ""
    """The local read error that stopped its copy, if any."""

    def disconnect(self, now: Monotonic) -> None:
        """Record that the stream has closed."""
        self.phase = Phase.DISCONNECTED
        self.forget_sent()
        if self.waits_since is None:
            self.waits_since = now

    def probe_from(self, now: Monotonic) -> None:
        """Start probing for the secondary's position."""
        self.phase = Phase.PROBING
        self.probe_at = now
        self.forget_sent()
        if self.waits_since is None:
            self.waits_since = now

    @property
    def copy_progress(self) -> CopyProgress:
        """The progress of this secondary's copy."""
        return CopyProgress(self.node_id, self.copied_rows, self.copied_bytes, self.is_complete)

    def assume_position(self, last: int, last_epoch: int) -> None:
        """Start streaming without a probe, because its log is known to end exactly at `last`."""
        self.phase, self.has_acknowledged, self.is_complete = Phase.STREAMING, True, True
        self.durable, self.next, self.previous_epoch = last, last + 1, last_epoch

    def begin_copy(self, now: Monotonic, position: StorePosition) -> None:
        """Start a full copy at the primary's applied position, and stream the log from there."""
        self.copy = Copy(position.applied, position.applied_epoch, b"", progress_at=now)
        self.copied_rows = self.copied_bytes = 0
        self.is_complete = self.is_different = False
        self.compared_until, self.durable = 0, position.applied
        self.next, self.previous_epoch = position.applied + 1, position.applied_epoch

    def forget_sent(self) -> None:
        """Forget the unacknowledged data so that it is sent again."""
        self.unacknowledged.clear()
        self.unacknowledged_bytes = 0
        self.copy = None
        self.heard_at_us = 0
        self.unreadable = ""

    def ahead_reason(self, message: replication_pb2.ShardMessage, last: int) -> str:
        """Return an error message if the secondary has applied records past `last`, the end of the primary's log.

        Applied records were durable on the primary too, so its disk was rolled back or did not honor a sync.
        """
        position = message.position
        is_ahead = position.is_complete and position.applied_sequence > last and not self.is_joining
        if not is_ahead:
            return ""
        return f"{self.node_id} has applied record {position.applied_sequence}, and the log here ends at {last}"

    def record_ack(self, now: Monotonic, acknowledge: replication_pb2.Acknowledge) -> None:
        """Record the lease, clock reading and durable epoch from an ack."""
        self.epoch_on_disk = max(self.epoch_on_disk, acknowledge.epoch_on_disk)
        self.record_lease(now, acknowledge.sent_at_us, acknowledge.answered_at_us, acknowledge.lease_s)

    def record_lease(self, now: Monotonic, sent_at_us: int, answered_at_us: int, lease_s: float) -> None:
        """Record the response to a message sent at `sent_at_us`, with its lease and clock reading."""
        if sent_at_us > self.answered_us:
            self.answered_us = sent_at_us
        if answered_at_us > self.heard_at_us:
            self.heard_at_us, self.heard_at = answered_at_us, now
        if lease_s > 0 and (until := sent_at_us / 1e6 + lease_s) > self.lease_until:
            self.lease_until = Monotonic(until)
        if self.phase is Phase.STREAMING:
            self.waits_since = None if sent_at_us >= self.sent_us else Monotonic(sent_at_us / 1e6)

    def request_heartbeat(self) -> None:
        """Make the next heartbeat due now."""
        self.sent_at = LONG_AGO

    def is_settled(self, last: int) -> bool:
        """Return True if it has answered every message, and knows that the log through `last` is committed."""
        is_current = self.sent_committed == last and self.waits_since is None and self.behind_since is None
        return is_current and self.phase is Phase.STREAMING and not self.is_different

    def note_sent(self, now: Monotonic, now_us: int, records: Sequence[LogRecord]) -> None:
        """Record a sent Append."""
        self.sent_at, self.sent_us = now, now_us
        if self.waits_since is None:
            self.waits_since = now
        if records:
            size = sum(map(record_bytes, records))
            self.next, self.previous_epoch = records[-1].sequence + 1, records[-1].epoch
            self.unacknowledged.append((records[-1].sequence, size, now))
            self.unacknowledged_bytes += size
            if self.behind_since is None:
                self.behind_since = now

    def note_chunk(self, now: Monotonic, copy: Copy, chunk: CopyChunk) -> None:
        """Record a sent copy chunk."""
        if not chunk.cursor:
            self.copy_begun_us, self.compared_until = max(to_us(now), self.sent_us + 1), 0
        copy.cursor, copy.is_begun, copy.is_read, copy.progress_at = chunk.next_cursor, True, chunk.is_last, now
        copy.unacknowledged.append(chunk.next_cursor)
        self.copied_rows += chunk.count
        self.copied_bytes += len(chunk.rows)
        if chunk.is_last and chunk.read_at > copy.start:
            # Send an Append now: the secondary needs the commit point to apply up to `read_at` and finish the copy.
            self.sent_at = LONG_AGO

    def note_durable(self, now: Monotonic, durable: int) -> None:
        """Advance the durable position and free the acknowledged part of the window."""
        if durable <= self.durable:
            return
        self.durable, self.progress_at = durable, now
        while self.unacknowledged and self.unacknowledged[0][0] <= durable:
            self.unacknowledged_bytes -= self.unacknowledged.popleft()[1]
        self.behind_since = self.unacknowledged[0][2] if self.unacknowledged else None

    @property
    def has_room(self) -> bool:
        """Whether the send window has room for more records."""
        return self.next - self.durable <= WINDOW_RECORDS and self.unacknowledged_bytes < WINDOW_BYTES

    def _is_opening(self, now: Monotonic, settings: ReplicaSettings) -> bool:
        """Return True if it recently reported that its store is opening, and `open_timeout_s` has not passed."""
        is_recent = now - self.opening_at <= max(settings.lag_timeout_s, 3 * settings.probe_s)
        return is_recent and self.waits_since is not None and now - self.waits_since <= settings.open_timeout_s

    def lag_reason(self, now: Monotonic, settings: ReplicaSettings) -> str:
        """Return why the secondary should leave the in-sync set, or an empty string."""
        if self.is_different:
            return f"the rows of {self.node_id} differ"
        if self.phase is Phase.STUCK:
            return f"{self.node_id} {self.stuck_reason}"
        if self._is_opening(now, settings):
            return ""
        if self.waits_since is not None and now - self.waits_since > settings.lag_timeout_s:
            is_opening = self.opening_at >= self.waits_since
            return f"{self.node_id} {'takes too long to open its store' if is_opening else 'does not answer'}"
        if self.behind_since is not None and now - self.behind_since > settings.lag_timeout_s:
            return f"{self.node_id} is not persisting replicated data"
        return ""

    def keeps_up(self, now: Monotonic, settings: ReplicaSettings) -> bool:
        """Return True if this joining secondary's digest matches, its lease is valid and it is not lagging.

        The primary may then start to require its acks.
        """
        is_equal = self.is_complete and not self.is_different and self.compared_until > 0
        is_streaming = self.phase is Phase.STREAMING and self.lease_until > now
        return is_equal and is_streaming and not self.lag_reason(now, settings)

    def heartbeat_at(self, settings: ReplicaSettings, *, is_urgent: bool) -> float:
        """Return when the next heartbeat is due, which is sooner while a move waits for this secondary.

        Times are rounded down to slots shared by all shards, so that many heartbeats and their acks share a frame.
        """
        if self.copy is not None and not self.copy.is_begun:
            return math.inf  # The first chunk must be sent first.
        if self.sent_at == LONG_AGO:
            return LONG_AGO
        if is_urgent:
            return self.sent_at + URGENT_HEARTBEAT_S
        has_all_rows = self.is_complete or (self.copy is not None and self.copy.is_read)
        if self.is_joining and has_all_rows and not self.is_reported:
            return self.sent_at + settings.probe_s
        slot_s = settings.heartbeat_s / HEARTBEAT_SLOTS
        due = self.sent_at + settings.heartbeat_s + HEARTBEAT_EARLY_S
        return math.floor(due / slot_s) * slot_s - HEARTBEAT_EARLY_S

    def refresh_stall_timer(self, now: Monotonic) -> None:
        """Restart the stall timer if it is unset or the secondary is waiting for a local read."""
        copy = self.copy
        waits_for_primary = self.is_reading or (copy is not None and copy.is_reading and not copy.unacknowledged)
        if waits_for_primary or self.progress_at == LONG_AGO:
            self.progress_at = now

    def stall_reason(self, now: Monotonic, stall_s: float) -> str:
        """Return why a joining replica should be abandoned, or an empty string."""
        if self.phase is Phase.STUCK:
            return f"{self.node_id} {self.stuck_reason}"
        if self.is_reported or self.progress_at == LONG_AGO or now - self.progress_at <= stall_s:
            return ""
        match self.phase:
            case Phase.DISCONNECTED:
                why = "cannot be reached"
            case Phase.PROBING if self.copy is None and self.opening_at > self.progress_at:
                why = "has not opened its store"
            case Phase.STREAMING if self.is_different:
                why = "has different rows"
            case _:
                why = "is not persisting replicated data"
        return f"{self.node_id} made no progress for {stall_s:g} s: it {why}"
