"""The combined simulation: masters, workers, shards and clients in one thread, with one seed deciding everything.

The masters run the real consensus, state machine, controllers and session hub. The workers run the real session driver,
shard host, replicas, commit loop, SQLite stores, state core and router (agent.py). The rest is simulated: clocks, loops
and threads (worker.py), disk faults (disk.py), the network and gRPC (net.py, transports.py), the leader's driver
(leader.py), clients (clients.py) and an operator (faults.py).

`World` extends the masters' world of raft/world.py. The workers see it through `WorkerSide`, a replica_world.World that
shares its time. raft/checks.py and checks.py check every step. After all faults are healed, the cluster must recover
within RESTORED_S_MAX, replicas and masters must converge, and every history must be linearizable.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, cast
from zlib import crc32

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import (
    ClusterConfig,
    MoveSettings,
    PlacementSettings,
    RaftSettings,
    SessionSettings,
)
from coordinator.common.model import Shard, key_hash
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.core.control.proposals import BACKOFF_S_MAX
from coordinator.core.control.shards.balance import WAITING_S
from coordinator.core.control.shards.throttle import LATENCY_MS_MAX
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate, validate_step
from coordinator.core.raft.storage import snapshot
from tests.sim.cluster.checks import Checks
from tests.sim.cluster.clients import Client, Table
from tests.sim.cluster.faults import TIMES, Faults, Plan
from tests.sim.cluster.hooks import COPY_DEADLINE_S, HANDOFF_DEADLINE_S, simulated_workers
from tests.sim.cluster.master import Master
from tests.sim.cluster.net import ClusterNet
from tests.sim.cluster.worker import Worker
from tests.sim.linearizability import Operation
from tests.sim.raft import world as raft_world
from tests.sim.raft.world import LIVE_S_MAX, _simulated
from tests.sim.replica import world as replica_world
from tests.sim.replica.clients import Ledger
from tests.sim.replica.store import KEY
from tests.sim.seeds import SeedFailed, reproduce
from worker_agent.cluster.replication.core import Protections
from worker_agent.cluster.session.interface import SessionTimeouts
from worker_agent.cluster.storage.interface import Reader

SESSION = SessionSettings(heartbeat_s=0.25, session_lease_s=2.0, suspect_s=0.8)
MOVES = MoveSettings(quarantine_workers=4)
PLACEMENT = PlacementSettings(
    repair_delay_s=1.0,
    replica_wait_s=1.0,
    move_cooldown_s=1.0,
    merge_after_s=0.5,
)
INITIALIZED_S_MAX = 15.0
RESTORED_S_MAX = sum(
    (
        LIVE_S_MAX,  # a leader is elected, as in the masters' own simulation
        SessionTimeouts().backoff_s_max + SessionTimeouts().connect_s + SessionTimeouts().welcome_s,  # workers find it
        2 * SESSION.suspect_s,  # meanwhile it may suspect a worker and reassign its roles
        TIMES.replica_lease_s * LEASE_MARGIN,  # the new primaries wait out the leases that they granted
        COPY_DEADLINE_S + 2 * HANDOFF_DEADLINE_S,  # a stuck move times out in each phase and rolls back
        BACKOFF_S_MAX,  # its command was rejected repeatedly and is backing off
        PLACEMENT.repair_delay_s
        + PLACEMENT.move_cooldown_s,  # then missing replicas are repaired and pending moves run
        3 * WAITING_S,  # in a few rounds: 48 copies at most, 16 at once
    )
)
"""Time limit after the last fault for the cluster to recover, in true time. The slack covers clock drift."""
EQUAL_S_MAX = 4.0
CHUNK_BYTES = 4_000
"""Snapshot chunk size. The state has some ten thousand bytes."""
TRACE_LINES = 400
SLOW_S = 2.0
"""Duration of each period in which a worker reports slow or fast writes."""


class WorkerSide(replica_world.World):
    """The world as workers and their clients see it. It shares the time and event log of the whole cluster."""

    workers: dict[str, Worker]  # type: ignore[assignment]
    net: ClusterNet

    def __init__(self, cluster: World, plan: Plan, protections: Protections) -> None:
        self.cluster = cluster
        self.seed = cluster.seed
        self.plan = plan.workers
        self.protections = protections
        self.registers = tuple(f"u{number}" for number in range(plan.users))  # type: ignore[assignment]
        self.names = [f"w{number}" for number in range(1, plan.workers.workers + 1)]
        self.net = ClusterNet(self, cluster, random.Random(f"{self.seed} net"))
        self.checks: Checks = Checks(self)  # type: ignore[assignment]
        self.running: Worker | None = None
        self.ledger = Ledger()
        self.workers = {name: Worker(self, name, random.Random(f"{self.seed} {name}")) for name in self.names}
        self.restored_s = 0.0

    @property
    def current(self) -> Worker:
        """The worker whose code is running."""
        assert self.running is not None
        return self.running

    @property
    def now_s(self) -> float:  # type: ignore[override]
        return self.cluster.now_s

    def note(self, line: str) -> None:
        self.cluster.note(line)

    def at(self, time_s: float, action: Callable[[], object]) -> None:
        self.cluster.at(time_s, action)

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        self.cluster.at(self.cluster.now_s + seconds, action)

    def run_until(self, end_s: float, condition: Callable[[], object] | None = None) -> bool:
        return self.cluster.run_until(end_s, condition)


class World(raft_world.World):
    """The masters, workers, clients and virtual time of one run."""

    master_type = Master
    masters: dict[str, Master]  # type: ignore[assignment]

    def __init__(self, seed: int, plan: Plan, protections: Protections) -> None:
        super().__init__(seed, plan.masters, raft_world.Mutation())
        self.cluster_plan = plan
        self.settings = RaftSettings(snapshot_entries=self.rng.choice((60, 150, 20_000)))
        self.segment_bytes_max = self.rng.choice((4_000, 60_000))
        self.trace = type(self.trace)(maxlen=TRACE_LINES)
        self.counts: Counter[str] = Counter()
        placement = replace(
            PLACEMENT,
            shards=plan.shards,
            replicas=plan.workers.replicas,
            users_max=plan.users_max,
            merge_below_users=plan.merge_below_users,
        )
        self.config = ClusterConfig(name="sim", raft=self.settings, session=SESSION, placement=placement, moves=MOVES)
        self.workers = WorkerSide(self, plan, protections)
        self.net = self.workers.net
        self.acknowledged: dict[str, int] = {}
        """The log index of each acknowledged operator command."""
        self.restored_s = 0.0
        self.is_troubled = False
        """True while faults are being injected."""
        self._table: Table | None = None
        self._validated = State()

    # Inspection

    def is_there(self, name: str) -> bool | None:
        """Return True if a node's process is running, False if only its machine is, and None if it is powered off."""
        if name in self.masters:
            master = self.masters[name]
            return True if master.consensus is not None else False if master.is_powered else None
        worker = self.workers.workers[name]
        return True if worker.is_up else False if worker.is_powered else None

    def lead_of(self, master: object) -> Any:
        """Return a master's `Leader`."""
        return cast("Master", master).leader

    def reader_of(self, shard: Shard) -> Reader:
        """Return the reader of a shard's primary, which must be open."""
        buffer = self.workers.workers[shard.primary].buffer(shard.id)
        assert buffer is not None
        return buffer.reader()

    def newest_state(self) -> State:
        """Return the state of the master that has applied the most entries."""
        states = [master.consensus.state for master in self.masters.values() if master.consensus is not None]
        return max(states, key=lambda state: state.index, default=State())

    def any_shard(self, rng: random.Random, state: State) -> Shard | None:
        """Pick a random shard that has replicas, favoring those that clients write to."""
        shard = Table(state).locate(key_hash(rng.choice(self.workers.registers))) if rng.random() < 0.6 else None
        if shard is not None and shard.in_sync:
            return shard
        shards = [shard for _, shard in sorted(state.shards.items()) if shard.in_sync]
        return rng.choice(shards) if shards else None

    def table_of(self, state: State) -> Table:
        """Return the shard map of a state, cached for all clients."""
        if self._table is None or self._table.index != state.index:
            self._table = Table(state)
        return self._table

    def machine_moved(self, state: State) -> None:
        """Validate the state after an entry, the first time that any master applies it."""
        before = self._validated
        if state.index > before.index:
            validate(state)
            slow = [node.id for node in state.nodes.values() if node.is_slow]
            assert len(slow) <= 1, f"{slow} are all out for being slow"
            self.counts["entries with a slow worker"] += len(slow)
            if state.index == before.index + 1:
                validate_step(before, state)
            for shard in state.shards.values() if state.shards is not before.shards else ():
                if shard.recovery is not None and shard.recovery != before.shards[shard.id].recovery:
                    self.workers.checks.recovered(shard.id, shard.forks[-1].last_sequence)
            self._validated = state

    def write_ms(self, name: str) -> float:
        """Return the write latency that a worker reports. During faults it is often high enough to throttle moves."""
        is_slow = self.is_troubled and crc32(f"{self.seed} {name} {self.now_s // SLOW_S}".encode()) % 3 == 0
        return 2 * LATENCY_MS_MAX if is_slow else 5.0

    # Running

    def run(self) -> None:
        """Run the scenario with the masters' and workers' code attached to this world."""
        with _simulated(self), simulated_workers(self.workers):
            cast("Any", snapshot).CHUNK_BYTES = CHUNK_BYTES
            self.play()

    def play(self) -> None:
        """Set up the cluster, inject faults, heal them, and check the result."""
        clients = self._set_up()
        faults = Faults(self, self.seed)
        self.is_troubled = True
        faults.play()
        self.is_troubled = False
        self.note("everything is healed")
        faults.heal()
        healed_s = self.now_s
        through_s = max(master.time_s() for master in self.masters.values())
        barrier = command_pb2.Command(request_id="live", cause="live", barrier=command_pb2.Barrier())
        self.commit(barrier, LIVE_S_MAX)
        self._settle_on(faults, self.now_s + RESTORED_S_MAX)
        if not self._wait(through_s - self.now_s + RESTORED_S_MAX, self._is_whole):
            raise replica_world.Violation(f"the cluster is not whole within {RESTORED_S_MAX:g} s: {self._show()}")
        self.restored_s = self.now_s - healed_s
        self.note(f"whole {self.restored_s:.2f} s after the last fault")
        self._end(clients)

    def _set_up(self) -> list[Client]:
        """Start all nodes, wait until the cluster is healthy, and return new clients."""
        for master in self.masters.values():
            master.start()
        for worker in self.workers.workers.values():
            worker.start()
        if not self._wait(INITIALIZED_S_MAX, self._is_whole):
            raise replica_world.Violation(f"the cluster is not there within {INITIALIZED_S_MAX:g} s: {self._show()}")
        return [
            Client(self.workers, f"c{number}", random.Random(f"{self.seed} c{number}"))
            for number in range(1, self.cluster_plan.workers.clients + 1)
        ]

    def _end(self, clients: list[Client]) -> None:
        """Stop the clients, wait for convergence, and run the final checks."""
        self.run_until(self.now_s + 0.2)
        for client in clients:
            client.is_stopped = True
        if not self._wait(EQUAL_S_MAX + 1.0, self._are_equal):
            raise replica_world.Violation(f"the cluster is not equal within {EQUAL_S_MAX:g} s: {self._show()}")
        self._finish()

    def _settle_on(self, faults: Faults, end_s: float) -> None:
        """Keep undoing the operator's changes and releasing quarantines, which undetected faults may still cause."""
        if self.now_s < end_s:
            faults.changes.settle(self.newest_state())
            self.after(0.5, lambda: self._settle_on(faults, end_s))

    def _wait(self, seconds: float, condition: Callable[[], bool]) -> bool:
        """Advance time until the condition holds. Poll it only every 50 ms, because it is expensive."""
        end_s = self.now_s + seconds
        while not condition():
            if self.now_s >= end_s:
                return False
            self.run_until(min(end_s, self.now_s + 0.05))
        return True

    def _is_whole(self) -> bool:
        """Return whether all workers are active, nothing moves, and every shard has its replicas and a live primary."""
        leader = cast("Master | None", self.leader())
        if leader is None or leader.leader.control is None:
            return False
        state = leader.consensus_now.state
        names = self.workers.names
        nodes = [state.nodes.get(name) for name in names]
        if not all(node is not None and node.may_receive for node in nodes):
            return False
        if not state.shards or state.moves:
            return False
        return all(self._is_shard_whole(shard) for shard in state.shards.values())

    def is_settled(self, shard: Shard) -> bool:
        """Return whether every in-sync replica of a shard is open and healthy at the masters' epoch."""
        if not self._is_primary_whole(shard):
            return False
        hosted = [self.workers.workers[name].shard(shard.id) for name in shard.in_sync]
        replicas = [each.replica if each else None for each in hosted]
        return all(each is not None and each.epoch == shard.epoch and not each.problem for each in replicas)

    def _is_shard_whole(self, shard: Shard) -> bool:
        return len(shard.in_sync) == self.cluster_plan.workers.replicas and self._is_primary_whole(shard)

    def _is_primary_whole(self, shard: Shard) -> bool:
        if not shard.is_initialized or shard.parents or shard.joining or shard.quarantine:
            return False
        primary = self.workers.workers[shard.primary].shard(shard.id)
        return primary is not None and primary.may_read()

    def _are_equal(self) -> bool:
        if not self._is_whole() or not self._all_equal():
            return False
        for shard in self.newest_state().shards.values():
            buffers = [self.workers.workers[name].buffer(shard.id) for name in shard.in_sync]
            places = {(each.position.last, each.position.applied, _rows(each.reader())) for each in buffers if each}
            if None in buffers or len(places) != 1:
                return False
            last, applied, _ = places.pop()
            if last != applied:
                return False
        return True

    def _show(self) -> str:
        leader = self.leader()
        state = self.newest_state()
        lines = [f"{self._show_masters()}; {leader.id if leader is not None else 'nobody'} leads"]
        lines += [f"    {node}" for _, node in sorted(state.nodes.items())]
        lines += [f"    {move}" for _, move in sorted(state.moves.items())]
        for shard in sorted(state.shards.values(), key=lambda shard: shard.lo):
            if not state.moves and self._is_shard_whole(shard):
                continue
            lines.append(f"    {shard}")
            for name in shard.replicas:
                held = self.workers.workers[name].shard(shard.id)
                status = f"{held.state} epoch {held.epoch} {held.problem} {held.last_report}" if held else "nothing"
                lines.append(f"        {name} {' '.join(status.split())}")
        return "\n".join(lines)

    def _finish(self) -> None:
        self.checks.finish(self.acknowledged, set(), [], 0.0)
        state, side = self.newest_state(), self.workers
        table = Table(state)

        def reader_of(register: str) -> Reader:
            shard = table.locate(key_hash(register))
            assert shard is not None
            return self.reader_of(shard)

        side.checks.finish(reader_of)
        for register in side.registers:
            value = next((item.value.decode() for item in reader_of(register).get(register, [KEY])), None)
            side.ledger.reads.append(Operation(register, False, value, self.now_s, self.now_s, "end"))
        side.checks.check_histories()
        side.checks.check_replicas_survived()


def _rows(reader: Reader) -> tuple[object, ...]:
    return tuple((user, *reader.scan(user, "", "", 1 << 20)) for user in reader.users("", 1 << 20))


def run_seed(seed: int, plan: Plan | None = None, protections: Protections | None = None) -> World:
    """Run one seed. Raise SeedFailed with the event log and the reproduction command on failure."""
    world: World | None = None
    plan = plan or Plan.of_seed(seed)
    try:
        world = World(seed, plan, protections or Protections())
        world.run()
    except Exception as error:
        event_log: Iterable[str] = world.trace if world is not None else ()
        raise SeedFailed(
            f"seed {seed} at {world.now_s if world else 0:.4f} s: {type(error).__name__}: {error}\n"
            + "\n".join(event_log)
            + f"\n{plan}\n"
            + reproduce(seed, "tests/sim/test_cluster_seeds.py")
        ) from error
    return world
