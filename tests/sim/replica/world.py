"""One to three shards on three to five workers in one thread, with one seed deciding everything.

Only the replica machines are real. The rest is simulated: in-memory stores that lose unsynced data (store.py), hosts
with their own clocks (worker.py), streams (net.py), the masters' decisions (master.py), clients (clients.py) and faults
(faults.py). This module checks the invariants, at every step and at the end:

- At most one worker holds a shard's leases, unless a clock has just stood still. Applied prefixes agree.
- No acknowledged write is lost, and histories are linearizable.
- The shards recover within RESTORED_S_MAX after the last fault, and their replicas converge.
"""

from __future__ import annotations

import heapq
import random
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.sim.linearizability import Operation, find_violation
from tests.sim.replica.clients import Client, Ledger
from tests.sim.replica.faults import Faults, Plan
from tests.sim.replica.master import Config, Master, Move
from tests.sim.replica.net import Net
from tests.sim.replica.store import request_of
from tests.sim.replica.worker import SESSION_S, Hosted, Worker
from tests.sim.seeds import SeedFailed, reproduce
from worker_agent.cluster.replication.core import Protections
from worker_agent.cluster.replication.interface import ReportReplica
from worker_agent.cluster.storage.interface import LogRecord

if TYPE_CHECKING:
    from coordinator.common.model import Monotonic

INITIALIZED_S_MAX = 5.0
RESTORED_S_MAX = 20.0
"""Time limit after the last fault for every shard to serve with all its replicas and no move."""
EQUAL_S_MAX = 3.0
TRACE_LINES = 250


class Violation(AssertionError):
    """An invariant was violated."""


class Checks:
    """Checks the invariants that hold at every step."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.committed: dict[tuple[int, int], LogRecord] = {}
        self.counts: Counter[str] = Counter()
        self._acknowledged: defaultdict[int, list[tuple[float, int]]] = defaultdict(list)
        """For each shard, the time of each acknowledgment and the highest sequence acknowledged by then."""
        self._lost_s = 0.0
        """The time for which clocks have stood still. The age of a stale read leaves it out."""
        self._leases_hold_from_s = 0.0

    def clock_resumed(self, lost_s: float) -> None:
        """Excuse the leases and ages that a stopped clock has measured. Histories must stay linearizable."""
        self.counts["clock resumed"] += 1
        self._lost_s += lost_s
        self._leases_hold_from_s = self._world.now_s + SESSION_S / (1.0 - self._world.plan.drift)

    def stepped(self, hosted: Hosted) -> None:
        """Check a replica machine after a step."""
        hosted.machine.validate()
        now = hosted.worker.clock()
        self._check_age(hosted, hosted.machine.age_s(now) + self._lost_s)
        if not hosted.machine.may_read(now) or self._world.now_s < self._leases_hold_from_s:
            return
        for worker in self._world.workers.values():
            other = worker.hosted.get(hosted.shard_id)
            if other is None or other is hosted or not worker.is_up or worker.is_paused:
                continue
            clock: Monotonic = worker.clock()
            if other.machine.may_read(clock):
                raise Violation(
                    f"{hosted.worker.name} and {worker.name} may both answer for shard {hosted.shard_id} "
                    f"(epochs {hosted.machine.epoch} and {other.machine.epoch})"
                )

    def _check_age(self, hosted: Hosted, age_s: float) -> None:
        """Check that a replica has applied every write that was acknowledged more than `age_s` ago."""
        acknowledged = self._acknowledged[hosted.shard_id]
        # The true age is greater if the replica's clock runs slow.
        until_s = self._world.now_s - age_s / (1.0 - self._world.plan.drift)
        place = bisect_right(acknowledged, (until_s, 0))
        applied = hosted.store.position().applied
        if place and applied < acknowledged[place - 1][1]:
            raise Violation(
                f"{hosted.worker.name} says that shard {hosted.shard_id} is {age_s:.3f} s old there and has applied "
                f"{applied}, but {acknowledged[place - 1]} was acknowledged"
            )

    def applied(self, worker: Worker, shard_id: int, record: LogRecord) -> None:
        """Check a record that a store applies."""
        known = self.committed.setdefault((shard_id, record.sequence), record)
        if known != record:
            raise Violation(f"{worker.name} applies {record} of shard {shard_id}, where another one applied {known}")

    def acknowledged(self, shard_id: int, sequence: int, request_id: str) -> None:
        """Check a write that a host reports as successful."""
        record = self.committed.get((shard_id, sequence))
        if record is None or request_of(record) != request_id:
            raise Violation(f"{request_id} is acknowledged at {sequence} of shard {shard_id}, where there is {record}")
        acknowledged = self._acknowledged[shard_id]
        latest = acknowledged[-1][1] if acknowledged else 0
        acknowledged.append((self._world.now_s, max(latest, sequence)))

    def reported(self, hosted: Hosted, report: ReportReplica) -> None:
        """Record a replica's report to the leader."""
        if report.lagging:
            self.counts["lagging"] += 1

    def handed_off(self, shard: Config, move: Move) -> None:
        """Record a handoff that the master accepts. For a seal, check that all logs end at the same sequence."""
        self.counts[f"handed off {move.kind}"] += 1
        if move.kind == "seal":
            whole = [name for name in shard.in_sync if (shard.shard_id, name) not in self._world.master.corrupted]
            stores = {name: self._world.workers[name].stores.get(shard.shard_id) for name in whole}
            lasts = {name: store.position().last if store is not None else -1 for name, store in stores.items()}
            if len(set(lasts.values())) != 1:
                raise Violation(f"shard {shard.shard_id} is sealed, and its logs end at {lasts}")


