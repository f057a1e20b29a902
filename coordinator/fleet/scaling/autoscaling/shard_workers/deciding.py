"""Decide when to start a worker with shards, when its start has ended, and which worker could be drained. No I/O."""

from __future__ import annotations

import secrets
from functools import partial
from statistics import median_low
from typing import NamedTuple

from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_ENDED as ENDED
from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_FAILED as FAILED
from coordinator.api.v1.scaling_types_pb2 import SHARD_WORKER_START_OUTCOME_RECOVERED as RECOVERED
from coordinator.api.v1.scaling_types_pb2 import ReportShardWorkerStart
from coordinator.common.config.sections.scaling import ShardScalingSettings
from coordinator.common.model import NodeState
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.fleet.scaling.autoscaling.measuring.windows import MedianWindow
from coordinator.fleet.scaling.autoscaling.shard_workers.holds import (
    MACHINES_MIN,
    Observation,
    find_disturbance,
    find_hold,
)
from coordinator.fleet.scaling.autoscaling.shard_workers.machine import shard_scale, shard_workers

DRAINED_SHARE_MAX = 0.7
"""The share of `busy_percent` below which the remaining workers' load must stay for a drain to be suggested.

The margin keeps the drain from causing another worker to be started.
"""
SMOOTHING_SHARE = 0.1
"""The length of the load's median window, as a share of `for_s`. It keeps a short dip from restarting the wait."""


class Evaluation(NamedTuple):
    """The shard workers' current load, and whether to start another worker or suggest draining one."""

    cpu_percent: float | None = None
    """The median CPU use of the shard workers' main event loops. None while any of them does not report."""
    busy_s: float = 0.0
    """How long `cpu_percent` has been at least `busy_percent`, excluding the time in which starts were blocked."""
    should_start: bool = False
    drain_candidate: str = ""


def new_worker_id() -> str:
    """Generate the id of a new shard worker.

    Its random part is shorter than an instance's, so no pool can mistake the worker for an orphaned instance.
    """
    return f"shards-{secrets.token_hex(4)}"


class ShardAutoscaler:
    """Decides from the shard workers' CPU use when to start one or suggest a drain. Lasts at most one leader term."""

    def __init__(self, settings: ShardScalingSettings) -> None:
        self.settings = settings
        self._load = MedianWindow(SMOOTHING_SHARE * settings.for_s)
        self._evaluated_s: float | None = None
        self._revision = 0
        self._worker_count = 0
        self._busy_s = 0.0
        self._quiet_s = 0.0

    def evaluate(self, seen: Observation) -> Evaluation:
        """Sample the shard workers' load, and decide whether to start a worker or suggest draining one."""
        elapsed_s = 0 if self._evaluated_s is None else seen.now_s - self._evaluated_s
        self._evaluated_s = seen.now_s
        self._restart_after_change(seen)
        hold = find_hold(seen)
        percents = _own_loop_percents(seen)
        if not percents:
            return Evaluation(busy_s=self._busy_s)
        percent = self._load.add(seen.now_s, median_low(percents))

        # A hold only pauses the timer. If it reset it, a cluster whose overload causes repairs would never grow.
        if percent < self.settings.busy_percent:
            self._busy_s = 0
        elif hold is None:
            self._busy_s += elapsed_s

        drained_percent_max = DRAINED_SHARE_MAX * self.settings.busy_percent
        fewer_would_do = percent * len(percents) < drained_percent_max * (len(percents) - 1)
        self._quiet_s = self._quiet_s + elapsed_s if fewer_would_do else 0
        return Evaluation(
            cpu_percent=percent,
            busy_s=self._busy_s,
            should_start=hold is None and self._busy_s >= self.settings.for_s,
            drain_candidate=_find_drain_candidate(seen) if self._quiet_s >= self.settings.for_s else "",
        )

    def _restart_after_change(self, seen: Observation) -> None:
        """Reset the busy and quiet timers if the replicated scaling state or the number of workers has changed."""
        revision = shard_scale(seen.state).revision
        worker_count = len(shard_workers(seen.state))
        if revision != self._revision or worker_count != self._worker_count:
            self._revision = revision
            self._worker_count = worker_count
            self._busy_s = 0
            self._quiet_s = 0


def _own_loop_percents(seen: Observation) -> list[float]:
    """Return the CPU use of each worker with primaries, without its waits for a core. Empty unless all report it."""
    percents = []
    for name in summarize_shards(seen.state).primaries:
        metrics = seen.heartbeat(name)
        if metrics is None or not metrics.utilization.HasField("own"):
            return []
        percents.append(metrics.utilization.own.worker_loop_percent)
    return percents


def _find_drain_candidate(seen: Observation) -> str:
    """Return the newest serving worker that the autoscaler has added, or "" if none can be drained now.

    Other workers are never suggested, because they may have masters, gateways and handlers.
    """
    scale = shard_scale(seen.state)
    settings = seen.state.settings
    serving = {node.id: node for node in shard_workers(seen.state) if node.is_serving}
    machines = {node.machine for node in serving.values()}
    # A fixed replica count needs at least that many machines.
    fixed_copies = 0 if settings.replicas_max else settings.replicas
    if len(machines) <= max(MACHINES_MIN, fixed_copies) or scale.HasField("start") or find_disturbance(seen):
        return ""
    return next((name for name in reversed(scale.added_workers) if name in serving), "")


def judge_start(seen: Observation, *, command_error: str) -> ReportShardWorkerStart | None:
    """Return a report if the pending start of a worker has ended, failed or recovered, or None if nothing changed.

    Membership outranks the command's result: SSH may lose its connection after it has started the worker.
    """
    start = shard_scale(seen.state).start
    worker_id = start.worker_id
    node = seen.state.nodes.get(worker_id)
    report = partial(ReportShardWorkerStart, worker_id=worker_id)
    if node and (node.drain_requested or node.state is NodeState.LEFT):
        return report(outcome=ENDED, reason=f"an operator has drained {worker_id}")
    if node and node.state is NodeState.ACTIVE:
        if _has_its_shards(seen, worker_id):
            return report(outcome=ENDED, reason=f"{worker_id} has its shards")
        return report(outcome=RECOVERED, reason=f"{worker_id} has joined after all") if start.error else None
    if start.error:
        return None
    if command_error:
        return report(outcome=FAILED, reason=f"cannot start {worker_id}: {command_error}")
    if seen.wall_ms < start.deadline_unix_ms:
        return None
    condition = f"is {node.state.name.lower()}" if node else "has not joined"
    return report(outcome=FAILED, reason=f"{worker_id} {condition} after start_timeout_s")


def _has_its_shards(seen: Observation, worker_id: str) -> bool:
    if seen.plan is None or worker_id not in summarize_shards(seen.state).primaries:
        return False
    is_receiving = any(move.target == worker_id for move in seen.state.moves.values())
    will_receive = any(move.target == worker_id for move in seen.plan.moves)
    return not is_receiving and not will_receive
