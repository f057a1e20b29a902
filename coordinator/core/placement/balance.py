"""Move replicas until every worker's replica count is within its *band*, the acceptable range (shares.py).

Each movable shard is matched with the target that the ring prefers, and matches are applied in order of ring distance.
A new worker therefore gets the shards it would have had from the start, and plans are deterministic. Replicas move:

1. from workers above their band to workers being filled;
2. from workers above their fair share to workers being filled;
3. from workers within their band to workers still below it;
4. from workers above their band to any worker with room.

A worker below its band is filled to its fair share. The budgets may spread this over several rounds, so the target of a
balance move counts as being filled until the move cooldown ends. An overloaded worker is only reduced to the top of its
band.

Balancing terminates and cannot oscillate: steps 1 and 4 reduce the total excess, steps 2 and 3 reduce the total
deficit, and no step takes a worker out of its band.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from coordinator.common.model import MoveKind, MovePhase, Shard
from coordinator.common.model.formatting import format_names
from coordinator.core.placement.projection import FAIR, FULL, LOW, Projection
from coordinator.core.placement.ring import Ring, shard_position

SUBSET_SHARE_MAX = 0.25
"""The fraction of eligible workers below which move targets get a ring of their own, which is faster to search."""

Predicate = Callable[[str], bool]


def balance(projection: Projection) -> None:
    """Plan the moves that bring every worker's replica count into its acceptable range (`Band`)."""
    if not projection.replicas or len(projection.eligible) < 2:
        return
    _Balancer(projection).run()


