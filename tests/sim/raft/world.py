"""A cluster of masters in one thread, with one seed deciding everything.

The masters run the real RaftNode: PySyncObj, transport and links, proposals, barriers, leadership transfer, voter
identity, consensus, log, snapshots and state machine. The rest is simulated: event loops (event_loop.py), processes
and drifting clocks (master.py), sockets (net.py), disks (disk.py), faults (faults.py), clients (clients.py), and an
operator who replaces lost disks (operator.py). There is no TLS. checks.py has the invariants.

`run_seed` sets up a cluster, runs clients under faults, and heals everything. Within LIVE_S_MAX there must then be a
leader and a committed write.

Determinism: events run in (time, sequence) order. Every master, link, disk and client has its own random generator, so
nothing depends on the iteration order of PySyncObj's sets.
"""

from __future__ import annotations

import heapq
import logging
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pysyncobj.syncobj
from pysyncobj import FAIL_REASON

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model.errors import CoordinatorError, NoLeader
from coordinator.core.raft.protocol import proposals
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.elections import Protections
from coordinator.core.raft.protocol.proposals import Proposals, error_of
from coordinator.core.raft.storage import snapshot
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.transport import peers as transport
from tests.sim.linearizability import Operation
from tests.sim.raft import disk
from tests.sim.raft.checks import Checks, Violation, WatchedJournal
from tests.sim.raft.clients import INITIAL, REGISTERS, Client, Ledger, set_up_commands
from tests.sim.raft.faults import Faults, Plan
from tests.sim.raft.master import Master
from tests.sim.raft.net import Listener, Network
from tests.sim.raft.operator import Operator
from tests.sim.seeds import SeedFailed, reproduce

LIVE_S_MAX = 3.0
"""Time limit after the last fault for electing a leader and committing a write."""
EQUAL_S_MAX = 4.0
"""Further time limit for all masters to apply everything. It starts once slow disks have finished their work."""
SETTLE_S_MAX = 10.0
"""Time limit for finishing the changes of the masters that were begun."""
CHUNK_BYTES = 700
"""Small, so that a snapshot takes several chunks."""
TRACE_LINES = 150


@dataclass(frozen=True, slots=True)
class Mutation:
    """Protections to disable in a run, to show that they are needed. By default all are enabled."""

    protections: Protections = Protections()  # noqa: RUF009 - frozen
    journal_type: type[RaftLog] = WatchedJournal
    consensus_type: type[Consensus] = Consensus
    lies_about: tuple[str, ...] = ()
    """See Disk.lies_about."""
    barrier: Callable[..., Any] = Proposals.barrier
    takes_leader_changed_for_denied: bool = False
    trusts_empty_disks: bool = False
    """An empty disk votes and counts toward the quorum at once."""
    clocks_stop_in_pauses: bool = False
    """A master's clock stops while it is paused, as most clocks do while a machine sleeps."""


