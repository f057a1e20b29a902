"""Faults and planned changes of the simulated cluster. Each seed selects its own subset of kinds.

Master faults come from raft/faults.py, and most worker faults from replica/faults.py. This module adds faults between
workers and masters. All stay within the design's fault model: one master disk at a time may be lost, all other disks
keep synced data (but see `Plan.with_disk_loss`), and clock drift is below the lease margin.

Planned changes are operator commands. They go through the log and may be rejected.
"""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import Monotonic, MoveKind, Shard
from coordinator.common.model.codec import settings_to_proto
from coordinator.common.model.errors import CoordinatorError, CorruptData, Refused
from coordinator.core.machine.state import State
from tests.sim.raft import faults
from tests.sim.replica import faults as replica_faults
from tests.sim.replica.faults import DURATIONS_S, _between
from worker_agent.cluster.replication.interface import ReplicaSettings

if TYPE_CHECKING:
    from tests.sim.cluster.worker import Worker
    from tests.sim.cluster.world import WorkerSide, World
    from tests.sim.raft.master import Master

MASTER_KINDS = faults.KINDS
WORKER_KINDS = (
    "kill",
    "power",
    "power_many",
    "pause",
    "long_pause",
    "hole",
    "isolate",
    "break",
    "slow_net",
    "slow_disk",
    "full_disk",
    "no_master",
    "deaf",
    "no_leader",
    "alone",
    "break_sessions",
)
CORRUPTION = "corruption"
"""A replica's store is lost or corrupt.

Losing a second copy before the masters learn of the first is outside the fault model: the corrupt copy would be the
last one in sync, and would wait for an operator. A seed with this fault therefore has no other faults, and no changes
that remove good copies (seeds 80 and 123 restarted or removed the other copy).
"""
TAKES_COPIES = ("restart", "replicas")
CHANGES = (
    *("move", "transfer", "split", "merge", "drain", "undrain", "weight", "abort", "replicas", "restart", "hand_over"),
)
TIMES = ReplicaSettings(replica_lease_s=1.0, heartbeat_s=0.3, lag_timeout_s=0.8, handoff_wait_s=0.3)


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run."""

    masters: faults.Plan = faults.Plan(clients=0)  # noqa: RUF009 - frozen
    workers: replica_faults.Plan = replica_faults.Plan(workers=5, times=TIMES)  # noqa: RUF009 - frozen
    shards: int = 16
    users: int = 24
    seconds: float = 6.0
    fault_every_s: float = 0.3
    master_kinds: tuple[str, ...] = MASTER_KINDS
    worker_kinds: tuple[str, ...] = WORKER_KINDS
    master_share: float = 0.3
    """Share of the faults that hit masters."""
    change_every_s: float = 0.3
    changes: tuple[str, ...] = CHANGES
    delete_delay_s: float = 3.0
    users_max: int = 1_200
    """A shard with more users is split automatically. A low value makes that happen in a run."""
    merge_below_users: int = 0
    """Two adjacent shards with fewer users are merged automatically."""
    commit_log_bytes: int = 4_000
    """A record takes about 120 bytes, so a small ring wraps around and fills up."""
    scrub_interval_s: float = 0.0
    is_crowded: bool = False
    """Stores save memory, as on a worker with hundreds of shards."""
    first_workers: tuple[tuple[str, str], ...] = ()
    """Each further worker of a machine, with that machine's first."""

    @staticmethod
    def of_seed(seed: int) -> Plan:
        """Return the plan for a seed."""
        rng = random.Random(f"{seed} plan")
        seconds = rng.uniform(4.0, 8.0)
        # Up to 20% between the slowest and the fastest clock, which the leases are designed for.
        drift = 0.09 if rng.random() < 0.25 else 0.03
        has_corruption, has_automatic_splits = rng.random() < 0.05, rng.random() < 0.15
        return Plan(
            masters=faults.Plan(masters=3, clients=0, seconds=seconds, drift=drift),
            workers=replica_faults.Plan(
                workers=5,
                shards=16,
                replicas=3 if rng.random() < 0.25 else 2,
                clients=rng.randint(4, 8),
                seconds=seconds,
                drift=drift,
                think_s=rng.choice((0.005, 0.02, 0.06)),
                log_kept=rng.choice((3, 20, 1_000)),
                times=TIMES,
            ),
            users=rng.choice((4, 12, 36)),
            seconds=seconds,
            fault_every_s=rng.choice((0.15, 0.3, 0.6, 1.2)),
            master_kinds=_some(rng, MASTER_KINDS, 0.25),
            worker_kinds=(CORRUPTION,) if has_corruption else _some(rng, WORKER_KINDS, 0.3),
            master_share=0.0 if has_corruption else rng.choice((0.15, 0.3, 0.5)),
            change_every_s=rng.choice((0.1, 0.25, 0.5)),
            changes=_changes(rng, has_corruption=has_corruption),
            delete_delay_s=rng.choice((0.3, 3.0, 30.0)),
            users_max=2 if has_automatic_splits else 1_200,
            merge_below_users=2 if has_automatic_splits else 0,
            commit_log_bytes=rng.choice((600, 4_000, 1 << 20)),
            scrub_interval_s=5.0 if rng.random() < 0.2 else 0.0,
            is_crowded=rng.random() < 0.15,
        )

    @staticmethod
    def with_crashes(seed: int) -> Plan:
        """Return a plan aimed at the commit log: few busy shards, with crashes and disk faults only."""
        plan = Plan.of_seed(seed)
        return replace(
            plan,
            workers=replace(plan.workers, workers=3, replicas=2, clients=6, think_s=0.02),
            shards=4,
            seconds=5.0,
            worker_kinds=("kill", "power", "power", "power_many", "slow_disk", "full_disk", "failing_sync"),
            fault_every_s=0.6,
            master_share=0.0,
            change_every_s=0.5,
            users_max=1_200,
        )

    @staticmethod
    def with_slow_daemons(seed: int) -> Plan:
        """Return a plan in which daemons are short of CPU for long enough to lengthen the timeouts, and some die."""
        kinds = ("starve", "starve", "kill", "power", "alone", "slow_disk")
        return replace(Plan.of_seed(seed), worker_kinds=kinds, seconds=12.0, fault_every_s=1.0, master_share=0.15)

    @staticmethod
    def with_half_broken_machines(seed: int) -> Plan:
        """Return a plan with disks and links that stay just under the timeouts, and machines that flap and die."""
        plan = Plan.of_seed(seed)
        workers = replace(plan.workers, workers=3 + seed % 3, replicas=3, min_in_sync=1 + seed % 2, think_s=0.06)
        return replace(
            plan,
            workers=workers,
            shards=8,
            worker_kinds=("worn_disk", "worn_disk", "slow_link", "slow_link", "flap", "kill"),
            seconds=12.0,
            fault_every_s=2.5,
            master_kinds=("slow_disk",),
            master_share=0.15,
            change_every_s=1.0,
            changes=("move", "transfer", "split", "merge", "restart", "hand_over"),
        )

    @staticmethod
    def with_disk_loss(seed: int) -> Plan:
        """Return a plan with `min_in_sync = 2` in which one worker loses its disk among other faults.

        There are no splits or merges: a copy that predates one is recovered by an operator, not automatically.
        """
        plan = Plan.of_seed(seed)
        return replace(
            plan,
            workers=replace(plan.workers, min_in_sync=2),
            worker_kinds=("kill", "power", "alone", "no_master", "slow_disk", "lose_disk", "lose_disk", "lose_disk"),
            fault_every_s=0.15,
            master_share=0.1,
            changes=tuple(kind for kind in CHANGES if kind not in ("split", "merge", "replicas")),
            users_max=1_200,
            merge_below_users=0,
            delete_delay_s=0.3,
        )


