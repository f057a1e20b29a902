"""A cluster with only cron jobs, run in one thread for one slice of the year, with one seed deciding everything.

It runs the real CronControl and LaunchTracker, membership controller, job placement, state machine and worker session
machines. The rest is simulated: the log, elections, skewed and stepping wall clocks, streams (net.py), launchers
(worker.py) and faults (faults.py). The log may lose proposals and responses, and commits a prefix of a dead leader's
proposals in flight. oracle.py checks the invariants independently of all these.

Time jumps between events. Heartbeats run only around faults (time.py explains why that is equivalent). CronControl's
once-per-second wall clock check runs only after clock steps, because it does nothing between them.
"""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.model import NodeState, WallMs
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.cron import CronJobSpec, LaunchState
from coordinator.core.machine.machine import apply
from coordinator.core.machine.state import State, Transition
from coordinator.core.machine.validate import validate
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import LAUNCHES
from coordinator.features.cron.scheduler import controller as cron_control
from tests.sim.cron.jobs import SLICE_S, SLICES, YEAR_FROM_MS, jobs_of, load_config
from tests.sim.cron.leader import Flight, Leader
from tests.sim.cron.net import Network
from tests.sim.cron.oracle import Oracle
from tests.sim.cron.time import Time
from tests.sim.cron.worker import FINAL, Promises, Token, Worker
from tests.sim.seeds import SeedFailed, reproduce

FREEZE_EVERY_S = 3.0
TRACE_LINES = 400


@dataclass(slots=True)
class LogFaults:
    """Probabilities that a proposal fails."""

    lost: float = 0.0
    unknown: float = 0.0
    """It commits, but the response is lost. Half of these commit so late that the leader proposes them again."""


@dataclass(slots=True, eq=False)
class Master:
    """One master with its wall clock."""

    id: str
    world: World
    offset_ms: int
    is_up: bool = True

    @property
    def wall(self) -> WallMs:
        """Its wall time."""
        return WallMs(self.world.true_ms + self.offset_ms)


