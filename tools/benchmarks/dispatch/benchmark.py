"""What a dispatcher costs with 100 and 1,000 simulated instances (simulation.py). There is no peer.

The time leaves out the sockets and the owners' storage, so the frames are reported too.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P2 as P2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P3 as P3
from coordinator.fleet.tasks.model import Priority
from tools.benchmarks.dispatch.simulation import Simulation
from tools.benchmarks.result import OURS, Emit, Params

DISPATCHERS = 3
WARM_UP_S = 1.0


class Scenario(NamedTuple):
    """A state of a pool."""

    is_elastic: bool
    load: float
    """See `Simulation.run`."""
    initial_tasks: int
    """For each instance."""
    initial_priority: Priority = P2

    def prepare(self, world: Simulation) -> None:
        """Bring a new pool into this state."""
        for _ in range(self.initial_tasks * len(world.instances)):
            world.after(world.rng.uniform(0, WARM_UP_S), lambda: world.submit(self.initial_priority))
        world.run(2 * WARM_UP_S, load=self.load)


POOL_STATES = {
    "fixed, nearly idle": Scenario(is_elastic=False, load=0.05, initial_tasks=0),
    "fixed, half busy": Scenario(is_elastic=False, load=0.5, initial_tasks=5),
    "fixed, just full": Scenario(is_elastic=False, load=0.95, initial_tasks=9),
    "fixed, full": Scenario(is_elastic=False, load=1.05, initial_tasks=12),
    "fixed, full of less urgent tasks": Scenario(is_elastic=False, load=0.5, initial_tasks=20, initial_priority=P3),
    "elastic, nearly idle": Scenario(is_elastic=True, load=0.05, initial_tasks=0),
    "elastic, half busy": Scenario(is_elastic=True, load=0.8, initial_tasks=8),
    "elastic, full": Scenario(is_elastic=True, load=2, initial_tasks=20),
}


class Stopwatch:
    """Adds up the CPU time of its `with` blocks."""

    def __init__(self) -> None:
        self.cpu_s = 0.0

    def __enter__(self) -> None:
        self.cpu_s -= time.thread_time()

    def __exit__(self, *_: object) -> None:
        self.cpu_s += time.thread_time()


def run(emit: Emit) -> None:
    """Measure each state at both sizes."""
    for state in POOL_STATES:
        measure(emit, state, instances=100, duration_s=5)
        measure(emit, state, instances=1_000, duration_s=1)


def run_quick(emit: Emit) -> None:
    """Measure one small pool, to check the benchmark."""
    measure(emit, "fixed, full", instances=20, duration_s=1)


def measure(emit: Emit, state: str, *, instances: int, duration_s: float) -> None:
    """Measure one pool for a duration of virtual time."""
    scenario = POOL_STATES[state]
    stopwatch = Stopwatch()
    world = Simulation(dispatchers=DISPATCHERS, instances=instances, is_elastic=scenario.is_elastic, meter=stopwatch)
    scenario.prepare(world)
    stopwatch.cpu_s = 0
    counts = world.run(duration_s, load=scenario.load)

    tasks = len(counts.waits_s)
    params: Params = {"pool": state, "instances": instances}
    emit(OURS, "dispatcher_cpu", 100 * stopwatch.cpu_s / duration_s / DISPATCHERS, "%", params)
    emit(OURS, "cpu_per_task", 1000 * stopwatch.cpu_s / tasks, "ms", params)
    emit(OURS, "frames_per_task", (counts.frames + counts.heartbeat_frames) / tasks, "frames", params)
    emit(OURS, "declined", 100 * counts.declined / tasks, "%", params)
