"""A fake configuration manager for the simulated shards, with simplified rules of coordinator/core/machine and control.

Every change of a shard's replicas is decided on the current epoch and raises it. The master never fails, but its
messages may be late or lost. It treats a silent worker as dead, rightly or not.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from coordinator.common.model import Monotonic
from worker_agent.cluster.replication.interface import Progress, ReplicaRole, ReportReplica, ShardView

if TYPE_CHECKING:
    from tests.sim.replica.world import World

SUSPECT_S = 1.5
TICK_S = 0.15
HANDOFF_S_MAX = 4.0
COPY_S_MAX = 12.0


@dataclass(slots=True)
class Move:
    """A move of one shard. A transfer has an in-sync target. A seal has neither source nor target."""

    kind: str
    source: str = ""
    target: str = ""
    phase: str = "copying"
    until_s: float = 0.0


@dataclass(slots=True)
class Config:
    """The master's configuration of one shard."""

    shard_id: int
    epoch: int
    primary: str
    in_sync: list[str]
    joining: list[str] = field(default_factory=list)
    is_initialized: bool = False
    move: Move | None = None
    is_next_kept: bool = False
    """The next epoch is reserved for the target of a handoff."""


@dataclass(slots=True)
class ShardHint:
    """What the master knows about a worker."""

    life: int = 0
    heard_s: float = float("-inf")
    generation: int = 0
    is_suspect: bool = True
    reports: dict[int, ReportReplica] = field(default_factory=dict)