class World:
    """The masters, network, clients and virtual time of one run."""

    master_type: type[Master] = Master
    test_file = "tests/sim/test_raft_seeds.py"

    def __init__(self, seed: int, plan: Plan, mutation: Mutation) -> None:
        self.seed = seed
        self.plan = plan
        self.protections = mutation.protections
        self.journal_type = mutation.journal_type
        self.consensus_type = mutation.consensus_type
        self.lies_about = mutation.lies_about
        self.trusts_empty_disks = mutation.trusts_empty_disks
        self.clocks_stop_in_pauses = mutation.clocks_stop_in_pauses
        self.rng = random.Random(f"{seed} world")
        self.settings = RaftSettings(snapshot_entries=self.rng.choice((self.rng.randint(15, 40), 150)))
        self.segment_bytes_max = self.rng.choice((300, 1_000, 4_000))
        self.ids = tuple(f"m{number}" for number in range(1, plan.masters + 1))
        self.now_s = 0.0
        self.running: Master | None = None
        self.trace: deque[str] = deque(maxlen=TRACE_LINES)
        self.events = 0
        self.failures: list[Exception] = []
        """Errors that could not be raised where they occurred."""
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = 0
        self.network = Network(self, seed)
        self.masters = {id: self.master_type(self, id, random.Random(f"{seed} {id}")) for id in self.ids}
        self.operator = Operator(self, random.Random(f"{seed} operator"))
        self.checks = Checks(self)
        self.barrier = mutation.barrier
        self.takes_leader_changed_for_denied = mutation.takes_leader_changed_for_denied
        self.ledger = Ledger()
        for master in self.masters.values():
            master.rate = 1.0 + self.rng.uniform(-plan.drift, plan.drift)

    def clock_s(self) -> float:
        """Return the time for PySyncObj: the clock of the master whose code is running."""
        return self.now_s if self.running is None else self.running.look_at_clock_s()

    def close(self) -> None:
        """Kill the remaining processes."""
        for master in self.masters.values():
            if master.node is not None:
                master.loop.die()

    async def listen(self, host: str, port: int) -> list[Listener]:
        """Replace `listen` of runtime/sockets.py for the master whose code is running."""
        assert self.running is not None
        return [Listener(self.network, self.running.loop, self.running.id)]

    def error_of(self, reason: int) -> CoordinatorError:
        """Convert a failure reason as proposals.py does. The mutation trusts PySyncObj's documentation instead."""
        if reason == FAIL_REASON.LEADER_CHANGED and self.takes_leader_changed_for_denied:
            return NoLeader("not committed, says the documentation")
        return error_of(reason)

    def note(self, line: str) -> None:
        """Add a line to the event log."""
        self.trace.append(f"{self.now_s:9.4f}  {line}")

    def at(self, time_s: float, action: Callable[[], object]) -> None:
        """Schedule `action` at a time."""
        self._sequence += 1
        heapq.heappush(self._queue, (max(time_s, self.now_s), self._sequence, action))

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Schedule `action` after a delay."""
        self.at(self.now_s + seconds, action)

    def run_until(self, end_s: float, condition: Callable[[], object] | None = None) -> bool:
        """Advance time until `end_s` or until the condition holds. Return whether it holds."""
        queue = self._queue
        while condition is None or not condition():
            if not queue or queue[0][0] > end_s:
                self.now_s = end_s
                return False
            self.now_s, _, action = heapq.heappop(queue)
            self.events += 1
            action()
            if self.failures:
                raise self.failures[0]
        return True

    def leader(self) -> Master | None:
        """Return the ready, unpaused leader with the highest term, if any."""
        leading = [
            (master.consensus.term, id)
            for id, master in self.masters.items()
            if master.consensus is not None and master.consensus.is_ready_leader and not master.is_paused
        ]
        return self.masters[max(leading)[1]] if leading else None

    def members(self) -> list[Master]:
        """Return the masters that belong to the cluster."""
        return list(self.masters.values())

    def heal(self) -> None:
        """Stop whatever a subclass does besides the faults."""

    def has_final_masters(self) -> bool:
        """Return whether no change of the masters is outstanding."""
        return True

    # Running

    def commit(self, command: command_pb2.Command, seconds: float) -> int:
        """Commit a command, retrying with the same request id, and return its index."""
        done: list[int] = []
        end_s = self.now_s + seconds

        def answered(result: command_pb2.CommandResult | None, error: CoordinatorError | None) -> None:
            if result is not None:
                assert result.WhichOneof("outcome") == "applied", result
                done.append(result.applied.index)

        def again() -> None:
            leader = self.leader()
            if leader is not None and not done:
                leader.enqueue(lambda master: master.propose(command, answered))
            if not done and self.now_s < end_s:
                self.after(0.05, again)

        again()
        if not self.run_until(end_s, lambda: done):
            raise Violation(f"nothing was committed within {seconds:g} s")
        return done[0]

    def play(self) -> None:
        """Set up the cluster, inject faults, heal them, and check the result."""
        for master in self.masters.values():
            master.start()
        for command in set_up_commands():
            self.commit(command, LIVE_S_MAX)
        clients = [
            Client(self, f"c{number}", random.Random(f"{self.seed} c{number}"))
            for number in range(1, self.plan.clients + 1)
        ]
        faults = Faults(self, random.Random(f"{self.seed} faults"))
        faults.play()
        self.note("everything is healed")
        self.heal()
        faults.heal()
        healed_s = self.now_s
        # A slow disk must first finish the work it began, which can be hundreds of syncs of tiny segments.
        through_s = max(master.time_s() for master in self.masters.values())
        self.commit(command_pb2.Command(request_id="live", cause="live", barrier=command_pb2.Barrier()), LIVE_S_MAX)
        self.note(f"committed {self.now_s - healed_s:.2f} s after the last fault")
        self.run_until(self.now_s + 0.5)
        if not self.run_until(max(self.now_s, through_s) + SETTLE_S_MAX, self.has_final_masters):
            raise Violation(f"the masters do not settle within {SETTLE_S_MAX:g} s: {self._show_masters()}")
        for client in clients:
            client.is_stopped = True
        if not self.run_until(max(self.now_s, through_s) + EQUAL_S_MAX, self._all_equal):
            raise Violation(f"the masters are not equal within {EQUAL_S_MAX:g} s: {self._show_masters()}")
        if self.operator.replacing is not None:
            raise Violation(f"the disk of {self.operator.replacing.id} does not vote within {EQUAL_S_MAX:g} s")
        self._read_all()
        self.checks.finish(self.ledger.acknowledged, self.ledger.denied, self.ledger.history, INITIAL)

    def _all_equal(self) -> bool:
        members = self.members()
        if any(master.consensus is None for master in members):
            return False
        applied = {master.consensus and master.consensus.applied_index for master in members}
        last = {master.raft_log[-1][1] for master in members}
        return len(applied) == 1 and applied == last and self.operator.replacing is None

    def _show_masters(self) -> str:
        return ", ".join(
            f"{id} {'is down' if master.consensus is None else f'has applied {master.consensus.applied_index}'}"
            for id, master in self.masters.items()
        )

    def _read_all(self) -> None:
        leader = self.leader()
        assert leader is not None
        assert leader.consensus is not None
        for key in REGISTERS:
            value = leader.consensus.state.nodes[key].weight
            self.ledger.reads.append(Operation(key, False, value, self.now_s, self.now_s, "end"))


class _EventLog(logging.Handler):
    """Adds the masters' warnings to the event log, without real timestamps."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.WARNING)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        self._world.note(record.getMessage())