class World:
    """The cluster of one seed."""

    def __init__(self, seed: int, promises: Promises | None = None) -> None:
        self.seed = seed
        self.promises = promises or Promises()
        self.rng = random.Random(f"{seed} world")
        self.config = load_config()
        self.time = Time()
        self._start_ms = YEAR_FROM_MS + round((seed % SLICES) * SLICE_S * 1_000) - round(self.time.now * 1_000)
        self.state = State(cluster_version=CLUSTER_VERSION)
        self.log_faults = LogFaults()
        self.masters = {f"m{n}": Master(f"m{n}", self, self.rng.randint(-400, 400)) for n in (1, 2, 3)}
        self.workers: dict[str, Worker] = {}
        self.leader: Leader | None = None
        self.counts: Counter[str] = Counter()
        self.traps: dict[str, Callable[[Worker | None], None]] = {}
        """One-shot actions for the next event of each kind. See `hook`."""
        self.trace: deque[str] = deque(maxlen=TRACE_LINES)
        self.net = Network(self)
        self.oracle = Oracle(self)
        self.masters_gone = False
        self.well_since = math.inf
        """Since when the cluster has been healthy, or infinity if it is not."""
        self.led_since = 0.0
        """When the current leader was elected."""
        self._survivors: list[Flight] = []
        self._terms = 0
        self._freezing = False

    @property
    def true_ms(self) -> int:
        """The true wall time."""
        return self._start_ms + math.floor(self.time.now * 1_000 + 1e-6)

    def note(self, text: str) -> None:
        """Add a line to the event log."""
        self.trace.append(f"{self.time.now - 1_000:12.3f} {text}")

    # Lifecycle

    def found(self, change: Callable[[CronJobSpec], CronJobSpec | None] | None = None) -> None:
        """Bootstrap the cluster, start three to five workers, and create the jobs as transformed by `change`."""
        for number in range(self.rng.randint(3, 5)):
            self.add_worker(f"w{number + 1}")
        self.thaw()
        self.elect()
        self.operator(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="cron", shards=1))
        for worker in self.workers.values():
            worker.start()
        for drawn in jobs_of(self.seed, self.rng):
            spec = drawn if change is None else change(drawn)
            if spec is not None:
                self.operator(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source="config"))

    def add_worker(self, name: str) -> Worker:
        """Add a worker without starting it."""
        worker = Worker(self, name, zone="ab"[len(self.workers) % 2])
        self.workers[name] = worker
        return worker

    def elect(self) -> None:
        """Elect a leader, after committing the previous leader's surviving proposals."""
        candidates = [master for master in self.masters.values() if master.is_up]
        if self.leader is not None or self.masters_gone:
            return
        if len(candidates) < 2:
            self.time.after(1.0, self.elect)
            return
        self.thaw()
        survivors, self._survivors = self._survivors, []
        for flight in survivors:
            self.apply(flight.command, flight.wall)
        self._terms += 1
        master = self.rng.choice(candidates)
        self.note(f"{master.id} leads in term {self._terms}, clock {master.offset_ms:+} ms")
        self.leader = Leader(self, master, self._terms)
        self.led_since = self.time.now

    def lose_leader(self, *, is_killed: bool, is_elected: bool = True) -> None:
        """Kill or depose the leader, and schedule an election if `is_elected`."""
        leader, self.leader = self.leader, None
        if leader is None:
            return
        self.thaw()
        self.note(f"{leader.master.id} leads no more" + (", it is killed" if is_killed else ""))
        self._survivors += leader.stop()
        is_told = not is_killed or self.rng.random() < 0.85
        for stream in list(self.net.streams.values()):
            if stream.leader is leader:
                if not is_killed:
                    redirect = session_pb2.Redirect(reason="it leads no more")
                    self.net.send_down(stream.session, session_pb2.OpenResponse(redirect=redirect))
                self.net.close(stream.session, is_told=is_told)
        if is_killed:
            leader.master.is_up = False
            self.time.after(self.rng.uniform(0.5, 20.0), partial(setattr, leader.master, "is_up", True))
        if is_elected:
            self.time.after(self.rng.uniform(0.3, 2.0), self.elect)

    # The log

    def apply(self, command: command_pb2.Command, wall: WallMs) -> Transition:
        """Apply a committed command."""
        before = self.state
        transition = apply(before, command, before.index + 1, wall)
        self.state = transition.state
        for record in transition.records:
            self.trace.append(f"{self.time.now - 1_000:12.3f}   {record.kind} {record.subject} {record.message}")
        self.oracle.take(command, before, transition, wall)
        self.hook(f"applied {command.WhichOneof('operation')}")
        return transition

    def operator(self, **operation: object) -> None:
        """Submit an operator's command to the leader, or drop it if there is none."""
        if self.leader is not None:
            command = command_pb2.Command(cause="operator", **operation)  # type: ignore[arg-type]
            self.leader.submit(Flight(0, command, self.leader.master.wall))

    # Traps

    def hook(self, kind: str) -> None:
        """Trigger the trap for this kind of event, if one is set."""
        if self.traps:
            trap = self.traps.pop(kind, None)
            if trap is not None:
                trap(None)

    def worker_hook(self, kind: str, worker: Worker) -> None:
        """Trigger the trap for this kind of event on a worker, if one is set."""
        if self.traps:
            trap = self.traps.pop(kind, None)
            if trap is not None:
                trap(worker)

    # Freezing the session clock

    def thaw(self) -> None:
        """Run heartbeats until the cluster has settled again."""
        self.time.thaw()
        self.well_since = math.inf
        if not self._freezing:
            self._freezing = True
            self.time.after(FREEZE_EVERY_S, self._try_freeze)

    @property
    def is_starved(self) -> bool:
        """True while a launch waits for a free slot."""
        return self.leader is not None and bool(self.leader.cron._launches._starved)

    def hear_of_slots(self) -> None:
        """Run heartbeats if a launch is waiting for a slot, because the leader may have missed a freed one."""
        if not self._freezing and self.is_starved:
            self.thaw()

    def _try_freeze(self) -> None:
        if self._is_settled():
            self._freezing = False
            self.time.freeze()
            if self.is_well():
                self.well_since = self.time.now
        else:
            self.time.after(FREEZE_EVERY_S, self._try_freeze)

    def _is_settled(self) -> bool:
        """Return whether neither heartbeats nor their absence would change anything."""
        if self.log_faults.lost or self.log_faults.unknown or self._survivors:
            return False
        leader = self.leader
        if leader is None and not self.masters_gone:
            return False
        if leader is not None and leader.is_cut:
            return False
        if self.is_starved:
            return False  # The next heartbeat may report a free slot.
        return all(self._is_worker_settled(worker) for worker in self.workers.values())

    def _is_worker_settled(self, worker: Worker) -> bool:
        record = self.state.nodes.get(worker.id)
        is_out = record is None or record.state in (NodeState.DOWN, NodeState.LEFT)
        process = worker.process
        if process is None:
            return is_out or self.leader is None
        if process.is_stopping and not process.is_paused:
            return False
        if self.leader is None:
            return not process.has_lease()
        if process.is_paused or worker.id in self.net.cut:
            return is_out and not process.has_lease()
        is_in = record is not None and record.state in (NodeState.ACTIVE, NodeState.DRAINING) and not record.is_suspect
        if not is_in or not process.is_well() or not all(self._counts(token) for token in process.orders):
            return False
        if self.leader.membership.session_of(worker.id) is None:
            return False  # It has not noticed yet that the previous leader is gone.
        # Only heartbeats report a run that ends without a result, and the slot that it frees.
        if process.ends_in_silence or not self.leader.knows_slots(worker.id, process.slots_free):
            return False
        listed = {*process.orders, *worker.unacked}
        running = (it for it in LAUNCHES.of(self.state).values() if it.state is LaunchState.RUNNING)
        return all((*launch.key, launch.attempt) in listed for launch in running if launch.worker == worker.id)

    def _counts(self, token: Token) -> bool:
        """Return whether an attempt is still current. The next heartbeat stops one that was abandoned."""
        launch = LAUNCHES.of(self.state).get((token[0], WallMs(token[1])))
        return launch is not None and launch.attempt == token[2] and not launch.state.has_ended

    def is_well(self) -> bool:
        """Return whether there is a leader and a serving worker. Clocks may still be wrong."""
        return self.leader is not None and any(node.is_serving for node in self.state.nodes.values())

    # Run outcomes

    def fate(self, rng: random.Random, spec: types_pb2.CronJobSpec) -> tuple[float, int]:
        """Draw the duration and final state of a run."""
        chance = rng.random()
        state = FINAL[1] if rng.random() < 0.06 else FINAL[0]
        if chance < 0.85:
            return rng.uniform(0.2, 20.0), state
        if chance < 0.97:
            return rng.uniform(20.0, 250.0), state
        return rng.uniform(0.5, 2.5) * spec.timeout_s, state

    # Final checks

    def check_all(self) -> None:
        """Check the invariants at the end of a seed."""
        validate(self.state)
        self.oracle.check_end()


@contextmanager
def failing_as_seed(world: World) -> Iterator[None]:
    """Convert a failed assertion into SeedFailed with the event log."""
    try:
        yield
    except AssertionError as error:
        event_log = "\n".join(world.trace)
        raise SeedFailed(
            f"seed {world.seed}: {error}\n{event_log}\n{reproduce(world.seed, 'tests/sim/test_cron_seeds.py')}"
        ) from error


@contextmanager
def without_looks_at_the_clock() -> Iterator[None]:
    """Disable the periodic wall clock check. The world runs it after clock steps instead."""
    before = cron_control.WALL_CHECK_S
    cron_control.WALL_CHECK_S = 1e6
    try:
        yield
    finally:
        cron_control.WALL_CHECK_S = before
