"""The reasons not to start a worker with shards, however busy the others are. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import ClusterConfig
from coordinator.core.machine.shard_summary import shards_with_problems
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Plan
from coordinator.fleet.scaling.autoscaling.shard_workers.machine import shard_scale, shard_workers
from coordinator.fleet.tasks.catalog import INSTANCES, RELEASE_NUMBERS

MACHINES_MIN = 3
"""The minimum number of machines with shards before workers are added automatically.

With fewer, another machine takes a copy of every shard, and relieves the others very little.
"""
PRIMARIES_MIN = 4
"""The minimum number of shard primaries per worker after adding one. Fewer cannot be divided evenly enough."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The leader's view of the cluster, from which it decides whether to start a shard worker."""

    now_s: float
    wall_ms: int
    state: State
    config: ClusterConfig
    """The effective configuration, including the changes made with `clusterctl config apply`."""
    heartbeat: Callable[[str], NodeMetrics | None]
    plan: Plan | None
    """The latest placement plan. A new leader has none."""
    is_damped: bool


class Hold(NamedTuple):
    """A reason not to start a shard worker now: a short name, and advice for the operator."""

    name: str
    advice: str


def find_hold(seen: Observation) -> Hold | None:
    """Return the first reason not to start a shard worker now, or None if one may be started."""
    return _open_start(seen) or _missing_setup(seen) or _size_limit(seen) or find_disturbance(seen)


def _open_start(seen: Observation) -> Hold | None:
    start = shard_scale(seen.state).start
    if start.error:
        return Hold("failed start", f"{start.error}; repair or delete its machine, and run `clusterctl scale unblock`")
    if not start.worker_id:
        return None
    if start.worker_id not in seen.state.nodes:
        return Hold("starting", f"waiting until {start.worker_id} joins")
    return _obstacle_to_moves(seen) or Hold("starting", f"waiting until {start.worker_id} has its shards")


def _missing_setup(seen: Observation) -> Hold | None:
    config = seen.config
    machines = {node.machine for node in shard_workers(seen.state)}
    if any(each.kind == "kubernetes" for each in (config.provisioner, *config.provisioners)):
        return Hold("Kubernetes", "to add a worker with shards, raise the replicas of the workers' StatefulSet")
    if len(machines) < MACHINES_MIN:
        advice = f"workers with shards are added automatically only to {MACHINES_MIN} machines or more"
        return Hold("few machines", f"{advice}; add one with `clusterctl serve --join` or tools/node-join")
    if not config.scaling.shards.workers_max:
        return Hold("off", "to have workers with shards added automatically, set workers_max in [scaling.shards]")
    if not config.shard_provisioner.start_command:
        return Hold("no command", "set start_command in [shard_provisioner] on every master, and restart them")
    if not config.scaling.pools:
        return Hold("no autoscaled pool", "a new worker runs no handlers, so add a [scaling.pools.NAME] table")
    return None


def _size_limit(seen: Observation) -> Hold | None:
    wanted = len(shard_workers(seen.state)) + 1
    shard_count = len(seen.state.shards)
    if wanted > seen.config.scaling.shards.workers_max:
        return Hold("maximum", "to allow more, raise workers_max in [scaling.shards]")
    if shard_count < PRIMARIES_MIN * wanted:
        advice = f"{wanted} workers need {PRIMARIES_MIN} primaries each, and there are {shard_count} shards"
        return Hold("few shards", f"{advice}; run `clusterctl shards split`")
    return None


def find_disturbance(seen: Observation) -> Hold | None:
    """Return why shards could not move, or why the present load says nothing about the workers that are needed."""
    return _obstacle_to_moves(seen) or _passing_load(seen)


def _obstacle_to_moves(seen: Observation) -> Hold | None:
    state = seen.state
    if state.settings.is_on_hold:
        return Hold("restore", "the restored cluster is on hold; see `clusterctl status`")
    if state.settings.rebalance_paused:
        return Hold("rebalancing paused", "no shard would move to a new worker; run `clusterctl rebalance resume`")
    if seen.is_damped:
        return Hold("damping", "many workers have missed heartbeats at once; see `clusterctl status`")
    return None


def _passing_load(seen: Observation) -> Hold | None:
    if shards_with_problems(seen.state):
        return Hold("repair", "waiting until every shard has its primary and its copies")
    if _is_deploying(seen):
        return Hold("deployment", "waiting until every instance has loaded the new release")
    if seen.plan is None or seen.plan.moves:
        return Hold("rebalancing", "waiting until the shards are balanced")
    return None


def _is_deploying(seen: Observation) -> bool:
    for name, instance in INSTANCES.of(seen.state).items():
        metrics = seen.heartbeat(name)
        # A machine that cannot load the release must not keep the cluster small.
        if metrics is None or metrics.app_error:
            continue
        if metrics.app_report.release < RELEASE_NUMBERS.of(seen.state).get(instance.app, 0):
            return True
    return False
