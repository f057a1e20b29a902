"""Move shards off workers that are low on memory or cannot write to disk.

A worker that stays above `memory_percent_max` for `SUSTAINED_S` sheds its largest movable shard, subject to zone
separation. The target is the worker with the lowest memory use, and must be `HEADROOM_PERCENT` below both the source
and the limit. The source then waits `COOLDOWN_S` for the effect to show. If all workers report the same use, as on a
single host, nothing moves.

A primary whose disk is full or hung is dropped in favor of a writable replica. It cannot stay as a follower, and it
cannot hand off, because both require writes. It catches up once its disk recovers. Only a replica that has reported a
store may take over: after a split, neither worker may have space for one.

The balancer counts replicas and would refill the worker, so `crowded` excludes it until it has `HEADROOM_PERCENT` of
headroom. Repairs and drains may still use it, because a replica on a crowded worker is better than none.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind, Node, Shard, WallMs
from coordinator.common.model.node import machines_of
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.failed_copies import FailedCopies
from coordinator.core.control.shards.reports import Reports
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State

CHECK_S = 5.0
SUSTAINED_S = 30.0
COOLDOWN_S = 60.0
HEADROOM_PERCENT = 10.0

MetricsOf = Callable[[str], session_pb2.NodeMetrics | None]


class MemoryPressureControl:
    """Reacts to memory pressure and unwritable disks on workers."""

    def __init__(
        self,
        state: State,
        settings: PlacementSettings,
        stats: StatsTracker,
        metrics_of: MetricsOf,
        reports: Reports,
        tokens: Tokens,
        now: Monotonic,
        stalls: FailedCopies | None = None,
    ) -> None:
        self._state = state
        self._settings = settings
        self._stats = stats
        self._metrics_of = metrics_of
        self._reports = reports
        self._stalls = stalls if stalls is not None else FailedCopies()
        self._proposals = Proposals("memory_pressure", tokens)
        self._full_since: dict[str, Monotonic] = {}
        self._low_on_memory: frozenset[str] = frozenset()
        """Workers whose memory use exceeded `memory_percent_max`, and is not yet `HEADROOM_PERCENT` below it."""
        self._crowded: frozenset[str] = frozenset()
        self._cooldown_until: dict[str, Monotonic] = {}
        self._check_at = Monotonic(now + CHECK_S)

    def crowded(self) -> frozenset[str]:
        """Return the workers that balancing must not target, because they are low on memory or cannot write."""
        return self._crowded

    def _unwritable(self) -> frozenset[str]:
        """Return the serving workers that report unwritable shards."""
        serving = (node.id for node in self._state.nodes.values() if node.is_serving)
        reported = ((name, self._metrics_of(name)) for name in serving)
        return frozenset(name for name, metrics in reported if metrics is not None and metrics.unwritable_shards)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        match event:
            case Applied():
                self._state = event.state
            case ProposalEnded():
                self._proposals.end(now, event)
            case _:
                pass
        return Reaction((), self._check_at)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        actions: list[Action] = []
        if now >= self._check_at:
            self._check_at = Monotonic(now + CHECK_S)
            used = self._memory_used()
            self._update_pressure(now, used)
            unwritable = self._unwritable()
            for name in unwritable:
                self._stalls.note_unwritable(now, name)
            self._crowded = self._low_on_memory | unwritable
            if not self._state.settings.rebalance_paused:
                for name, since in sorted(self._full_since.items()):
                    if now >= since + SUSTAINED_S and now >= self._cooldown_until.get(name, now):
                        actions += self._shed_shard(now, name, used)
        return Reaction(tuple(actions), self._check_at)

    def fail_over(self, now: Monotonic, node_id: str) -> list[Action]:
        """Drop a worker with an unwritable disk from each shard where it is the primary or an in-sync move target."""
        state, unwritable = self._state, self._unwritable()
        self._crowded |= unwritable
        actions: list[Action] = []
        for shard in shards_naming(state, node_id) if node_id in unwritable else ():
            move = state.moves.get(state.move_of_shard.get(shard.id, 0))
            is_successor = move is not None and move.target == node_id and node_id in shard.in_sync
            if shard.primary != node_id and not is_successor:
                continue
            writable = [name for name in shard.in_sync if state.nodes[name].is_serving and name not in unwritable]
            others = [
                name
                for name in writable
                if (reported := self._reports.of(name, shard)) is not None and reported.has_store
            ]
            if others:
                drop = command_pb2.DropReplica(
                    shard_id=shard.id,
                    expected_epoch=shard.epoch,
                    node_id=node_id,
                    reason="unable to write to its disk",
                    successor=others[0],
                )
                command = command_pb2.Command(drop_replica=drop)
                actions += self._proposals.propose(now, state.index, f"shard {shard.id}", command)
        return actions

    def _memory_used(self) -> dict[str, float]:
        """Return the memory utilization, in percent, of each serving worker that has reported it."""
        used: dict[str, float] = {}
        for node in self._state.nodes.values():
            metrics = self._metrics_of(node.id) if node.is_serving else None
            if metrics is not None and metrics.memory_percent > 0:
                used[node.id] = metrics.memory_percent
        return used

    def _update_pressure(self, now: Monotonic, used: dict[str, float]) -> None:
        full = {name for name, percent in used.items() if percent > self._settings.memory_percent_max}
        self._full_since = {name: self._full_since.get(name, now) for name in sorted(full)}
        low_watermark = self._settings.memory_percent_max - HEADROOM_PERCENT
        self._low_on_memory = frozenset(
            full | {name for name in self._low_on_memory if used.get(name, 0.0) > low_watermark}
        )

    def _shed_shard(self, now: Monotonic, name: str, used: dict[str, float]) -> tuple[Action, ...]:
        """Start one move off a worker, if none is running and a suitable target exists."""
        moves = self._state.moves.values()
        if len(moves) >= self._settings.moves_max or any(move.source == name for move in moves):
            return ()
        limit = min(used[name], self._settings.memory_percent_max) - HEADROOM_PERCENT
        targets = [
            node
            for node in self._state.nodes.values()
            if node.may_receive and not node.drain_requested and used.get(node.id, 100.0) <= limit
        ]
        for node in sorted(targets, key=lambda node: (used[node.id], node.id)):
            shard = self._largest_movable_shard(name, node)
            if shard is not None:
                self._cooldown_until[name] = Monotonic(now + COOLDOWN_S)
                start = command_pb2.StartMove(
                    shard_id=shard.id,
                    source=name,
                    target=node.id,
                    kind=types_pb2.MoveKind.ValueType(MoveKind.BALANCE.value),
                    reason=f"{name} uses {used[name]:.0f} % of its memory, {node.id} {used[node.id]:.0f} %",
                    expected_epoch=shard.epoch,
                )
                command = command_pb2.Command(start_move=start)
                return self._proposals.propose(now, self._state.index, name, command)
        return ()

    def _largest_movable_shard(self, name: str, target: Node) -> Shard | None:
        """Return the worker's largest shard that may move to `target`."""
        nodes = self._state.nodes

        def fits(shard: Shard) -> bool:
            others = [nodes[other] for other in shard.in_sync if other != name]
            return (
                name in shard.in_sync
                and target.machine not in machines_of(nodes, shard.replicas)
                and shard.may_change
                and shard.id not in self._state.move_of_shard
                and nodes[shard.primary].is_serving
                and not any(target.zone and other.zone == target.zone for other in others)
            )

        def size(shard: Shard) -> tuple[int, int]:
            stats = self._stats.of(shard)
            return stats.bytes if stats is not None else 0, -shard.id

        return max(filter(fits, shards_naming(self._state, name)), key=size, default=None)
