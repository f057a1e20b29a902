"""Find the workers that can run a job, or explain why there are none."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from coordinator.common.model import NodeState
from coordinator.common.model.cron import CatchUpPolicy, CronJob
from coordinator.core.machine.state import State


def serving_workers(state: State, job: CronJob) -> list[str]:
    """Return the job's available workers that have its labels: the owner first, then the standbys.

    Draining workers are a last resort, because a new run would delay the drain.
    """
    found: list[str] = []
    draining: list[str] = []
    for name in (job.owner, *job.standbys):
        node = state.nodes.get(name) if name else None
        if node is None or not node.is_serving or node.is_stopping:
            continue
        # A worker that came back stateless owns its jobs until they have moved, but must not see their secrets.
        if not node.is_stateless and node.has_labels(job.spec.required_labels):
            (draining if node.drain_requested else found).append(name)
    return found or draining


def affects_launches(before: CronJob, after: CronJob) -> bool:
    """Return whether the definition, owner or standbys changed, which affects unfinished launches."""
    return (before.spec, before.owner, before.standbys) != (after.spec, after.owner, after.standbys)


def waits_without_deadline(state: State, job: CronJob) -> bool:
    """Return whether the job has no available worker and will catch up when it gets one."""
    return job.spec.catch_up is not CatchUpPolicy.NONE and not serving_workers(state, job)


def no_worker_reason(state: State, job: CronJob, unfit: Mapping[str, str] = MappingProxyType({})) -> str:
    """Explain why each of the job's workers cannot take a launch.

    `unfit` maps workers that rejected the job to their reasons. Other available workers are assumed to be full.
    """
    if job.spec.required_labels:
        labels = ", ".join(f"{name}={value}" for name, value in job.spec.required_labels)
        known = [node for node in state.nodes.values() if node.state is not NodeState.LEFT]
        if not any(node.has_labels(job.spec.required_labels) for node in known):
            return f"no worker has the labels {labels}"
    candidates = [name for name in (job.owner, *job.standbys) if name]
    return ", ".join(_describe_worker(state, job, name, unfit) for name in candidates) or "it has no owner"


def _describe_worker(state: State, job: CronJob, name: str, unfit: Mapping[str, str]) -> str:
    node = state.nodes.get(name)
    if node is None:
        return f"{name} was removed"
    if not node.has_labels(job.spec.required_labels):
        return f"{name} lacks the required labels"
    if node.is_stateless:
        return f"{name} is stateless"
    if node.is_stopping:
        return f"{name} is stopping"
    if node.is_serving:
        return f"{name} rejected the job: {unfit[name]}" if name in unfit else f"{name} has no free slot"
    return f"{name} is {'unresponsive' if node.is_suspect else node.state.name.lower()}"
