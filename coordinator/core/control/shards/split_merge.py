"""Split large shards and merge small adjacent ones, based on their primaries' statistics.

A shard with more than `users_max` users or SPLIT_BYTES is split at its median. Two adjacent shards that together stay
below `merge_below_users` and MERGE_BYTES_MAX for `merge_after_s` are merged. If their replicas differ, the upper shard
is first moved to the lower shard's workers.

- Hysteresis: the limits for a merge are at most half of those for a split, so the halves of a split do not qualify for
  a merge. A pair must also stay small for a while.
- The shard count never falls below the configured initial count.
- At most `SPLITS_MERGES_MAX` run at once. Each makes its shards unavailable while their data is copied, so none above
  SPLIT_BYTES_MAX starts automatically. After a rollback, the shard backs off exponentially.
- Nothing starts while rebalancing is paused, or for a shard that is quarantined, under-replicated or moving.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.api.v1.session_pb2 import ShardStats
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind, MovePhase, Shard, WallMs
from coordinator.common.model.move import MERGE_REASON_V1
from coordinator.common.model.shard import SPLIT_BYTES
from coordinator.common.runtime.backoff import backoff_s
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, StatsReported, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import MoveChanged, RowChanged, ShardChanged, State

SPLIT_BYTES_MAX = 256 << 20
"""Size limit for automatic splits: about three seconds of unavailability at 100 MB/s. An operator can run larger ones
at a quiet time with `clusterctl shards split`.
"""
MERGE_BYTES_MAX = SPLIT_BYTES // 2
BACKOFF_S = 60.0
"""Initial backoff after a rollback. It doubles with each failure."""
BACKOFF_S_MAX = 3600.0
CHECK_S = 5.0
"""Polling interval for pending splits and merges."""
CANDIDATES_PER_EVENT_MAX = 256
CHECK_S_PER_CANDIDATE = 0.000_1
"""The minimum interval between searches for a split or merge to start, in seconds per candidate shard or pair.