def _some(rng: random.Random, kinds: tuple[str, ...], share: float) -> tuple[str, ...]:
    return tuple(kind for kind in kinds if rng.random() < share) or kinds


def _changes(rng: random.Random, *, has_corruption: bool) -> tuple[str, ...]:
    kinds = _some(rng, CHANGES, 0.7)
    return tuple(kind for kind in kinds if not has_corruption or kind not in TAKES_COPIES) or ("move",)


class WorkerFaults(replica_faults.Faults):
    """Faults of workers and of their links to the masters."""

    _world: WorkerSide
    _is_healed = False

    def _any(self) -> str:
        rng, state = self._rng, self._world.cluster.newest_state()
        shard = self._world.cluster.any_shard(rng, state) if rng.random() < 0.5 else None
        return shard.primary if shard is not None else rng.choice(self._world.names)

    def strike(self, kind: str) -> None:
        """Inject one temporary fault."""
        world, rng, name = self._world, self._rng, self._any()
        worker, duration_s = world.workers[name], rng.choice(DURATIONS_S)
        masters = list(world.cluster.ids)
        match kind:
            case "power_many":
                for each in rng.sample(world.names, rng.randint(2, len(world.names))):
                    world.workers[each].crash(is_silent=True)
                    self._later(each, duration_s)
            case "kill" | "power":
                if rng.random() < 0.7:  # Threads are idle most of the time, so aim at them.
                    world.run_until(world.now_s + 0.1, lambda: worker.is_writing)
                world.note(f"-- {kind} {name} {duration_s}")
                worker.crash(is_silent=kind == "power")
                self._later(name, duration_s)
            case "full_disk":
                world.note(f"-- {kind} {name} {duration_s}")
                worker.disk.is_full = True
                self._later(name, duration_s)
            case "failing_sync":
                world.note(f"-- {kind} {name} {duration_s}")
                worker.disk.is_failing = True
                self._later(name, duration_s)
            case "no_master":
                self._open(_between(name, masters), 2 * duration_s, f"{kind} {name}")
            case "deaf":
                directions = {(name, id) for id in masters}
                if rng.random() < 0.5:
                    directions = {(id, name) for id in masters}
                self._open(directions, 2 * duration_s, f"{kind} {name}")
            case "no_leader":
                leader = world.cluster.leader()
                cut = rng.sample(world.names, rng.randint(1, len(world.names)))
                if leader is not None:
                    self._open(_between(leader.id, cut), 2 * duration_s, f"{kind} {leader.id} {cut}")
            case "alone":
                others = [other for other in world.names if other != name]
                self._open(_between(name, others + masters), 2 * duration_s, f"{kind} {name}")
            case "starve":
                world.note(f"-- {kind} {name}")
                self._stutter(worker, until_s := world.now_s + 4 + 2 * duration_s)
                for master in rng.sample(list(world.cluster.masters.values()), rng.randint(0, len(masters))):
                    self._stutter(master, until_s)
            case "worn_disk":
                world.note(f"-- {kind} {name}")
                worker.sync_s_min = rng.uniform(0.11, 0.3)
                world.after(3 + 2 * duration_s, lambda: setattr(worker, "sync_s_min", 0.0))
            case "slow_link":
                world.note(f"-- {kind} {name}")
                world.net.slow_links_s[name] = rng.uniform(0.06, 0.2)
                world.after(3 + 2 * duration_s, lambda: world.net.slow_links_s.pop(name, None))
            case "flap":
                self._flap(name)
            case "lose_disk":
                self._lose_disk(name, duration_s)
            case "corruption":
                self._corruption()
            case "break_sessions":
                world.note(f"-- {kind}")
                for stream in world.net.sessions:
                    if rng.random() < 0.5:
                        stream.break_off()
            case _:
                self._strike(kind)

    def _flap(self, name: str) -> None:
        """Cut a worker off three times for about as long as the timeouts, and then cut its power."""
        world = self._world
        others = [other for other in (*world.names, *world.cluster.ids) if other != name]
        for _ in range(3):
            outage_s = self._rng.uniform(0.7, 1.8)
            self._open(_between(name, others), outage_s, f"flap {name}")
            world.run_until(world.now_s + outage_s + 0.5)
        world.workers[name].crash(is_silent=True)
        self._later(name, 3.0)

    def _stutter(self, daemon: Worker | Master, until_s: float) -> None:
        """Let a daemon run only in short slices."""
        if self._world.now_s < until_s and not self._is_healed:
            daemon.pause()
            self._world.after(pause_s := self._rng.uniform(0.1, 0.9), daemon.resume)
            self._world.after(pause_s + 0.03, lambda: self._stutter(daemon, until_s))

    def _lose_disk(self, name: str, down_s: float) -> None:
        """Destroy a worker's disk, whatever else is failing; the worker comes back empty. Once per seed."""
        world = self._world
        if world.cluster.counts["disks lost"]:
            return
        # Aim at the hardest case: the only in-sync replica of a shard.
        alone = [shard.primary for _, shard in sorted(world.cluster.newest_state().shards.items()) if shard.eligible]
        if alone or self._rng.random() < 0.1:
            name = self._rng.choice(alone or [name])
            world.note(f"-- {name} loses its disk")
            world.cluster.counts["disks lost"] += 1
            world.checks.damaged.add(name)
            world.workers[name].lose_disk()
            self._later(name, down_s)

    def _corruption(self) -> None:
        """Delete or corrupt one store of a shard whose other replicas are intact."""
        world, rng = self._world, self._rng
        state = world.cluster.newest_state()
        shard = world.cluster.any_shard(rng, state)
        if shard is None or len(shard.in_sync) < 2 or shard.id in state.move_of_shard:
            return
        if not world.cluster.is_settled(shard):
            return
        name = rng.choice(shard.in_sync)
        world.note(f"-- damage of shard {shard.id} on {name}")
        world.checks.damaged.add(name)
        if rng.random() < 0.5:
            worker = world.workers[name]
            replica = worker.shard(shard.id)
            assert replica is not None
            worker.enqueue(lambda _: replica.report_corruption(CorruptData("a row does not match its checksum")))
            return
        world.workers[name].lose_store(shard.id)
        self._later(name, 0.2)

    def _open(self, directions: set[tuple[str, str]], seconds: float, what: str) -> None:
        self._world.note(f"-- {what} {seconds}")
        self._world.net.open_holes(directions, seconds)

    def _repair(self, name: str) -> None:
        worker = self._world.workers[name]
        worker.sync_s_max = 0.001
        worker.disk.is_full = worker.disk.is_failing = False
        worker.resume()
        if not worker.is_up:
            worker.start()

    def heal(self) -> None:
        world, self._is_healed = self._world, True
        world.net.close_holes(set(world.net.holes))
        world.net.delay_s_max = 0.004
        world.net.slow_links_s.clear()
        for name in world.names:
            world.workers[name].sync_s_min = 0.0
            self._repair(name)