class Master:
    """Assigns the shards and drives their failovers and moves."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self._rng = rng
        self.generation = 0
        self.cut_off: set[str] = set()
        """Workers that are partitioned from the master."""
        self.known = {name: ShardHint() for name in world.names}
        self.shards: dict[int, Config] = {}
        self.changes = 0
        self.corrupted: set[tuple[int, str]] = set()
        """Stores that are lost but not yet reported."""

    def start(self) -> None:
        """Create the shards and start managing them."""
        for shard_id in range(1, self.world.plan.shards + 1):
            names = self._rng.sample(self.world.names, self.world.plan.replicas)
            self.shards[shard_id] = Config(shard_id, 1, names[0], sorted(names))
        self.generation = 1
        self._tick()

    # Messages

    def hear(
        self, name: str, life: int, generation: int, reports: dict[int, ReportReplica], sent_at: Monotonic
    ) -> None:
        """Deliver a worker's heartbeat after a network delay."""
        if name in self.cut_off:
            return
        reports = dict(reports)
        self.world.after(self.world.net.delay_s(), lambda: self._heard(name, life, generation, reports, sent_at))

    def _heard(
        self, name: str, life: int, generation: int, reports: dict[int, ReportReplica], sent_at: Monotonic
    ) -> None:
        known = self.known[name]
        if life < known.life or name in self.cut_off:
            return
        if life > known.life:
            known.life, known.reports = life, {}
            self._lose(name, "restarted", is_process_gone=True)
        known.heard_s, known.is_suspect, known.reports = self.world.now_s, False, reports
        known.generation = generation
        self.world.after(
            self.world.net.delay_s(),
            lambda: self.world.workers[name].enqueue(lambda worker: worker.granted(life, sent_at)),
        )
        if generation < self.generation:
            self._push(name)
        for shard_id in sorted(reports):
            self._look(self.shards[shard_id])

    def _push(self, name: str) -> None:
        if name in self.cut_off or self.known[name].life == 0:
            return
        views = [view for shard in self.shards.values() if (view := self._view(shard, name)) is not None]
        life, generation = self.known[name].life, self.generation
        self.world.after(
            self.world.net.delay_s(),
            lambda: self.world.workers[name].enqueue(lambda worker: worker.heard(life, generation, views)),
        )

    def _view(self, shard: Config, name: str) -> ShardView | None:
        if name not in shard.in_sync and name not in shard.joining:
            return None
        role = ReplicaRole.JOINING if name in shard.joining else ReplicaRole.IN_SYNC
        role = ReplicaRole.PRIMARY if name == shard.primary else role
        move = shard.move
        is_handing_off = move is not None and move.phase == "handoff"
        return ShardView(
            shard_id=shard.shard_id,
            lo=0,
            hi=1 << 64,
            epoch=shard.epoch,
            role=role,
            primary=shard.primary,
            in_sync=tuple(sorted(shard.in_sync)),
            joining=tuple(sorted(shard.joining)),
            is_initialized=shard.is_initialized,
            handoff_to=move.target if move is not None and is_handing_off else "",
            is_sealed=move is not None and move.kind == "seal" and role is ReplicaRole.PRIMARY,
        )

    def _changed(self, shard: Config, why: str, *, is_new_epoch: bool = True, is_cutover: bool = False) -> None:
        if is_new_epoch:
            shard.epoch += 2 if shard.is_next_kept and not is_cutover else 1
        shard.is_next_kept = shard.move is not None and shard.move.phase == "handoff" and bool(shard.move.target)
        self.generation += 1
        self.changes += 1
        who = f"{shard.primary} {shard.in_sync} +{shard.joining}"
        self.world.note(f"master: shard {shard.shard_id} epoch {shard.epoch}: {who} ({why})")
        for name in sorted({*shard.in_sync, *shard.joining}):
            self._push(name)

    # Losses

    def _is_alive(self, name: str) -> bool:
        return not self.known[name].is_suspect

    def suspect(self, name: str) -> None:
        """Mark a worker as suspect, rightly or not, and remove it from its shards where possible."""
        self.known[name].is_suspect = True
        self._lose(name, "suspect")

    def _lose(self, name: str, why: str, *, is_process_gone: bool = False) -> None:
        for shard in self.shards.values():
            self._lose_of(shard, name, why, is_process_gone=is_process_gone)

    def _lose_of(self, shard: Config, name: str, why: str, *, is_process_gone: bool = False) -> None:
        if name in shard.joining:
            shard.joining.remove(name)
            shard.move = None
            self._changed(shard, f"{name} is {why}")
            return
        if name not in shard.in_sync:
            return
        others = [
            other
            for other in shard.in_sync
            # Losing two good copies at once is outside the fault model.
            if other != name and self._is_alive(other) and (shard.shard_id, other) not in self.corrupted
        ]
        if not others or not shard.is_initialized:
            if is_process_gone and (shard.primary == name or shard.is_next_kept) and shard.is_initialized:
                shard.joining.clear()
                shard.move = None
                self._changed(shard, f"{name} is {why}")
            return
        shard.in_sync.remove(name)
        self.corrupted.discard((shard.shard_id, name))
        if shard.primary == name:
            shard.primary = self._rng.choice(others)
        if shard.move is not None and shard.joining:
            shard.joining.clear()
        shard.move = None
        self._changed(shard, f"{name} is {why}")

    # Reconciliation

    def _tick(self) -> None:
        for name, known in self.known.items():
            if not known.is_suspect and self.world.now_s - known.heard_s > SUSPECT_S:
                self.suspect(name)
        for shard in self.shards.values():
            self._look(shard)
        self.world.after(TICK_S, self._tick)

    def _report(self, shard: Config, name: str) -> ReportReplica | None:
        report = self.known[name].reports.get(shard.shard_id)
        return report if report is not None and report.epoch == shard.epoch else None

    def _look(self, shard: Config) -> None:
        if not shard.is_initialized:
            if all(self._report(shard, name) is not None for name in shard.in_sync):
                shard.is_initialized = True
                self._changed(shard, "initialized", is_new_epoch=False)
            return
        for name in list(shard.in_sync):
            report = self._report(shard, name)
            if report is not None and report.progress is Progress.LOST:
                self._lose_of(shard, name, f"lost: {report.reason}")
                return
        report = self._report(shard, shard.primary)
        if report is not None:
            for name in report.lagging:
                if name in shard.joining or (name in shard.in_sync and name != shard.primary):
                    self._lose_of(shard, name, "lagging") if name in shard.joining else self._drop(shard, name)
                    return
        if shard.move is not None:
            self._drive(shard, shard.move, report)
        elif len(shard.in_sync) < self.world.plan.replicas:
            spare = [name for name in self.world.names if self._is_alive(name) and name not in shard.in_sync]
            if spare:
                self.move(shard, "repair", "", self._rng.choice(spare))
        elif len(shard.in_sync) > self.world.plan.replicas:
            self._drop(shard, next(name for name in shard.in_sync if name != shard.primary))

    def _drop(self, shard: Config, name: str) -> None:
        self.corrupted.discard((shard.shard_id, name))
        shard.in_sync.remove(name)
        shard.joining.clear()
        shard.move = None
        self._changed(shard, f"{name} is taken out")

    # Moves

    def move(self, shard: Config, kind: str, source: str, target: str) -> None:
        """Start a move, unless the shard is already moving or is not initialized."""
        if shard.move is not None or not shard.is_initialized:
            return
        if kind in ("transfer", "seal"):
            shard.move = Move(kind, source, target, "handoff", self.world.now_s + HANDOFF_S_MAX)
            self._changed(shard, kind, is_new_epoch=False)
        else:
            shard.move = Move(kind, source, target, "copying", self.world.now_s + COPY_S_MAX)
            shard.joining.append(target)
            self._changed(shard, f"{kind} from {source or 'nowhere'} to {target}")

    def move_any(self, kind: str) -> None:
        """Start a move of a random shard."""
        shard = self.shards[self._rng.choice(sorted(self.shards))]
        if kind == "move":
            targets = [name for name in self.world.names if self._is_alive(name) and name not in shard.in_sync]
            if targets:
                # Favor moves of the primary, which are more complex.
                source = shard.primary if self._rng.random() < 0.7 else self._rng.choice(shard.in_sync)
                self.move(shard, kind, source, self._rng.choice(targets))
        elif kind == "seal":
            self.move(shard, kind, "", "")
        else:
            targets = [name for name in shard.in_sync if name != shard.primary and self._is_alive(name)]
            if targets:
                self.move(shard, "transfer", shard.primary, self._rng.choice(targets))

    def _drive(self, shard: Config, move: Move, report: ReportReplica | None) -> None:
        is_late = self.world.now_s > move.until_s
        if move.phase == "copying":
            if report is not None and move.target in report.caught_up:
                shard.joining.remove(move.target)
                shard.in_sync = sorted([*shard.in_sync, move.target])
                if not move.source:
                    shard.move = None
                elif move.source == shard.primary:
                    move.phase, move.until_s = "handoff", self.world.now_s + HANDOFF_S_MAX
                else:
                    move.phase = "removing"
                self._changed(shard, f"{move.target} is in sync")
            elif is_late:
                shard.joining.clear()
                shard.move = None
                self._changed(shard, "the copy takes too long")
        elif move.phase == "handoff":
            word = self.known[move.target].reports.get(shard.shard_id) if move.target else None
            is_over = word is not None and word.epoch == shard.epoch + 1 and word.progress is Progress.SERVING
            if is_over and move.kind == "move":
                self.world.checks.counts["handed over"] += 1
                shard.primary, shard.move = move.target, None
                shard.in_sync.remove(move.source)
                self._changed(shard, f"{move.target} has taken over from {move.source}")
            elif report is not None and report.progress is Progress.HANDED_OFF:
                self.world.checks.handed_off(shard, move)
                if move.target:
                    shard.primary = move.target
                    move.phase = "removing"
                if move.kind != "move":
                    shard.move = None
                self._changed(shard, "handed off", is_cutover=True)
            elif is_late:
                shard.move = None
                self._changed(shard, "handoff timed out")
        elif report is not None and report.progress is Progress.SERVING:
            shard.in_sync.remove(move.source)
            shard.move = None
            self._changed(shard, f"{move.source} gave it up")
