"""What each of many real instances costs, and whether requests survive faults among them. There is no peer.

It needs root, for cgroups, and about 150 MiB for each instance. `--instances` sets their number. The phases:

- `start`: the CPU time with which one instance begins to take tasks, around the tenth and for the last ones.
- `idle`: the CPU use of an instance, and what each adds to the leader's and a shard worker's. The size at which
  those would use half a core extends the straight line through their use with no instances and with all.
- `search`: the rate of requests that takes a third of the CPU time which the idle fleet leaves.
- `steady`, `kills`, `restart`: requests arrive while nothing happens; while a shard worker, a working instance and
  the leader are killed in turn; and while ten instances restart at once. None may fail.
- `spread`: how many instances take a task when there are enough for all.
- `starved instances`, `starved machine`: those processes get almost no CPU time for a while, and requests fail.
  `recovery_s` is the time from its return until the sending of the last request that failed or exceeded `PROMPT_S`.
"""

from __future__ import annotations

import asyncio
import math
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from coordinator.client.client import TIMEOUT_S
from coordinator.common.runtime.open_files import raise_open_file_limit
from coordinator.common.runtime.ticks import IDLE_AFTER_S
from tools.benchmarks.fleet.instances import Instances
from tools.benchmarks.growth.quotas import CpuGroup, cpu_groups
from tools.benchmarks.host import capacity
from tools.benchmarks.host.slowdown import BusyMeter, measure_busy, measure_idle
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scale.scenario import RECOVERY_TIMEOUT_S, Scenario
from tools.benchmarks.stream.systems import cpu_s

OPTIONS = ("instances",)
SERVERS_WEIGHT = 10
"""When CPU time is short, the masters and shard workers together get this many times as much as the instances."""
RESTARTED = 10
COMPARED_STARTS = 6
"""The median is taken of this many starts, because the machine's speed varies."""
SETTLING_S = 10.0
"""A daemon slows its timers only some seconds after its last work."""
STARVED_CORES = 0.05
PROMPT_S = 3.0
"""A request's task takes 1 s."""
START_S_MAX = 30
"""The time limit for starting the fleet is this long for each daemon."""
SPREAD_ROUNDS_MAX = 4
SPREAD_TASKS_EACH = 4
SPREAD_TASK_S = 3.0


class Durations(NamedTuple):
    """The length of each kind of phase."""

    idle_s: float
    steady_s: float
    kill_interval_s: float
    starved_s: float
    recovering_s: float


class CpuUse(NamedTuple):
    """Percentages of a core, for one daemon of each kind."""

    leader: float
    shard_worker: float
    instance: float


def run(emit: Emit, instances: int = 100) -> None:
    """Measure a fleet, in about ten minutes for a hundred instances."""
    durations = Durations(idle_s=30, steady_s=20, kill_interval_s=12, starved_s=30, recovering_s=45)
    _measure(emit, instances, durations, searches_rate=True)


def run_quick(emit: Emit, instances: int = 4) -> None:
    """Check the benchmark. Kills are too short for a request to time out."""
    durations = Durations(idle_s=2, steady_s=2, kill_interval_s=2, starved_s=2, recovering_s=3)
    _measure(emit, instances, durations, searches_rate=False)


def _measure(emit: Emit, count: int, durations: Durations, *, searches_rate: bool) -> None:
    def report(phase: str, metric: str, value: float, unit: str) -> None:
        print(f"{count} instances, {phase}: {metric} = {value:.6g} {unit}", file=sys.stderr, flush=True)
        emit(OURS, metric, value, unit, {"instances": count, "phase": phase})

    raise_open_file_limit()
    with cpu_groups(2) as (servers, instances), tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        servers.limit(math.inf)
        servers.set_weight(SERVERS_WEIGHT)
        instances.limit(math.inf)
        fleet = Instances(Path(directory), count=count, servers=servers, instances=instances)
        phases = _Phases(fleet, Scenario(fleet, report), durations)
        with fleet.cluster:
            uvloop.run(phases.run(servers=servers, instances=instances, searches_rate=searches_rate))