It applies above `CANDIDATES_PER_EVENT_MAX` candidates, when sorting them all after every report would be too slow.
"""
SPLITS_MERGES_MAX = 1


class SplitMergeControl:
    """Proposes automatic splits and merges."""

    def __init__(
        self,
        state: State,
        settings: PlacementSettings,
        stats: StatsTracker,
        tokens: Tokens,
        is_damped: Callable[[Monotonic], bool] = lambda now: False,
    ) -> None:
        self._is_damped = is_damped
        self._state = state
        self._settings = settings
        self._stats = stats
        self._proposals = Proposals("split_merge", tokens)
        self._large: set[int] = set()
        self._oversized: set[int] = set()
        """Shards that were last reported with more than SPLIT_BYTES_MAX."""
        self._next_check_at = Monotonic(float("-inf"))
        self._small_since: dict[tuple[int, int], Monotonic] = {}
        """When each pair of adjacent shards became small enough to merge."""
        self._backoffs: dict[int, tuple[Monotonic, int]] = {}
        """End of the backoff and number of failed attempts, by shard id."""
        self._wake_at: Monotonic | None = None

    # Built on first use, because the start of a term must be short.

    @cached_property
    def _by_lo(self) -> dict[int, int]:
        return {shard.lo: shard.id for shard in self._state.shards.values()}

    @cached_property
    def _by_hi(self) -> dict[int, int]:
        return {shard.hi: shard.id for shard in self._state.shards.values()}

    def problems(self) -> tuple[str, ...]:
        """Return a warning if shards are too large to split automatically."""
        shards = (self._state.shards.get(shard_id) for shard_id in sorted(self._oversized))
        large = [stats for shard in shards if shard and (stats := self._stats.of(shard))]
        if not large:
            return ()
        # A shard of one user needs no action, so it must not hide one that does.
        stats = max(large, key=lambda each: (_stored_users(each) > 1, each.bytes))
        cause = f", most of it of user {stats.dominant_user!r}" if stats.dominant_user else ""
        more = f" ({len(large) - 1} more also too large)" if len(large) > 1 else ""
        advice = (
            f"splitting makes it unavailable for seconds, so run `clusterctl shards split {stats.shard_id}` at a quiet "
            "time"
            if _stored_users(stats) > 1
            else "one user cannot be split, and the shard is slow to move; trim the user's data, or set [blobs] url"
        )
        return (f"shard {stats.shard_id} has {stats.bytes >> 20:,} MiB{cause}{more}: {advice}",)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        is_relevant = False
        match event:
            case Applied():
                self._state = event.state
                # Feature tables change hundreds of times a second, and checking all pairs is slow.
                is_relevant = any(not isinstance(change, RowChanged) for change in event.changes)
                for change in event.changes:
                    if isinstance(change, ShardChanged):
                        self._on_shard_changed(change)
                    elif isinstance(change, MoveChanged):
                        self._on_move_changed(now, change)
            case StatsReported():
                is_relevant = True
                for stats in event.stats:
                    self._on_stats(now, stats.shard_id)
            case ProposalEnded():
                is_relevant = self._proposals.end(now, event) is not None
            case _:
                pass
        return self._step(now) if is_relevant else Reaction((), self._wake_at)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        return self._step(now)

    def _on_shard_changed(self, change: ShardChanged) -> None:
        before, after = change.before, change.after
        if after is not None and before is None:
            self._by_lo[after.lo], self._by_hi[after.hi] = after.id, after.id
        elif before is not None and after is None:
            for ends, at in ((self._by_lo, before.lo), (self._by_hi, before.hi)):
                if ends.get(at) == before.id:
                    del ends[at]
            self._large.discard(before.id)
            self._oversized.discard(before.id)
            self._backoffs.pop(before.id, None)
            for pair in [pair for pair in self._small_since if before.id in pair]:
                del self._small_since[pair]

    def _on_move_changed(self, now: Monotonic, change: MoveChanged) -> None:
        move = change.after
        if move.serves_split_or_merge and move.phase is MovePhase.ABORTED:
            for shard_id in move.shard_ids:
                failures = self._backoffs.get(shard_id, (now, 0))[1] + 1
                delay_s = backoff_s(failures, BACKOFF_S, BACKOFF_S_MAX)
                self._backoffs[shard_id] = (Monotonic(now + delay_s), failures)

    def _on_stats(self, now: Monotonic, shard_id: int) -> None:
        shard = self._state.shards.get(shard_id)
        if shard is None:
            return
        count, size_bytes = self._users(shard) or 0, self._bytes(shard)
        is_large = count > self._settings.users_max or (count > 1 and size_bytes > SPLIT_BYTES)
        if is_large and size_bytes <= SPLIT_BYTES_MAX:
            self._large.add(shard_id)
        else:
            self._large.discard(shard_id)
        if size_bytes > SPLIT_BYTES_MAX:
            self._oversized.add(shard_id)
        else:
            self._oversized.discard(shard_id)
        if len(self._state.shards) <= self._settings.shards:
            self._small_since.clear()  # No merge is allowed.
            return
        for lower_id, upper_id in ((self._by_hi.get(shard.lo), shard_id), (shard_id, self._by_lo.get(shard.hi))):
            if lower_id is None or upper_id is None:
                continue
            pair = [self._state.shards[member] for member in (lower_id, upper_id)]
            known = [users for member in pair if (users := self._users(member)) is not None]
            is_small = sum(map(self._bytes, pair)) <= MERGE_BYTES_MAX
            if len(known) == 2 and sum(known) < self._settings.merge_below_users and is_small:
                self._small_since.setdefault((lower_id, upper_id), now)
            else:
                self._small_since.pop((lower_id, upper_id), None)

    def _users(self, shard: Shard) -> int | None:
        """Return the shard's user count, or None if it is unknown or the shard is corrupt."""
        stats = self._stats.of(shard)
        return _stored_users(stats) if stats is not None and not stats.corruption else None

    def _bytes(self, shard: Shard) -> int:
        stats = self._stats.of(shard)
        return stats.bytes if stats is not None else 0

    # Decisions

    def _step(self, now: Monotonic) -> Reaction:
        if now < self._next_check_at:
            self._wake_at = self._next_check_at
            return Reaction((), self._wake_at)
        if (candidates := len(self._large) + len(self._small_since)) > CANDIDATES_PER_EVENT_MAX:
            self._next_check_at = Monotonic(now + candidates * CHECK_S_PER_CANDIDATE)
        self._wake_at = None
        if not self._large and not self._small_since:
            return Reaction()
        actions: list[Action] = []
        if not self._state.settings.rebalance_paused and not self._is_damped(now):
            actions += self._split(now)
            actions += self._merge(now)
        merge_times = [Monotonic(since + self._settings.merge_after_s) for since in self._small_since.values()]
        later = [at for at in merge_times if at > now]
        waits = bool(self._large) or len(later) < len(merge_times)
        self._wake_at = earliest(*later, Monotonic(now + CHECK_S) if waits else None)
        return Reaction(tuple(actions), self._wake_at)

    def _free_slots(self) -> int:
        """Return how many more splits and merges may start."""
        running = sum(move.serves_split_or_merge for move in self._state.moves.values())
        return SPLITS_MERGES_MAX - running - len(self._proposals)

    def _may_start(self, now: Monotonic, shard: Shard) -> bool:
        node = self._state.nodes[shard.primary] if shard.primary else None
        is_replicated = len(shard.in_sync) >= self._state.settings.replicas and not shard.absent
        return (
            node is not None
            and node.is_serving
            and is_replicated
            and shard.may_change
            and not shard.restoring_from
            and not shard.parents
            and shard.id not in self._state.move_of_shard
            and now >= self._backoffs.get(shard.id, (now, 0))[0]
        )

    def _split(self, now: Monotonic) -> Iterator[Action]:
        """Propose splits, largest shard first, because a shard above `SPLIT_BYTES_MAX` is not split automatically."""
        shards = self._state.shards
        for shard_id in sorted(self._large, key=lambda shard_id: (-self._bytes(shards[shard_id]), shard_id)):
            if self._free_slots() <= 0:
                return
            shard = self._state.shards[shard_id]
            stats = self._stats.of(shard)
            if stats is None or not shard.lo < stats.median_hash < shard.hi or not self._may_start(now, shard):
                continue
            split = command_pb2.SplitShard(
                shard_id=shard_id,
                at=stats.median_hash,
                expected_epoch=shard.epoch,
                reason=f"{stats.bytes >> 20} MiB exceed the limit of {SPLIT_BYTES >> 20}"
                if stats.bytes > SPLIT_BYTES
                else f"{_stored_users(stats)} users exceed the limit of {self._settings.users_max}",
            )
            command = command_pb2.Command(split_shard=split)
            yield from self._proposals.propose(now, self._state.index, str(shard_id), command)

    def _size(self, shard_id: int) -> int:
        return self._users(self._state.shards[shard_id]) or 0

    def _merge(self, now: Monotonic) -> Iterator[Action]:
        """Propose merges, starting with the pair that has been small the longest."""
        spare = len(self._state.shards) - self._settings.shards
        for (lower_id, upper_id), since in sorted(self._small_since.items(), key=lambda item: (item[1], item[0])):
            if now < since + self._settings.merge_after_s or spare <= 0 or self._free_slots() <= 0:
                return
            lower, upper = self._state.shards[lower_id], self._state.shards[upper_id]
            if not self._may_start(now, lower) or not self._may_start(now, upper):
                continue
            users = self._size(lower_id) + self._size(upper_id)
            if lower.in_sync == upper.in_sync:
                merge = command_pb2.MergeShards(
                    lower_shard_id=lower_id,
                    upper_shard_id=upper_id,
                    reason=f"{users} users together for {self._settings.merge_after_s:g} s",
                )
                command: command_pb2.Command | None = command_pb2.Command(merge_shards=merge)
                spare -= 1
            else:
                command = self._align(lower, upper)
            if command is not None:
                yield from self._proposals.propose(now, self._state.index, str(upper_id), command)

    def _align(self, lower: Shard, upper: Shard) -> command_pb2.Command | None:
        """Return a command that moves one replica of the upper shard to a worker of the lower shard."""
        targets = [name for name in lower.in_sync if name not in upper.in_sync]
        sources = [name for name in upper.in_sync if name not in lower.in_sync]
        is_free = len(self._state.moves) < self._settings.moves_max
        if not targets or not sources or not is_free or not self._state.nodes[targets[0]].may_receive:
            return None
        # If the target's machine holds the shard already, only that replica can move to it.
        nodes = self._state.nodes
        beside_target = [name for name in sources if nodes[name].machine == nodes[targets[0]].machine]
        start = command_pb2.StartMove(
            shard_id=upper.id,
            source=(beside_target or sources)[0],
            target=targets[0],
            kind=types_pb2.MoveKind.ValueType(MoveKind.BALANCE.value),
            reason=f"{MERGE_REASON_V1} {lower.id}",
            prepares_merge=True,
            expected_epoch=upper.epoch,
        )
        return command_pb2.Command(start_move=start)


def _stored_users(stats: ShardStats) -> int:
    """Return a shard's user count, including reserved internal users, whose rows take just as long to copy."""
    return stats.users + stats.reserved_users