class Changes:
    """An operator who keeps requesting changes."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._count = 0

    def ask(self, kind: str) -> None:
        """Request one planned change."""
        world, rng, state = self._world, self._rng, self._world.newest_state()
        if kind == "hand_over":
            leader = world.leader()
            if leader is not None:
                world.note(f"++ {leader.id} is asked to hand over")
                leader.enqueue(lambda leader: leader.hand_over(None))
            return
        if kind == "restart":
            worker = world.workers.workers[rng.choice(world.workers.names)]
            worker.stop()
            world.after(rng.uniform(0.3, 2.0), lambda: self._start_again(worker))
            return
        command = self._command(kind, state, rng)
        if command is not None:
            self.propose(command)

    def _start_again(self, worker: Worker) -> None:
        """Restart a worker as soon as it has stopped."""
        if not worker.is_up:
            worker.start()
        elif worker.is_stopping:
            self._world.after(0.1, lambda: self._start_again(worker))

    def propose(self, command: command_pb2.Command) -> None:
        """Propose a command to the leader, without retrying."""
        leader = self._world.leader()
        if leader is None:
            return
        self._count += 1
        request_id = command.request_id = f"operator-{self._count}"
        command.cause = "operator"
        what = command.WhichOneof("operation")
        self._world.note(f"++ {what} {' '.join(str(getattr(command, what or '')).split())}")

        def answered(result: command_pb2.CommandResult | None, error: CoordinatorError | None) -> None:
            if result is not None and result.HasField("applied"):
                self._world.counts[f"asked {what}"] += 1
                self._world.acknowledged[request_id] = result.applied.index

        leader.enqueue(lambda master: master.propose(command, answered))

    def _command(self, kind: str, state: State, rng: random.Random) -> command_pb2.Command | None:
        shard, shards = self._world.any_shard(rng, state), [shard for _, shard in sorted(state.shards.items())]
        names = sorted(state.nodes)
        if shard is None or not names:
            return None
        name = rng.choice(names)
        match kind:
            case "move" | "transfer":
                return self._move(kind, shard, state, rng)
            case "split":
                if len(shards) >= 2 * self._world.cluster_plan.shards:
                    return None
                return command_pb2.Command(split_shard=command_pb2.SplitShard(shard_id=shard.id))
            case "merge":
                return self._merge(shards, rng)
            case "drain":
                if sum(node.drain_requested for node in state.nodes.values()) >= 2:
                    return None
                return command_pb2.Command(drain_node=command_pb2.DrainNode(node_id=name))
            case "undrain":
                drained = [name for name in names if state.nodes[name].drain_requested]
                name = rng.choice(drained or names)
                return command_pb2.Command(undrain_node=command_pb2.UndrainNode(node_id=name))
            case "weight":
                weight = command_pb2.SetNodeWeight(node_id=name, weight=rng.choice((0.5, 1.0, 2.0)))
                return command_pb2.Command(set_node_weight=weight)
            case "replicas":
                return self._set_replicas(state, rng.choice((1, 2, 3)))
            case "abort":
                moves = sorted(state.moves)
                if not moves or rng.random() < 0.5:
                    return None
                return command_pb2.Command(abort_move=command_pb2.AbortMove(move_id=rng.choice(moves)))
            case _:
                raise ValueError(kind)

    def _set_replicas(self, state: State, replicas: int) -> command_pb2.Command:
        settings = settings_to_proto(replace(state.settings, replicas=replicas))
        return command_pb2.Command(change_settings=command_pb2.ChangeSettings(settings=settings))

    def _move(self, kind: str, shard: Shard, state: State, rng: random.Random) -> command_pb2.Command | None:
        is_move = kind == "move"
        targets = [name for name in sorted(state.nodes) if (name not in shard.replicas) == is_move]
        targets = [name for name in targets if state.nodes[name].may_receive and name != shard.primary]
        if not targets:
            return None
        # Favor moves of the primary, which are more complex.
        source = shard.primary if not is_move or rng.random() < 0.7 else rng.choice(shard.in_sync)
        start = command_pb2.StartMove(
            shard_id=shard.id,
            source=source,
            target=rng.choice(targets),
            kind=types_pb2.MoveKind.ValueType((MoveKind.BALANCE if is_move else MoveKind.TRANSFER).value),
            reason="an operator wants it",
            expected_epoch=shard.epoch,
        )
        return command_pb2.Command(start_move=start)

    def _merge(self, shards: list[Shard], rng: random.Random) -> command_pb2.Command | None:
        ordered = sorted(shards, key=lambda shard: shard.lo)
        pairs = [
            (lower, upper)
            for lower, upper in pairwise(ordered)
            if lower.hi == upper.lo and lower.in_sync == upper.in_sync
        ]
        if not pairs or len(shards) <= self._world.cluster_plan.shards // 2:
            return None
        lower, upper = rng.choice(pairs)
        merge = command_pb2.MergeShards(lower_shard_id=lower.id, upper_shard_id=upper.id)
        return command_pb2.Command(merge_shards=merge)

    def settle(self, state: State) -> None:
        """Restore the replica count, undrain all workers, release quarantined shards and recover set-aside copies."""
        if state.settings.replicas != self._world.cluster_plan.workers.replicas:
            self.propose(self._set_replicas(state, self._world.cluster_plan.workers.replicas))
        for name, node in sorted(state.nodes.items()):
            if node.drain_requested:
                self.propose(command_pb2.Command(undrain_node=command_pb2.UndrainNode(node_id=name)))
        for shard_id, shard in sorted(state.shards.items()):
            if shard.quarantine:
                self.propose(command_pb2.Command(release_shard=command_pb2.ReleaseShard(shard_id=shard_id)))
            elif shard.eligible:
                self._recover_set_aside_copy(shard)

    def _recover_set_aside_copy(self, shard: Shard) -> None:
        """Recover a lost shard whose eligible replica extends past a fork, which the masters leave to an operator.

        That happens if a primary sends records that its secondary never gets, and the secondary then restarts alone and
        loses its disk. The world still checks that no acknowledged write is lost.
        """
        leader = self._world.leader()
        if leader is None or (control := self._world.lead_of(leader).control) is None:
            return
        [health] = control.copies.health([shard])
        for copy in health.copies:
            if health.is_lost and copy.is_set_aside and copy.node_id in shard.eligible:
                with suppress(Refused):
                    plan = control.copies.plan_recovery(Monotonic(leader.monotonic()), shard, copy.node_id)
                    self.propose(command_pb2.Command(recover_shard=plan))
                return


class Faults:
    """Injects a plan's faults and planned changes into a world."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = random.Random(f"{seed} faults")
        self._masters = faults.Faults(world, random.Random(f"{seed} master faults"))
        self._workers = WorkerFaults(world.workers, random.Random(f"{seed} worker faults"))
        self.changes = Changes(world, random.Random(f"{seed} changes"))

    def play(self) -> None:
        """Inject faults and changes for the plan's duration."""
        world, rng, plan = self._world, self._rng, self._world.cluster_plan
        end_s = world.now_s + plan.seconds
        self._change_on(end_s)
        while world.now_s < end_s:
            world.run_until(world.now_s + rng.expovariate(1 / plan.fault_every_s))
            if rng.random() < plan.master_share:
                kind = rng.choice(plan.master_kinds)
                world.note(f"-- masters: {kind}")
                self._masters._strike(kind)
            else:
                self._workers.strike(rng.choice(plan.worker_kinds))

    def _change_on(self, end_s: float) -> None:
        world = self._world
        if world.now_s < end_s:
            self.changes.ask(self._rng.choice(world.cluster_plan.changes))
            world.after(self._rng.expovariate(1 / world.cluster_plan.change_every_s), lambda: self._change_on(end_s))

    def heal(self) -> None:
        """End every fault."""
        self._masters.heal()
        self._workers.heal()
