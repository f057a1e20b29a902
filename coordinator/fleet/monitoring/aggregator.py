"""Combine the workers' reports into the current values of the cluster, pools, workers, classes and stages. No I/O.

Invariants:
- A stale report is dropped, so a silent source becomes "no data" instead of a frozen value.
- A sum over dispatchers exists only while all of them report. A partial sum would look like falling demand.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.api.v1.metrics_pb2 import HandlerProgress, HandlerResults, MetricSample
from coordinator.api.v1.session_pb2 import Heartbeat, Utilization
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.metrics.registry import (
    CLUSTER,
    METRICS,
    SCOPES,
    MetricScope,
    Source,
    Subject,
    find_metric,
    parse_scope,
)
from coordinator.common.metrics.samples import Sample, combine, count_users
from coordinator.common.model import NodeState
from coordinator.common.model.formatting import format_names
from coordinator.core.machine.shard_summary import summarize_shards, unserved_primaries
from coordinator.core.machine.state import State
from coordinator.fleet.monitoring.hangs import HangDetector
from coordinator.fleet.monitoring.planning.measuring import WorkerLoad, measure_groups
from coordinator.fleet.monitoring.streaks import Streak, StreakCounter
from coordinator.fleet.tasks import catalog

Snapshot = dict[MetricScope, dict[str, dict[str, float]]]
"""Values by scope, subject name and metric."""

STALE_S_MIN = 3.0
STALE_REPORTS = 3
WORKERS_PER_S = 200
"""The number of workers that adds one second to the interval between aggregations of their resource metrics.

For 1,000 workers, the interval is 5 s. It never exceeds `[monitoring] interval_s`.
"""
MODEL_POOL = "gpt"


def _names(source: Source) -> list[str]:
    return [name for name, metric in METRICS.items() if metric.source == source]


_SYSTEM, _HANDLER, _DISPATCHER = _names("system"), _names("handler"), _names("dispatcher")
_POOL_TOTALS = ("queue_depth_gpt", "dispatchers_silent", "tasks_stuck", "usual_quiet_time")
_THIS_NODE = Subject("node")


@dataclass(slots=True)
class _Worker:
    heard_at_s: float = -math.inf
    health: str = ""
    running_tasks: int = 0
    is_app_failing: bool = False
    utilization: Utilization | None = None
    sampled_at_s: float = -math.inf
    own: Sample = field(default_factory=Sample)
    by_pool: dict[str, Sample] = field(default_factory=dict)


class _PoolReport(NamedTuple):
    """The metrics that one worker's dispatcher has reported for one pool."""

    samples: dict[Subject, Sample]
    user_hashes: Sequence[int]
    handlers: Sequence[HandlerProgress]
    results: Sequence[HandlerResults]


class _Dispatcher(NamedTuple):
    heard_at_s: float
    shards: int
    pools: dict[str, _PoolReport]


class _Instance(NamedTuple):
    id: str
    pools: tuple[str, ...]
    status: str
    """From the replicated state: "alive", "starting" or "unhealthy"."""