class World:
    """The workers, master, clients and virtual time of one run."""

    def __init__(self, seed: int, plan: Plan, protections: Protections) -> None:
        self.seed = seed
        self.plan = plan
        self.protections = protections
        self.now_s = 0.0
        self.trace: deque[str] = deque(maxlen=TRACE_LINES)
        self.events = 0
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = 0
        self.registers = ("a", "b")
        self.names = [f"w{number}" for number in range(1, plan.workers + 1)]
        self.net = Net(self, random.Random(f"{seed} net"))
        self.checks = Checks(self)
        self.ledger = Ledger()
        self.workers = {name: Worker(self, name, random.Random(f"{seed} {name}")) for name in self.names}
        self.master = Master(self, random.Random(f"{seed} master"))
        self.restored_s = 0.0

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
        """Advance time until `end_s` or until the condition, polled every 10 ms, holds. Return whether it holds."""
        look_s = self.now_s
        while self._queue and self._queue[0][0] <= end_s:
            if condition is not None and self._queue[0][0] >= look_s:
                look_s = self._queue[0][0] + 0.01
                if condition():
                    return True
            self.now_s, _, action = heapq.heappop(self._queue)
            self.events += 1
            action()
        self.now_s = end_s
        return condition is not None and bool(condition())

    # Running

    def play(self) -> None:
        """Set up the shards, inject faults, heal them, and check the result."""
        for worker in self.workers.values():
            worker.start()
        self.master.start()
        if not self.run_until(INITIALIZED_S_MAX, self._is_whole):
            raise Violation(f"the shards do not serve within {INITIALIZED_S_MAX:g} s: {self._show()}")
        clients = [
            Client(self, f"c{number}", random.Random(f"{self.seed} c{number}"))
            for number in range(1, self.plan.clients + 1)
        ]
        faults = Faults(self, random.Random(f"{self.seed} faults"))
        faults.play()
        self.note("everything is healed")
        faults.heal()
        # The timers that end temporary faults may still fire, but have nothing left to do.
        healed_s = self.now_s
        if not self.run_until(healed_s + RESTORED_S_MAX, self._is_whole):
            raise Violation(f"the shards are not whole within {RESTORED_S_MAX:g} s: {self._show()}")
        self.restored_s = self.now_s - healed_s
        self.run_until(self.now_s + 0.2)
        for client in clients:
            client.is_stopped = True
        if not self.run_until(self.now_s + EQUAL_S_MAX + 1.0, self._are_equal):
            raise Violation(f"the replicas are not equal within {EQUAL_S_MAX:g} s: {self._show()}")
        self._finish()

    def _is_whole(self) -> bool:
        for shard in self.master.shards.values():
            if shard.move is not None or shard.joining or len(shard.in_sync) != self.plan.replicas:
                return False
            worker = self.workers[shard.primary]
            hosted = worker.hosted.get(shard.shard_id)
            if hosted is None or not hosted.machine.may_read(worker.clock()):
                return False
        return True

    def _are_equal(self) -> bool:
        if not self._is_whole():
            return False
        for shard in self.master.shards.values():
            if any(shard.shard_id not in self.workers[name].stores for name in shard.in_sync):
                return False  # The last fault has deleted it, and the master does not know yet.
            stores = [self.workers[name].stores[shard.shard_id] for name in shard.in_sync]
            places = {(store.position().last, store.position().applied, store.digest()) for store in stores}
            if len(places) != 1 or len({place[:2] for place in places}) != 1:
                return False
            last, applied, _ = places.pop()
            if last != applied:
                return False
        return True

    def _show(self) -> str:
        lines = []
        for shard in self.master.shards.values():
            lines.append(f"{shard}")
            for name, worker in self.workers.items():
                hosted = worker.hosted.get(shard.shard_id)
                store = worker.stores.get(shard.shard_id)
                machine = hosted.machine if hosted is not None else None
                state = f"{machine.state} epoch {machine.epoch} {machine.problem}" if machine is not None else "nothing"
                lines.append(f"    {name} {state} {store.position() if store else ''}")
        return "\n".join(lines)

    def _finish(self) -> None:
        applied = Counter(map(request_of, self.checks.committed.values()))
        for request_id, count in applied.items():
            if count > 1:
                raise Violation(f"{request_id} was applied {count} times")
            if request_id in self.ledger.denied | self.ledger.refused:
                raise Violation(f"{request_id} was applied, though its client heard that it never would be")
        for shard in self.master.shards.values():
            store = self.workers[shard.primary].stores[shard.shard_id]
            for request_id, sequence in self.ledger.acknowledged.items():
                key = self.ledger.writes[request_id].key
                if key.startswith(f"s{shard.shard_id}-") and store.request(key, request_id) != sequence:
                    raise Violation(f"{request_id}, acknowledged at {sequence}, is not there")
            for register in self.registers:
                key = f"s{shard.shard_id}-{register}"
                self.ledger.reads.append(Operation(key, False, store.get(key), self.now_s, self.now_s, "end"))
        violation = find_violation(self.ledger.history())
        if violation is not None:
            lines = "\n".join(f"    {operation}" for operation in violation)
            raise Violation(f"the history of {violation[0].key} is not linearizable:\n{lines}")


def run_seed(seed: int, plan: Plan | None = None, protections: Protections | None = None) -> World:
    """Run one seed. Raise SeedFailed with the event log and the reproduction command on failure."""
    plan = plan or Plan.of_seed(seed)
    world = World(seed, plan, protections or Protections())
    try:
        world.play()
    except Exception as error:
        event_log = "\n".join(world.trace)
        raise SeedFailed(
            f"seed {seed} at {world.now_s:.4f} s: {type(error).__name__}: {error}\n{event_log}\n{plan}\n"
            + reproduce(seed, "tests/sim/test_replica_seeds.py")
        ) from error
    return world
