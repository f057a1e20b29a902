"""Measure what metrics and rules cost the leader. `tools/bench scaling` reports it.

The shipped `Monitor` runs in virtual time in a fresh process, with full windows and a real history file. The measured
minute covers decoding every heartbeat, aggregation, history, the rules, two followers' polls and four Prometheus
scrapes. It does not cover gRPC and lease handling, which sessions cost with or without metrics.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import random
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple, cast

import psutil

from coordinator.api.v1 import catalog_pb2, metrics_pb2, session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.metrics.expression import WINDOW_S_MAX, parse
from coordinator.common.metrics.registry import METRICS, NAMES_BY_SCOPE, MetricScope, Source, Subject
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import Node, NodeState
from coordinator.common.model.clock import ManualClock
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.fleet.monitoring.history import History
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.monitoring.server import render_exposition
from coordinator.fleet.tasks import catalog

POOLS = 10
SHARD_WORKERS = 10
"""Each has a dispatcher, which reports on every pool."""
MEASURED_S = 60
INTERVAL_S = 10
SCRAPE_S = 15
RULES: tuple[tuple[MetricScope, str], ...] = (
    ("node", "cpu_percent > {}"),
    ("node", "avg(memory_percent, 5m) > {} or swap_usage > 50"),
    ("pool", "queue_depth > {} and gpt_response_time > 2s"),
    ("pool", "avg(cpu_percent, 10m) < {}"),
    ("cluster", "healthy_instances < total_instances * 0.8 or error_rate > {}"),
)
"""Rules per worker run once per interval, and the others every second."""


class LeaderCost(NamedTuple):
    """The share of one core, the growth of resident memory, and the longest CPU time of one refresh."""

    cpu_percent: float
    memory_mib: float
    stall_ms_max: float


class VirtualMaster:
    """The part of a leader that a `Monitor` uses, on a manual clock."""

    self_id = leader_id = "m1"
    certificate_expires_ms = 0

    def __init__(self, directory: Path) -> None:
        (directory / self.self_id).mkdir()
        self.config = ClusterConfig(data_directory=str(directory))
        self.clock = ManualClock()
        self.starved: Callable[[], list[str]] = list
        self.monitor = Monitor(cast(Master, self))

    def shared(self, create: Callable[[Master], Monitor]) -> Monitor:
        return self.monitor


def fleet_state(pools_by_instance: dict[str, list[str]]) -> State:
    """Return a state in which the instances are active and registered."""
    nodes, rows = {}, {}
    pools: dict[str, catalog_pb2.PoolDefinition] = {}
    for name, served in pools_by_instance.items():
        nodes[name] = Node(name, state=NodeState.ACTIVE)
        rows[name] = catalog_pb2.AppInstance(id=name, slots=dict.fromkeys(served, 10))
        pools |= {pool: catalog_pb2.PoolDefinition(name=pool) for pool in served}
    return catalog.POOLS.with_rows(catalog.INSTANCES.with_rows(State(nodes=Map(nodes)), Map(rows)), Map(pools))


def measure_leader_cost(instances: int = 1_000, rules: int = 50) -> LeaderCost:
    """Measure a fleet in which every instance reports every metric."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(_run, instances, rules).result()


def _run(instances: int, rules: int) -> LeaderCost:
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(_measure(VirtualMaster(Path(directory)), instances, rules))


def _sample(subject: Subject, *sources: Source) -> metrics_pb2.MetricSample:
    sample = Sample()
    for metric in (METRICS[name] for name in NAMES_BY_SCOPE[subject.scope] if METRICS[name].source in sources):
        sample.add(metric.name, random.uniform(0, 100))
        if metric.source != "system" and metric.aggregation == "mean":
            sample.counts[metric.name] = random.randint(1, 100)
    return sample.to_proto(subject)


def _heartbeats(index: int) -> tuple[bytes, bytes]:
    """Return an instance's heartbeat without and with its resource samples."""
    pool = Subject("pool", f"p{index % POOLS}")
    heartbeat = session_pb2.Heartbeat(metrics=session_pb2.NodeMetrics(health="healthy", running_tasks=7))
    for name in (f"p{number}" for number in range(POOLS if index < SHARD_WORKERS else 0)):
        subjects = Subject("pool", name), Subject("class", "P1"), Subject("class", "P2")
        heartbeat.dispatcher.pools.add(
            pool=name,
            samples=[_sample(each, "dispatcher") for each in subjects],
            user_hashes=sorted(random.getrandbits(32) for _ in range(500 // SHARD_WORKERS)),
        )
    plain = heartbeat.SerializeToString()
    heartbeat.samples.extend([_sample(Subject("node"), "system", "handler"), _sample(pool, "handler")])
    return plain, heartbeat.SerializeToString()


async def _measure(master: VirtualMaster, instances: int, rules: int) -> LeaderCost:
    monitor, clock = master.monitor, master.clock
    state = fleet_state({f"w{index}": [f"p{index % POOLS}"] for index in range(instances)})
    workers = [(f"w{index}", *_heartbeats(index)) for index in range(instances)]
    baseline_bytes = psutil.Process().memory_info().rss
    conditions = [(scope, parse(text.format(index))) for index, (scope, text) in enumerate((RULES * rules)[:rules])]
    writer = asyncio.create_task(monitor.write_history())

    def deliver(turn: int, period: int) -> None:
        for index, (name, plain, full) in enumerate(workers):
            monitor.on_heartbeat(name, session_pb2.Heartbeat.FromString(plain if (index + turn) % period else full))

    for turn in range(WINDOW_S_MAX // INTERVAL_S):
        clock.advance(INTERVAL_S)
        deliver(turn, period=3)
        monitor.refresh(state)
    deliver(0, period=1)
    started_s, stall_s, peak_bytes = time.process_time(), 0.0, 0
    for second in range(MEASURED_S):
        for half in range(2):
            clock.advance(0.5)
            deliver(2 * second + half, period=2 * INTERVAL_S)
        before_s = time.thread_time()
        monitor.refresh(state)
        stall_s = max(stall_s, time.thread_time() - before_s)
        for scope, condition in conditions:
            if scope != "node" or second % INTERVAL_S == 0:
                results = [monitor.evaluate(condition, subject) for subject in monitor.subjects(scope)]
                assert set(results) <= {True, False}, f"no data for {condition.text}"
        if second % INTERVAL_S in (1, 2):
            poll = metrics_pb2.GetLatestFramesRequest(after_unix_ms=clock.wall_ms() - 2_000 * INTERVAL_S)
            metrics_pb2.GetLatestFramesResponse(frames=monitor.on_poll(poll)).SerializeToString()
        if second % SCRAPE_S == 0:
            (await render_exposition(cast(Master, master))).encode()
        await monitor.use_history(History.last_sample_ms)  # Lets the writer keep up with virtual time.
        peak_bytes = max(peak_bytes, psutil.Process().memory_info().rss)
    cpu_s = time.process_time() - started_s
    writer.cancel()
    await asyncio.wait([writer])
    return LeaderCost(100 * cpu_s / MEASURED_S, (peak_bytes - baseline_bytes) / 2**20, 1000 * stall_s)
