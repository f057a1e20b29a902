"""Raft monitoring statistics, cheap enough to update on the hot path."""

from __future__ import annotations

import statistics
from bisect import bisect_left
from collections import Counter, deque
from dataclasses import dataclass, field

from coordinator.core.raft.protocol.clocks import ClockStats
from coordinator.core.raft.transport.frames import Message

SYNC_BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0)
"""Bucket bounds for fsync latency: 0.1 ms is a good NVMe disk, 10 ms a spinning one, 1 s a failing one."""
RECENT_SYNCS, RECENT_S = 5, 60.0


class RecentSyncs:
    """The durations of the last `RECENT_SYNCS` fsyncs of the Raft log.

    All masters sync the same entries, so the durations can be compared between masters.
    """

    def __init__(self) -> None:
        self._durations_s: deque[float] = deque(maxlen=RECENT_SYNCS)
        self._ends_s: deque[float] = deque(maxlen=RECENT_SYNCS)

    def observe(self, started_s: float, ended_s: float) -> None:
        """Record one sync."""
        self._durations_s.append(ended_s - started_s)
        self._ends_s.append(ended_s)

    def median_ms(self, now_s: float) -> float:
        """Return the median duration, or 0 if there were too few syncs in the last `RECENT_S`."""
        if len(self._ends_s) < RECENT_SYNCS or self._ends_s[0] < now_s - RECENT_S:
            return 0.0
        return 1_000 * statistics.median(self._durations_s)


class DurationHistogram:
    """A histogram of durations in seconds. Invariant: `counts` has one bucket per bound, plus an overflow bucket."""

    def __init__(self, bounds: tuple[float, ...] = SYNC_BOUNDS_S) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum_s = 0.0

    def observe(self, seconds: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.sum_s += seconds

    def buckets(self) -> list[tuple[str, float]]:
        """Return `(upper bound, cumulative count)` pairs in ascending order, ending with "+Inf"."""
        total = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip((*map(str, self.bounds), "+Inf"), self.counts, strict=True):
            total += count
            buckets.append((bound, total))
        return buckets


def message_type(message: Message) -> str:
    """Return a message's metric label. PySyncObj uses one type for both appends and snapshot chunks."""
    return "install_snapshot" if "serialized" in message else str(message["type"])


@dataclass(slots=True)
class Traffic:
    """Counts of peer messages, by type."""

    sent: Counter[str] = field(default_factory=Counter)
    received: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class SnapshotStats:
    """The newest snapshot on disk."""

    index: int = 0
    """Index of the last log entry that the snapshot includes, or 0 if there is no snapshot."""
    size_bytes: int = 0
    state_unix_s: float = 0.0
    """Timestamp of the newest log entry that the snapshot includes, in Unix seconds."""


@dataclass(frozen=True, slots=True)
class RaftStats:
    """Monitoring details that supplement `RaftStatus`."""

    last_index: int
    """Index of the last log entry."""
    commit_index: int
    applied_index: int
    has_lease: bool
    elections: int
    """Elections started by this process."""
    pre_votes: int
    """Pre-vote rounds started by this process."""
    syncs: DurationHistogram
    """The log's fsync latency."""
    traffic: Traffic
    proposals: int
    """Number of commands proposed on this master that still await a result."""
    queued_bytes: dict[str, int]
    """Size of each connected peer's send queue, by id."""
    peer_lag: dict[str, int]
    """Number of log entries that each follower has not acknowledged, by master id. Empty except on the leader."""
    snapshot: SnapshotStats
    clocks: ClockStats