class _Balancer:
    """The state of one balancing pass."""

    def __init__(self, projection: Projection) -> None:
        self._projection = projection
        self._movable: dict[str, list[Shard]] | None = None
        self._cooldown_count = 0
        """Number of shards skipped because they moved recently."""

    def run(self) -> None:
        projection = self._projection
        filling = self._being_filled()

        def is_over(name: str) -> bool:
            return projection.load[name] > projection.bands[name].high

        def is_under(name: str) -> bool:
            return projection.level[name] == LOW

        def needs_more(name: str) -> bool:
            return name in filling and projection.load[name] < projection.bands[name].goal

        if filling:
            self._match(is_over, needs_more)
            self._match(lambda name: projection.load[name] > projection.bands[name].goal, needs_more)
            self._match(lambda name: projection.load[name] > projection.bands[name].low, is_under)
        if any(is_over(name) for name in projection.eligible):
            self._match(is_over, lambda name: projection.level[name] <= FAIR)
            self._match(is_over, lambda name: projection.level[name] != FULL)
        self._explain()

    def _being_filled(self) -> set[str]:
        projection = self._projection
        filling = {name for name in projection.eligible if projection.level[name] == LOW}
        for move in chain(projection.state.moves.values(), projection.state.ended_moves.values()):
            if (
                move.kind is not MoveKind.BALANCE
                or move.phase is MovePhase.ABORTED
                or move.target not in projection.eligible
            ):
                continue
            if not move.has_ended or projection.is_recent(max(move.phase_since_ms, move.started_ms)):
                filling.add(move.target)
        return filling

    def _movable_by_worker(self) -> dict[str, list[Shard]]:
        """Return the movable shards on each worker."""
        if self._movable is None:
            self._movable = {name: [] for name in self._projection.eligible}
            for shard in self._projection.movable_shards():
                if self._projection.in_cooldown(shard):
                    self._cooldown_count += 1
                elif self._projection.is_serving(shard.primary):
                    for name in shard.in_sync:
                        if name in self._movable:
                            self._movable[name].append(shard)
        return self._movable

    def _match(self, is_source: Predicate, is_target: Predicate) -> None:
        """Plan moves until no valid pair of source and target remains."""
        projection = self._projection
        while True:
            sources = [name for name in projection.eligible if is_source(name)]
            targets = frozenset(
                name for name in projection.eligible if is_target(name) and name not in projection.constrained
            )
            if not sources or not targets:
                return
            applied = 0
            for _, shard_id, source, target, shard in self._candidates(sources, targets):
                if shard_id not in projection.busy and is_source(source) and is_target(target):
                    projection.add(shard, source, target, MoveKind.BALANCE, self._reason(source, target))
                    applied += 1
            if not applied:
                return

    def _candidates(self, sources: list[str], targets: frozenset[str]) -> list[tuple[int, int, str, str, Shard]]:
        """Return (distance, shard id, source, target, shard) for each possible move, nearest first."""
        projection = self._projection
        use_subset = len(targets) < SUBSET_SHARE_MAX * len(projection.eligible)
        ring = projection.ring.subset(targets) if use_subset else projection.ring
        target_domains = {projection.domains[name] for name in targets}
        movable = self._movable_by_worker()
        candidates: list[tuple[int, int, str, str, Shard]] = []
        for source in sources:
            for shard in movable[source]:
                if shard.id not in projection.busy:
                    found = self._best_target(ring, shard, source, targets, target_domains)
                    if found is not None:
                        candidates.append((found[0], shard.id, source, found[1], shard))
        candidates.sort(key=lambda candidate: candidate[:3])
        return candidates

    def _best_target(
        self, ring: Ring, shard: Shard, source: str, targets: frozenset[str], target_domains: set[str]
    ) -> tuple[int, str] | None:
        """Return (distance, worker) for the preferred target that does not reduce the shard's spread across zones."""
        projection = self._projection
        domains = projection.domains
        blocked = projection.blocked_by(shard.in_sync, leaving=source)
        others = {projection.domain(name) for name in shard.in_sync if name != source}
        if len(others | {projection.domain(source)}) > len(others):
            if target_domains <= others:
                return None
            return ring.first(
                shard_position(shard.lo),
                lambda name: name in targets and name not in blocked and domains[name] not in others,
            )
        if len(targets) <= len(blocked) and targets.issubset(blocked):
            return None
        return ring.first(shard_position(shard.lo), lambda name: name in targets and name not in blocked)

    def _reason(self, source: str, target: str) -> str:
        projection = self._projection
        band = projection.bands[target]
        if projection.load[source] > projection.bands[source].high:
            return f"{source} holds {projection.load[source]} copies, its bound is {projection.bands[source].high}"
        return f"{target} holds {projection.load[target]} copies, its fair share is {band.fair:.1f}"

    def _explain(self) -> None:
        """Record why each remaining worker is outside its band."""
        projection = self._projection
        stalled = [
            name
            for name in sorted(projection.stalled)
            if name in projection.eligible and projection.load[name] < projection.bands[name].low
        ]
        for name in stalled:
            projection.refusals.add(
                "stalled",
                f"{name} receives no shards because the last copy to it stalled; check its address and disk with "
                "`clusterctl status check`, and see `clusterctl events`",
                (name,),
            )
        total = sum(projection.load[name] for name in projection.eligible)
        if total < sum(projection.bands[name].low for name in projection.eligible):
            return
        cooldown = (
            f"{self._cooldown_count} shards moved less than {projection.settings.move_cooldown_s:g} s ago"
            if self._cooldown_count
            else ""
        )
        busy_workers = projection.busy_workers()
        # Current moves may enable further ones, so busy workers are left to the next plan.
        unbalanced = [
            name
            for name in sorted(projection.eligible)
            if name not in busy_workers
            and name not in projection.constrained
            and not projection.bands[name].low <= projection.load[name] <= projection.bands[name].high
        ]
        if not unbalanced:
            return
        if len(unbalanced) == 1:
            load, band = projection.load[unbalanced[0]], projection.bands[unbalanced[0]]
            bound = f"above its bound of {band.high}" if load > band.high else f"below its bound of {band.low}"
            what = f"{unbalanced[0]} holds {load} copies, {bound}"
        else:
            what = f"{len(unbalanced)} workers ({format_names(unbalanced)}) are outside their load bounds"
        if cooldown or busy_workers:
            projection.refusals.defer(f"{what}: {cooldown or 'other moves must finish first'}")
        elif stalled:
            projection.refusals.defer(f"{what}: waiting for {format_names(stalled)}")
        else:
            projection.refusals.add("unbalanced", f"{what}: every move would break a rule or another worker's bound")