class _Phases:
    def __init__(self, fleet: Instances, scenario: Scenario, durations: Durations) -> None:
        self._fleet = fleet
        self._scenario = scenario
        self._report = scenario.report
        self._durations = durations

    async def run(self, *, servers: CpuGroup, instances: CpuGroup, searches_rate: bool) -> None:
        scenario = self._scenario
        async with scenario.connected():
            async with asyncio.timeout(START_S_MAX * len(self._fleet.shard_worker_ids)):
                await self._fleet.start(scenario.client, self._fleet.shard_worker_ids)
                await scenario.wait_until_whole(self._fleet.shard_worker_ids)
            alone = await self._measure_idle(instance_ids=[])
            async with scenario.phase("start"), asyncio.timeout(START_S_MAX * len(self._fleet.instance_ids)):
                await self._start_instances()
            async with scenario.phase("idle"):
                self._report_idle(alone, await self._measure_idle(self._fleet.instance_ids))
            if searches_rate:
                await self._choose_rate()
            async with scenario.phase("steady"), scenario.load("steady"):
                await self._measure_steady()
            async with scenario.phase("spread"):
                await self._spread()
            async with scenario.phase("kills"), scenario.load("kills"):
                await self._kill_in_turn()
            async with scenario.phase("restart"), scenario.load("restart"):
                await self._restart_together()
            await self._starve("starved instances", {instances: STARVED_CORES})
            await self._starve("starved machine", {instances: STARVED_CORES, servers: STARVED_CORES})

    async def _start_instances(self) -> None:
        names = self._fleet.instance_ids
        costs_s: list[float] = []

        def note_cost(name: str) -> None:
            costs_s.append(cpu_s(self._fleet.processes([name])))

        await self._fleet.start(self._scenario.client, names, note_cost)
        around_tenth = costs_s[: 10 + COMPARED_STARTS // 2][-COMPARED_STARTS:]
        self._report("start", "tenth_start_cpu_s", median(around_tenth), "s")
        self._report("start", "last_start_cpu_s", median(costs_s[-COMPARED_STARTS:]), "s")
        memory_bytes = sum(process.memory_full_info().pss for process in self._fleet.processes(names[-1:]))
        self._report("start", "instance_memory_mib", memory_bytes / 2**20, "MiB")

    async def _measure_idle(self, instance_ids: Sequence[str]) -> CpuUse:
        await asyncio.sleep(min(SETTLING_S, self._durations.idle_s))
        return await self._measure_cpu(instance_ids, self._durations.idle_s)

    async def _measure_cpu(self, instance_ids: Sequence[str], duration_s: float) -> CpuUse:
        kinds = [[await self._scenario.leader()], self._fleet.shard_worker_ids, instance_ids]
        processes = [self._fleet.processes(names) for names in kinds]
        before_s = [cpu_s(each) for each in processes]
        await asyncio.sleep(duration_s)
        percents = []
        for names, members, start_s in zip(kinds, processes, before_s, strict=True):
            percents.append(100 * (cpu_s(members) - start_s) / duration_s / max(1, len(names)))
        return CpuUse(*percents)

    def _report_idle(self, alone: CpuUse, full: CpuUse) -> None:
        self._report("idle", "instance_cpu", full.instance, "% of a core")
        servers = {"leader": (alone.leader, full.leader), "shard_worker": (alone.shard_worker, full.shard_worker)}
        for name, (alone_percent, full_percent) in servers.items():
            each_percent = (full_percent - alone_percent) / len(self._fleet.instance_ids)
            self._report("idle", f"{name}_cpu", full_percent, "% of a core")
            self._report("idle", f"{name}_cpu_per_instance", each_percent, "% of a core")
            if each_percent > 0:  # In a small fleet, it is lost in the noise.
                size = (50 - alone_percent) / each_percent
                self._report("idle", f"{name}_instances_at_half_a_core", size, "instances")

    async def _choose_rate(self) -> None:
        async def busy_at(rate_per_s: float) -> float:
            self._fleet.requests_per_s = rate_per_s
            async with self._scenario.load("search"):
                await asyncio.sleep(IDLE_AFTER_S)  # An instance costs more for that long after each request.
                return await measure_busy()

        idle_share = await measure_idle()
        self._report("search", "idle_machine_cpu", 100 * idle_share, "%")
        wanted_share = capacity.third_of_capacity(idle_share)
        self._fleet.requests_per_s = await capacity.find_rate(busy_at, idle_share=idle_share, wanted_share=wanted_share)

    async def _measure_steady(self) -> None:
        meter = BusyMeter()
        use = await self._measure_cpu(self._fleet.instance_ids, self._durations.steady_s)
        self._report("steady", "machine_cpu", 100 * meter.share(), "%")
        self._report("steady", "requests_per_s", self._fleet.requests_per_s, "1/s")
        for name, percent in use._asdict().items():
            self._report("steady", f"{name}_cpu", percent, "% of a core")

    async def _spread(self) -> None:
        names = set(self._fleet.instance_ids)
        takers: set[str] = set()

        async def occupy() -> None:
            task = await self._scenario.client.tasks.submit("occupy", {"seconds": SPREAD_TASK_S})
            info = await task.wait(timeout_s=6 * TIMEOUT_S)
            takers.update(attempt.instance_id for attempt in info.attempts)

        for _ in range(SPREAD_ROUNDS_MAX):
            await asyncio.gather(*(occupy() for _ in range(SPREAD_TASKS_EACH * len(names))))
            if takers >= names:
                break
        self._report("spread", "instances_with_work", len(takers), "instances")

    async def _kill_in_turn(self) -> None:
        interval_s = self._durations.kill_interval_s
        await self._scenario.kill_worker(self._fleet.shard_worker_ids[0], interval_s)
        async with asyncio.timeout(RECOVERY_TIMEOUT_S):
            working = await self._find_working_instance()
        await self._scenario.kill_worker(working, interval_s)
        await self._scenario.kill_leader(interval_s)

    async def _find_working_instance(self) -> str:
        """Return an instance that has just begun a request. At this rate, most are idle."""
        earlier = await self._working_instances()
        while True:
            working = await self._working_instances()
            begun = [name for name, count in working.items() if count > earlier[name]]
            if begun:
                return begun[0]
            earlier = working

    async def _working_instances(self) -> Counter[str]:
        """Return the number of running requests by instance."""
        pools = await self._scenario.client.pools.list()
        return Counter({instance.id: instance.running for pool in pools for instance in pool.instances})

    async def _restart_together(self) -> None:
        # In a small fleet, some must be left to serve.
        names = self._fleet.instance_ids[: min(RESTARTED, len(self._fleet.instance_ids) // 2)]
        await asyncio.to_thread(self._fleet.cluster.stop, names)
        self._fleet.cluster.start(names)
        await self._scenario.recover(names)
        self._report("restart", "restarted", len(names), "instances")

    async def _starve(self, phase: str, cores_by_group: Mapping[CpuGroup, float]) -> None:
        before = set(self._fleet.processes(self._fleet.instance_ids))
        async with self._scenario.phase(phase):
            async with self._scenario.load(phase) as outcomes:
                for group, cores in cores_by_group.items():
                    group.limit(cores)
                await asyncio.sleep(self._durations.starved_s)
                for group in cores_by_group:
                    group.limit(math.inf)
                returned_s = time.monotonic()
                await asyncio.sleep(self._durations.recovering_s)
            bad = [each for each in outcomes if each.has_failed or each.elapsed_s > PROMPT_S]
            last_bad_s = max((each.due_s for each in bad), default=returned_s)
            self._report(phase, "recovery_s", max(0.0, last_bad_s - returned_s), "s")
            started = set(self._fleet.processes(self._fleet.instance_ids)) - before
            self._report(phase, "processes_started", len(started), "processes")
