"""The latest shard statistics: soft state shared by the leader's controllers.

Only reports from a shard's current primary count. Copy progress is turned into a smoothed rate and a time estimate.
Both reset when the copy restarts.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic, Move, MovePhase, Shard
from coordinator.common.model.formatting import format_names
from coordinator.core.control.interface import Applied, Event, StatsReported
from coordinator.core.machine.state import MoveChanged, ShardChanged, State

SMOOTHING = 0.5
"""The weight of the newest sample in the exponential moving average of a shard copy's speed.

With a report every few seconds, the average follows a change within ten seconds.
"""


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """The copy progress of a move. See `MoveProgress` in cluster.proto for the fields."""

    move_id: int
    copied_rows: int
    copied_bytes: int
    copy_rows: int
    bytes_per_s: float
    """The smoothed speed of the copy; 0 if unknown."""
    remaining_s: float
    """The estimated seconds until the copy finishes; negative if unknown."""


@dataclass(frozen=True, slots=True)
class CorruptCopy:
    """A shard's last replica, which has corrupt rows and still serves the intact ones."""

    shard_id: int
    node_id: str
    corruption: str


@dataclass(slots=True)
class _Copy:
    at: Monotonic
    rows: int
    bytes: int
    rows_per_s: float = 0.0
    bytes_per_s: float = 0.0


class StatsTracker:
    """The latest statistics of each shard. Call `take` with each event before the controllers see that event."""

    def __init__(self) -> None:
        self._stats: dict[int, tuple[str, session_pb2.ShardStats]] = {}
        self._copies: dict[int, _Copy] = {}

    def take(self, now: Monotonic, event: Event) -> None:
        """Store reported statistics, and forget deleted shards and finished copies.

        Statistics must come from the worker's current session.
        """
        match event:
            case StatsReported():
                for stats in event.stats:
                    self._stats[stats.shard_id] = (event.node_id, stats)
                    self._update_rates(now, stats)
            case Applied():
                for change in event.changes:
                    if isinstance(change, ShardChanged) and change.after is None and change.before is not None:
                        self._stats.pop(change.before.id, None)
                        self._copies.pop(change.before.id, None)
                    elif isinstance(change, MoveChanged) and change.after.phase is not MovePhase.COPYING:
                        self._copies.pop(change.after.shard_id, None)
            case _:
                pass

    def _update_rates(self, now: Monotonic, stats: session_pb2.ShardStats) -> None:
        before = self._copies.get(stats.shard_id)
        if not stats.copy_rows:
            self._copies.pop(stats.shard_id, None)
        elif before is None or stats.copied_rows < before.rows or stats.copied_bytes < before.bytes:
            self._copies[stats.shard_id] = _Copy(now, stats.copied_rows, stats.copied_bytes)
        elif now > before.at:
            elapsed_s = now - before.at
            rows_per_s = (stats.copied_rows - before.rows) / elapsed_s
            bytes_per_s = (stats.copied_bytes - before.bytes) / elapsed_s
            if before.bytes_per_s:
                rows_per_s = SMOOTHING * rows_per_s + (1 - SMOOTHING) * before.rows_per_s
                bytes_per_s = SMOOTHING * bytes_per_s + (1 - SMOOTHING) * before.bytes_per_s
            self._copies[stats.shard_id] = _Copy(now, stats.copied_rows, stats.copied_bytes, rows_per_s, bytes_per_s)

    def of(self, shard: Shard) -> session_pb2.ShardStats | None:
        """Return the latest statistics from the shard's current primary, if any."""
        node_id, stats = self._stats.get(shard.id, ("", None))
        return stats if node_id == shard.primary else None

    def rate_of(self, shard: Shard) -> float:
        """Return a shard's operations per second. Until a new primary has reported, that of the previous one."""
        _, stats = self._stats.get(shard.id, ("", None))
        return stats.operations_per_s if stats is not None else 0.0

    def corrupt_copies(self, state: State) -> tuple[CorruptCopy, ...]:
        """Return the corrupt last replicas that are still serving, sorted by shard id."""
        found = [
            CorruptCopy(shard_id, node_id, stats.corruption)
            for shard_id, (node_id, stats) in self._stats.items()
            if stats.corruption and (shard := state.shards.get(shard_id)) is not None and shard.primary == node_id
        ]
        return tuple(sorted(found, key=lambda copy: copy.shard_id))

    def problems(self, state: State) -> tuple[str, ...]:
        """Return warnings about users near a state limit, and about enabled loop tasks that no cron job runs."""
        return (*self._users_near_limit(state), *self._loops_without_job(state))

    def _loops_without_job(self, state: State) -> tuple[str, ...]:
        tasks: set[str] = set()
        for shard_id, (node_id, stats) in self._stats.items():
            if stats.loops_without_job and shard_id in state.shards and state.shards[shard_id].primary == node_id:
                tasks.update(stats.loops_without_job)
        if not tasks:
            return ()
        return (
            f"users have enabled loops that no job runs: {format_names(sorted(tasks))}; use `clusterctl cron resume` "
            'if the job is paused, or else give the task its times, as in @app.task(loop="@hourly")',
        )

    def _users_near_limit(self, state: State) -> tuple[str, ...]:
        found = [
            stats
            for shard_id, (node_id, stats) in self._stats.items()
            if stats.users_near_limit and (shard := state.shards.get(shard_id)) and shard.primary == node_id
        ]
        if not found:
            return ()
        fullest = max(found, key=lambda stats: stats.fullest_user_percent)
        others = sum(stats.users_near_limit for stats in found) - 1
        return (
            f"user {fullest.fullest_user!r} has used {fullest.fullest_user_percent}% of a state limit"
            f"{f' ({others:,} more at 80% or above)' if others else ''}: see `clusterctl state describe`, then trim "
            "or delete keys, or raise [state] user_bytes_max or user_keys_max",
        )

    def progress(self, state: State, move: Move) -> CopyProgress | None:
        """Return a move's copy progress, or None if it is not copying or has not reported."""
        shard = state.shards.get(move.shard_id)
        stats = self.of(shard) if shard is not None else None
        copy = self._copies.get(move.shard_id)
        if move.phase is not MovePhase.COPYING or stats is None or copy is None:
            return None
        left_rows = max(0, stats.copy_rows - stats.copied_rows)
        return CopyProgress(
            move_id=move.id,
            copied_rows=stats.copied_rows,
            copied_bytes=stats.copied_bytes,
            copy_rows=stats.copy_rows,
            bytes_per_s=copy.bytes_per_s,
            remaining_s=left_rows / copy.rows_per_s if copy.rows_per_s > 0 else -1.0,
        )