class Aggregator:
    """Keeps the workers' latest reports and computes the current metric values. Each leader term has a new one."""

    def __init__(self, config: ClusterConfig) -> None:
        self._interval_s = config.monitoring.interval_s
        self._stale_s = max(STALE_S_MIN, STALE_REPORTS * config.session.heartbeat_s)
        slowest = config.session.for_worker(is_stateless=True)
        self._stateless_stale_s = max(STALE_S_MIN, STALE_REPORTS * slowest.heartbeat_s)
        self._workers: defaultdict[str, _Worker] = defaultdict(_Worker)
        self._dispatchers: dict[str, _Dispatcher] = {}
        self._hangs = defaultdict[str, HangDetector](HangDetector)
        self._hang_notes: dict[str, str] = {}
        self._streak_counters = defaultdict[str, StreakCounter](StreakCounter)
        self._streaks: dict[str, Streak] = {}
        self._published: dict[Subject, dict[str, float]] = {}
        self._explanations: dict[tuple[Subject, str], str] = {}
        self._instances: list[_Instance] = []
        self._instance_sources: tuple[object, object] = None, None
        self._resources: dict[Subject, dict[str, float]] = {}
        self._groups: dict[Subject, dict[str, float]] = {}
        self._resources_due_s = -math.inf

    def on_heartbeat(self, node_id: str, heartbeat: Heartbeat, now_s: float) -> None:
        """Store a worker's report."""
        worker, metrics = self._workers[node_id], heartbeat.metrics
        worker.heard_at_s, worker.health, worker.running_tasks = now_s, metrics.health, metrics.running_tasks
        worker.is_app_failing = bool(metrics.app_error)
        if heartbeat.samples:
            samples = _decode(heartbeat.samples)
            worker.sampled_at_s, worker.own = now_s, samples.get(_THIS_NODE, Sample())
            worker.by_pool = {subject.name: each for subject, each in samples.items() if subject.scope == "pool"}
        if metrics.HasField("utilization"):  # Unlike the samples, it comes with every heartbeat.
            worker.utilization = copy(metrics.utilization)
            worker.own.values.pop("app_utilization", None)
            worker.own.values.update(_utilization_values(metrics.utilization))
        if heartbeat.HasField("dispatcher"):
            # The original handlers would keep the heartbeat in memory.
            pools = {
                each.pool: _PoolReport(
                    samples=_decode(each.samples),
                    user_hashes=each.user_hashes[:],
                    handlers=list(map(copy, each.handlers)),
                    results=list(map(copy, each.results)),
                )
                for each in heartbeat.dispatcher.pools
            }
            self._dispatchers[node_id] = _Dispatcher(now_s, heartbeat.dispatcher.shards, pools)

    def publish(self, subject: Subject, values: Mapping[str, float | None]) -> None:
        """Set gauges that the leader computes. None removes one. Raises InvalidRequest for an unknown metric."""
        for name in values:
            find_metric(name, subject.scope)
        merged = {**self._published.pop(subject, {}), **values}
        if kept := {name: value for name, value in merged.items() if value is not None and math.isfinite(value)}:
            self._published[subject] = kept

    def explain(self, subject: Subject, metric: str, text: str) -> None:
        """Set the text that explains a metric's value, overriding any from the workers. An empty text removes it."""
        if text:
            self._explanations[subject, metric] = text
        else:
            self._explanations.pop((subject, metric), None)

    def failing_apps(self) -> list[str]:
        """Return the ids of the workers whose app cannot start."""
        return sorted(name for name, worker in self._workers.items() if worker.is_app_failing)

    def note(self, subject: Subject, metric: str) -> str:
        """Return the explanation that the leader or the largest contributor to a metric has attached to it, or ""."""

        def covers(*pools: str) -> bool:
            return subject == CLUSTER or (subject.scope == "pool" and subject.name in pools)

        if (subject, metric) in self._explanations:
            return self._explanations[subject, metric]
        reports = [each for one in self._dispatchers.values() for pool, each in one.pools.items() if covers(pool)]
        if metric == "tasks_stuck":
            return max((text for pool, text in self._hang_notes.items() if covers(pool)), default="")
        if metric == "consecutive_failures":
            return max((each for pool, each in self._streaks.items() if covers(pool)), default=Streak()).cause
        if metric == "healthy_instances":
            names = sorted(each.id for each in self._instances if covers(*each.pools) and each.status == "unhealthy")
            return f"no heartbeat from {format_names(names)}" if names else ""
        samples = [each for report in reports for each in report.samples.values()]
        if subject.scope == "node":
            samples = [self._workers[subject.name].own] if subject.name in self._workers else []
        elif METRICS[metric].source == "system" and subject == CLUSTER:
            samples = [each.own for each in self._workers.values()]
        elif METRICS[metric].source == "handler":
            samples = [each for one in self._workers.values() for pool, each in one.by_pool.items() if covers(pool)]
        noted = [(each.values.get(metric, 0), each.notes[metric]) for each in samples if metric in each.notes]
        return max(noted, default=(0, ""))[1]

    def snapshot(self, state: State, now_s: float) -> Snapshot:
        """Drop stale reports, and return the current value of every metric by scope and subject name."""
        self._drop_stale(state, now_s)
        self._update_instances(state)
        known, unserved = list(catalog.POOLS.of(state)), unserved_primaries(state)
        silent = sum(
            name not in unserved and (name not in self._dispatchers or self._dispatchers[name].shards < count)
            for name, count in summarize_shards(state).primaries.items()
        )
        if now_s >= self._resources_due_s:
            self._resources = self._combine_resources()
            self._groups = measure_groups(self._worker_loads(state), shards=len(state.shards))
            self._resources_due_s = now_s + min(self._interval_s, len(self._workers) / WORKERS_PER_S)
        snapshot: Snapshot = {scope: {} for scope in SCOPES}
        snapshot["node"] = {
            name: {**worker.own.values, "busy_slots": worker.running_tasks} for name, worker in self._workers.items()
        }
        pools = {*known, *(subject.name for subject in self._published if subject.scope == "pool")}
        dispatched = {} if silent else self._combine_dispatchers(known, bool(unserved), now_s)
        parts = self._resources, self._groups, self._count_instances(pools), dispatched, self._published
        for part in parts:
            for subject, values in part.items():
                snapshot[subject.scope].setdefault(subject.name, {}).update(values)
        for name, values in snapshot["pool"].items():
            _derive_load(values)
            values["dispatchers_silent"] = silent if name in known else 0
            values.setdefault("desired_instances", values.get("total_instances", 0))
            values.setdefault("pending_instances", 0)
            if "queue_depth" in values and (name == MODEL_POOL or "gpt_requests_per_min" in values):
                values["queue_depth_gpt"] = values["queue_depth"]
        self._complete_cluster(snapshot["cluster"][""], list(snapshot["pool"].values()), state)
        return snapshot

    def _drop_stale(self, state: State, now_s: float) -> None:
        heard_s = now_s - self._stale_s
        self._dispatchers = {
            name: each
            for name, each in self._dispatchers.items()
            if each.heard_at_s >= heard_s and name in state.nodes and state.nodes[name].is_serving
        }
        for name, worker in list(self._workers.items()):
            node = state.nodes.get(name)
            cutoff_s = now_s - self._stateless_stale_s if node is not None and node.is_stateless else heard_s
            if worker.heard_at_s < cutoff_s:
                del self._workers[name]
            elif worker.sampled_at_s < cutoff_s - STALE_REPORTS * self._interval_s:
                worker.own, worker.by_pool = Sample(), {}

    def _update_instances(self, state: State) -> None:
        rows = catalog.INSTANCES.of(state)
        if self._instance_sources[0] is rows and self._instance_sources[1] is state.nodes:
            return
        self._instance_sources, self._instances = (rows, state.nodes), []
        for row in rows.values():
            node = state.nodes.get(row.id)
            if node is None or node.drain_requested or node.state is NodeState.LEFT:
                continue
            if node.is_suspect or node.state is NodeState.DOWN:
                status = "unhealthy"
            else:
                status = "alive" if node.is_serving and node.incarnation == row.incarnation else "starting"
            self._instances.append(_Instance(row.id, tuple(row.slots), status))

    def _count_instances(self, pools: Iterable[str]) -> dict[Subject, dict[str, float]]:
        def health(instance: _Instance) -> str:
            if instance.status != "alive":
                return instance.status
            return worker.health if (worker := self._workers.get(instance.id)) else "unknown"

        tallies: dict[str, Counter[str]] = {name: Counter() for name in ("", *pools)}
        for (served, status), count in Counter((each.pools, health(each)) for each in self._instances).items():
            for name in ("", *served):
                tallies[name][status] += count
        counts: dict[Subject, dict[str, float]] = {}
        for name, tally in tallies.items():
            values = counts[Subject("pool", name) if name else CLUSTER] = {"total_instances": float(tally.total())}
            if not tally["unknown"]:  # After an election, workers that are reconnecting must not look unhealthy.
                values["healthy_instances"] = tally["healthy"] + tally["degraded"]
                values["unhealthy_instances"] = tally["unhealthy"]
        return counts

    def _combine_resources(self) -> dict[Subject, dict[str, float]]:
        members: defaultdict[str, list[Sample]] = defaultdict(list)
        recorded: defaultdict[str, list[Sample]] = defaultdict(list)
        for instance in self._instances:
            if worker := self._workers.get(instance.id):
                for pool in instance.pools:
                    members[pool].append(worker.own)
        for worker in self._workers.values():
            for pool, sample in worker.by_pool.items():
                recorded[pool].append(sample)
        return {
            CLUSTER: combine([worker.own for worker in self._workers.values()], _SYSTEM + _HANDLER),
            **{
                Subject("pool", pool): combine(members[pool], _SYSTEM) | combine(recorded[pool], _HANDLER)
                for pool in {*members, *recorded}
            },
        }

    def _worker_loads(self, state: State) -> list[WorkerLoad]:
        pools = {each.id: each.pools for each in self._instances}
        return [
            WorkerLoad(
                utilization=worker.utilization,
                cores=worker.own.values["cpu_cores"],
                pools=pools.get(name, ()),
                replicas=len(state.shard_index.get(name, ())),
            )
            for name, worker in self._workers.items()
            if worker.utilization is not None and "cpu_cores" in worker.own.values
        ]

    def _combine_dispatchers(self, pools: list[str], is_partial: bool, now_s: float) -> dict[Subject, dict[str, float]]:
        """Add up the dispatchers' reports.

        `is_partial` means that some shards have no primary. Demand is still reported, so that autoscaling continues,
        but `dead_letters` and `tasks_delayed` are omitted.
        """
        reports = {
            pool: [each.pools[pool] for each in self._dispatchers.values() if pool in each.pools] for pool in pools
        }
        complete = {pool: found for pool, found in reports.items() if found and all(each.samples for each in found)}
        has_all_pools = len(complete) == len(pools)
        samples: defaultdict[Subject, list[Sample]] = defaultdict(list)
        users: defaultdict[Subject, list[Sequence[int]]] = defaultdict(list)
        slots = Counter[Subject]()
        for pool, found in complete.items():
            whole = Subject("pool", pool)
            for subject in (whole, CLUSTER) if has_all_pools else (whole,):
                samples[subject] += (own := [report.samples.get(whole, Sample()) for report in found])
                users[subject] += (report.user_hashes for report in found)
                slots[subject] += round(max(each.values.get("slots", 0) for each in own))  # All see the same ones.
            for subject, sample in (item for report in found for item in report.samples.items()):
                if subject.scope == "stage" or (subject.scope == "class" and has_all_pools):
                    samples[subject].append(sample)
        combined = {subject: combine(each, _DISPATCHER) for subject, each in samples.items()}
        for subject, values in combined.items():
            values.update({"slots": slots[subject]} if "slots" in values else {})
            for name in ("dead_letters", "tasks_delayed") if is_partial else ():
                values.pop(name, None)
        for subject, sketches in users.items():
            combined[subject]["active_users"] = count_users(sketches)
        self._hang_notes = {}
        for pool, found_reports in complete.items():
            values = combined[Subject("pool", pool)]
            handlers = (one for report in found_reports for one in report.handlers)
            hangs = self._hangs[pool].assess(handlers, values, now_s)
            values |= hangs.values
            self._hang_notes[pool] = hangs.notes.get("tasks_stuck", "")

        self._streaks = {}
        for pool, found_reports in complete.items():
            results = [each for report in found_reports for each in report.results]
            self._streaks[pool] = self._streak_counters[pool].longest(results)
        for pool, streak in self._streaks.items():
            combined[Subject("pool", pool)]["consecutive_failures"] = streak.tasks
        if CLUSTER in combined:
            combined[CLUSTER]["consecutive_failures"] = max(self._streaks.values()).tasks
        return combined

    def _complete_cluster(self, cluster: dict[str, float], pools: list[dict[str, float]], state: State) -> None:
        _derive_load(cluster)
        # An instance may serve several pools, so the pools' counts cannot simply be added.
        missing = sum(pool["desired_instances"] - pool.get("total_instances", 0) for pool in pools)
        cluster["desired_instances"] = max(0, cluster["total_instances"] + missing)
        cluster["pending_instances"] = sum(pool["pending_instances"] for pool in pools)
        published = {name for values in self._published.values() for name in values}
        cluster |= combine([Sample(pool) for pool in pools], {*_POOL_TOTALS, *published} - cluster.keys())
        cluster["shards_unavailable"] = sum(unserved_primaries(state).values())
        holders = [worker.own.values for name, worker in self._workers.items() if name in state.shard_index]
        loops = [values["worker_loop_utilization"] for values in holders if "worker_loop_utilization" in values]
        if loops:
            cluster["shard_workers"] = len(loops)
            cluster["shard_loop_utilization"] = sum(loops) / len(loops)


