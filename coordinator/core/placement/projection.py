"""The projected placement after all running and planned moves have finished.

Each planning step reads and updates the projection, so it sees earlier decisions and the plan never overshoots. A shard
with a running or planned move is busy and gets no further move.

A worker's *band* is its range of acceptable replica counts (shares.py). An *eligible* worker may receive shards.
The bottom of a band counts both eligible workers and lost workers within the repair delay, so a short outage does not
make the others look underloaded. The top counts only eligible workers, so there is always room for repairs.

Invariant: between calls, `load` and `primaries` equal the counts implied by `holders` and `primary`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import UNSET_MS, Move, MoveKind, Node, NodeState, Shard, WallMs
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Exclusions, PlannedMove, Refusals
from coordinator.core.placement.ring import Ring, RingMember, shard_position
from coordinator.core.placement.shares import Band, band_around, fair_shares

LOW, FAIR, OPEN, FULL = range(4)
"""A worker's load level: its replica count is below `Band.low`, below `middle`, below `high`, or at least `high`."""
POOL_SMALL = 8
"""The maximum number of candidate workers for which comparing ring distances is faster than walking the ring."""

RingFactory = Callable[[tuple[RingMember, ...]], Ring]
"""Returns the cached ring for a set of members."""


@dataclass(frozen=True, slots=True)
class _Times:
    now_ms: WallMs
    repair_delay_ms: int
    cooldown_ms: int


def is_draining(node: Node) -> bool:
    """Return whether the worker must give up its shards and jobs. That includes one restarted as stateless."""
    return node.drain_requested or node.state is NodeState.DRAINING or node.is_stateless


def ring_member(node: Node) -> RingMember:
    """Convert a worker to a ring member."""
    return RingMember(node.id, node.zone, node.weight, first_worker=node.first_worker)


def _find_neighbours(nodes: Collection[Node]) -> dict[str, set[str]]:
    """Return, by worker id, the other workers on the same machine. A worker that is alone on its machine is omitted."""
    by_machine: dict[str, set[str]] = {}
    for node in nodes:
        by_machine.setdefault(node.machine, set()).add(node.id)
    return {name: workers - {name} for workers in by_machine.values() if len(workers) > 1 for name in workers}