@contextmanager
def _simulated(world: World) -> Iterator[None]:
    """Attach the code under test to the world's clocks, disks and sockets, and use small snapshot chunks.

    Its warnings go to the world's event log.
    """
    modules: tuple[Any, ...] = pysyncobj.syncobj, snapshot, transport, proposals
    engine, store, peers, waiting = modules
    real = engine.monotonicTime, store.CHUNK_BYTES, peers.listen, waiting.error_of, waiting.Proposals.barrier
    engine.monotonicTime, store.CHUNK_BYTES, peers.listen = world.clock_s, CHUNK_BYTES, world.listen
    waiting.error_of, waiting.Proposals.barrier = world.error_of, world.barrier
    event_log, log = _EventLog(world), logging.getLogger("coordinator.core.raft")
    log.addHandler(event_log)
    is_told = log.propagate
    log.propagate = False
    try:
        with disk.installed():
            yield
    finally:
        engine.monotonicTime, store.CHUNK_BYTES, peers.listen, waiting.error_of, waiting.Proposals.barrier = real
        world.close()
        log.removeHandler(event_log)
        log.propagate = is_told


def run_seed(
    seed: int, plan: Plan | None = None, mutation: Mutation | None = None, world_type: type[World] = World
) -> World:
    """Run one seed. Raise SeedFailed with the event log and the reproduction command on failure."""
    world: World | None = None
    plan = plan or Plan.of_seed(seed)
    try:
        world = world_type(seed, plan, mutation or Mutation())
        with _simulated(world):
            world.play()
    except Exception as error:
        event_log = "\n".join(world.trace) if world is not None else ""
        raise SeedFailed(
            f"seed {seed} at {world.now_s if world else 0:.4f} s: {type(error).__name__}: "
            f"{error}\n{event_log}\n{plan}\n" + reproduce(seed, world_type.test_file)
        ) from error
    return world