def _decode(messages: Iterable[MetricSample]) -> dict[Subject, Sample]:
    samples = {}
    for message in messages:
        # Frames separate names with spaces, and no valid name contains one.
        if message.scope in SCOPES and " " not in message.name:
            scope = parse_scope(message.scope)
            samples[_THIS_NODE if scope == "node" else Subject(scope, message.name)] = Sample.from_proto(message, scope)
    return samples


def _utilization_values(utilization: Utilization) -> dict[str, float]:
    values = {
        "utilization": utilization.percent,
        "slot_utilization": utilization.slots_percent,
        "memory_utilization": utilization.memory_percent,
        "loop_utilization": utilization.loops_percent,
        "worker_loop_utilization": utilization.worker_loop_percent,
    }
    if utilization.HasField("app_percent"):
        values["app_utilization"] = utilization.app_percent
    return {name: value for name, value in values.items() if 0 <= value <= 100}


def _derive_load(values: dict[str, float]) -> None:
    """Add the demand and the utilization of a pool or the cluster, if all dispatchers have reported."""
    # An instance reports the slots of its fullest pool, which may be another one.
    values.pop("slot_utilization", None)
    values.pop("utilization", None)
    if "busy_slots" not in values or "queue_depth" not in values:
        return
    working_slots = max(0, values["busy_slots"] - values.get("throttled_slots", 0))
    refused_slots = values.get("refusal_rate", 0) * values.get("service_time", 0) / 1000  # Little's law.
    values["demand"] = working_slots + values["queue_depth"] + refused_slots
    if values.get("slots"):
        values["slot_utilization"] = min(100, 100 * values["busy_slots"] / values["slots"])
        shares = ("slot_utilization", "memory_utilization", "loop_utilization")
        values["utilization"] = max(values.get(name, 0) for name in shares)