class Projection:
    """The placement of shards as it will be once all running and planned moves have finished.

    Fair shares are computed for `shard_count` shards, by default the assigned ones.
    """

    def __init__(
        self,
        state: State,
        settings: PlacementSettings,
        now_ms: WallMs,
        get_ring: RingFactory,
        shard_count: int | None = None,
        *,
        exclusions: Exclusions = Exclusions(),  # noqa: B008 - frozen
    ) -> None:
        self.state = state
        self.settings = settings
        self.replicas = state.settings.replicas
        self.refusals = Refusals()
        self.planned: list[PlannedMove] = []
        self.wake_ms: WallMs | None = None
        self._times = _Times(now_ms, round(settings.repair_delay_s * 1_000), round(settings.move_cooldown_s * 1_000))
        self.nodes = dict(sorted(state.nodes.items()))
        self.shards = [shard for _, shard in sorted(state.shards.items()) if shard.in_sync]
        self._holders: dict[int, tuple[str, ...]] = {}
        self._primary: dict[int, str] = {}
        self.busy: set[int] = set()
        self.constrained = exclusions.constrained | exclusions.stalled | exclusions.unwritable
        self.stalled, self.unwritable, self.unreadable = (
            exclusions.stalled,
            exclusions.unwritable,
            exclusions.unreadable,
        )
        self.eligible = {
            node.id: ring_member(node) for node in self.nodes.values() if node.may_receive and not is_draining(node)
        }
        self.machine_count = len({member.machine for member in self.eligible.values()})
        """The number of machines with an eligible worker."""
        self._neighbours = _find_neighbours(self.nodes.values())
        self.domains = {node.id: ring_member(node).domain for node in self.nodes.values()}
        self._serving = {node.id for node in self.nodes.values() if node.is_serving}
        self._get_ring = get_ring
        self._ring: Ring | None = None
        self._count_loads()
        self._set_bands(len(self.shards) if shard_count is None else shard_count)
        self.has_zones = len({member.domain for member in self.eligible.values()}) < self.machine_count

    @property
    def ring(self) -> Ring:
        """The ring of eligible workers, built on first use."""
        if self._ring is None:
            self._ring = self._get_ring(tuple(self.eligible.values()))
        return self._ring

    def _count_loads(self) -> None:
        replicas: Counter[str] = Counter()
        primaries: Counter[str] = Counter()
        absent: set[str] = set()
        for shard in self.shards:
            for name in shard.in_sync:
                replicas[name] += 1
            primaries[shard.primary] += 1
            if shard.absent:
                absent.update(shard.absent)
        self.absent = absent
        self.load_before, self.primaries_before = Counter(replicas), Counter(primaries)
        self.load, self.primaries = replicas, primaries
        for _, move in sorted(self.state.moves.items()):
            self._apply_running(self.state.shards[move.shard_id], move)

    def _apply_running(self, shard: Shard, move: Move) -> None:
        """Apply the eventual effect of a running move."""
        self.busy.update(move.shard_ids)
        if move.kind.is_split_or_merge:
            return
        self._change(shard, move.source if move.kind is not MoveKind.TRANSFER else "", move.target, move.source)

    def _change(self, shard: Shard, leaving: str, joining: str, old_primary: str) -> None:
        holders = self.holders(shard)
        after = tuple(sorted({name for name in holders if name != leaving} | ({joining} if joining else set())))
        primary = self.primary(shard)
        if joining and primary == old_primary:
            self.primaries[primary] -= 1
            self.primaries[joining] += 1
            self._primary[shard.id] = joining
        self._holders[shard.id] = after
        for name in set(holders) ^ set(after):
            self.load[name] += 1 if name in after else -1

    def _set_bands(self, shard_count: int) -> None:
        now = fair_shares(tuple(self.eligible.values()), shard_count, self.replicas)
        held = {node.id: ring_member(node) for node in self.nodes.values() if self._may_return(node)}
        expected = now
        if held:
            members = sorted({**self.eligible, **held}.items())
            expected = fair_shares([member for _, member in members], shard_count, self.replicas)
        self.bands: dict[str, Band] = {}
        for name in self.eligible:
            upper, lower = band_around(now[name]), band_around(expected[name])
            # The bottom and the goal assume that workers within the repair delay will return.
            self.bands[name] = upper if upper == lower else Band(lower.fair, lower.low, upper.middle, upper.high)
        self.fair_now = now
        copies = min(self.replicas, self.machine_count) or 1
        self.primary_bands = {name: band_around(share / copies) for name, share in now.items()}
        self.level: dict[str, int] = {}
        self._pools: tuple[set[str], ...] = (set(), set(), set(), set())
        self._pool_domains: tuple[Counter[str], ...] = (Counter(), Counter(), Counter(), Counter())
        for name in self.eligible:
            self._enter_level(name)

    def _may_return(self, node: Node) -> bool:
        """Return whether the worker is lost but still within the repair delay."""
        if node.may_receive or is_draining(node):
            return False
        if node.state is NodeState.JOINING and node.id not in self.absent:
            return False
        return self.repair_delay_end_ms(node) is not None

    def repair_delay_end_ms(self, node: Node | None) -> WallMs | None:
        """Return when a lost worker's repair delay ends, or None if none is running. Updates `wake_ms`."""
        if node is None or node.may_receive or is_draining(node) or node.state is NodeState.LEFT:
            return None
        since_ms = node.suspect_since_ms if node.is_suspect else node.state_since_ms
        if node.is_slow:
            since_ms = node.slow_since_ms
        ends_ms = WallMs(since_ms + self._times.repair_delay_ms)
        if self._times.now_ms >= ends_ms:
            return None
        self._wake_at(ends_ms)
        return ends_ms

    def in_cooldown(self, shard: Shard) -> bool:
        """Return whether the shard moved too recently to move again. Updates `wake_ms`."""
        if shard.moved_ms == UNSET_MS:
            return False
        ends_ms = WallMs(shard.moved_ms + self._times.cooldown_ms)
        if self._times.now_ms >= ends_ms:
            return False
        self._wake_at(ends_ms)
        return True

    def is_recent(self, at_ms: WallMs) -> bool:
        """Return whether less than the move cooldown has passed since `at_ms`."""
        return self._times.now_ms - at_ms < self._times.cooldown_ms

    def _wake_at(self, at_ms: WallMs) -> None:
        self.wake_ms = at_ms if self.wake_ms is None else min(self.wake_ms, at_ms)

    def holders(self, shard: Shard) -> tuple[str, ...]:
        """Return the workers that will hold the shard, sorted."""
        return self._holders.get(shard.id, shard.in_sync)

    def primary(self, shard: Shard) -> str:
        """Return the worker that will be the shard's primary."""
        return self._primary.get(shard.id, shard.primary)

    def is_serving(self, name: str) -> bool:
        """Return whether the worker can be the source of a copy."""
        return name in self._serving

    def movable_shards(self) -> Iterator[Shard]:
        """Yield the shards that are initialized, readable, not busy and not quarantined, in id order."""
        busy, unreadable = self.busy, self.unreadable
        return (
            shard for shard in self.shards if shard.id not in busy and shard.may_change and shard.id not in unreadable
        )

    def busy_workers(self) -> set[str]:
        """Return the workers that hold or will hold a shard with a running or planned move."""
        shards = self.state.shards
        busy = ((shards[shard_id].in_sync, self._holders.get(shard_id, ())) for shard_id in self.busy)
        return {name for before, after in busy for name in (*before, *after)}

    def domain(self, name: str) -> str:
        """Return a worker's failure domain. A removed worker is its own domain."""
        return self.domains.get(name) or f"\0{name}"

    def blocked_by(self, holders: tuple[str, ...], leaving: str = "") -> Collection[str]:
        """Return the workers that cannot receive a shard: its holders, and all on a machine where a replica stays."""
        if not self._neighbours:
            return holders
        blocked = set(holders)
        for name in holders:
            if name != leaving:
                blocked.update(self._neighbours.get(name, ()))
        return blocked

    def duplicates(self, holders: Collection[str]) -> list[str]:
        """Return the holders that share a machine with another."""
        return [name for name in holders if name in self._neighbours and not self._neighbours[name].isdisjoint(holders)]

    def relative_load(self, name: str, extra: int = 0) -> float:
        """Return an eligible worker's load, plus `extra`, divided by its fair share."""
        return (self.load[name] + extra) / max(self.fair_now[name], 1e-9)

    # Levels

    def _enter_level(self, name: str) -> None:
        band, load = self.bands[name], self.load[name]
        level = LOW if load < band.low else FAIR if load < band.middle else OPEN if load < band.high else FULL
        self.level[name] = level
        self._pools[level].add(name)
        self._pool_domains[level][self.eligible[name].domain] += 1

    def add_load(self, name: str, change: int) -> None:
        """Adjust a worker's replica count."""
        self.load[name] += change
        self._refresh_level(name)

    def _refresh_level(self, name: str) -> None:
        level = self.level.get(name)
        if level is None:
            return
        self._pools[level].discard(name)
        domains, domain = self._pool_domains[level], self.eligible[name].domain
        domains[domain] -= 1
        if not domains[domain]:
            del domains[domain]
        self._enter_level(name)

    # Target selection

    def choose(
        self,
        lo: int,
        holders: tuple[str, ...],
        *,
        leaving: str = "",
        spread_only: bool = False,
        overflow: bool = False,
        exclude: frozenset[str] = frozenset(),
    ) -> str | None:
        """Choose a worker for a new replica, or return None.

        Prefers an unused failure domain, then the lowest load level, then ring order. Never chooses a stalled worker.

        Args:
            lo: Start of the shard's key range.
            holders: Workers that already hold the shard. No other worker of their machines is chosen.
            leaving: The holder that the new replica replaces. Its machine may be chosen.
            spread_only: Require an unused failure domain.
            overflow: Fall back to the least loaded full worker, since a badly placed replica is better than none.
            exclude: Further workers to skip.
        """
        position = shard_position(lo)
        taken = {self.domain(name) for name in holders}
        holders = (*self.blocked_by(holders, leaving), *self.stalled, *exclude)
        for level in (LOW, FAIR, OPEN):
            name = self._nearest(position, level, holders, taken)
            if name is not None:
                return name
        if spread_only:
            return None
        for level in (LOW, FAIR, OPEN):
            name = self._nearest(position, level, holders, set())
            if name is not None:
                return name
        others = [name for name in self.eligible if name not in holders]
        if not overflow or not others:
            return None
        return min(others, key=lambda name: (self.domain(name) in taken, self.relative_load(name, 1), name))

    def _nearest(self, position: int, level: int, holders: tuple[str, ...], taken: set[str]) -> str | None:
        pool = self._pools[level]
        if taken:
            if not any(domain not in taken for domain in self._pool_domains[level]):
                return None
        elif len(pool) <= len(holders) and pool.issubset(holders):
            return None
        domains, levels, ring = self.domains, self.level, self.ring
        if len(pool) <= POOL_SMALL:
            near = [name for name in pool if name not in holders and domains[name] not in taken]
            return min(near, key=lambda name: (ring.distance(position, name), name), default=None)
        found = ring.first(
            position, lambda name: levels[name] == level and name not in holders and domains[name] not in taken
        )
        return None if found is None else found[1]

    def add(self, shard: Shard, source: str, target: str, kind: MoveKind, reason: str) -> None:
        """Add a move to the plan and apply its effect."""
        is_copied = kind not in (MoveKind.TRANSFER, MoveKind.SURPLUS)
        self.planned.append(
            PlannedMove(
                shard_id=shard.id,
                source=source,
                target=target,
                kind=kind,
                reason=reason,
                expected_epoch=shard.epoch,
                key_share=shard.key_share,
                sender=(source or shard.primary) if is_copied else "",
            )
        )
        self.busy.add(shard.id)
        self._change(shard, source if kind is not MoveKind.TRANSFER else "", target, source)
        for name in (source, target):
            self._refresh_level(name)
