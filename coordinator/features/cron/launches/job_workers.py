"""Find the workers that can run a job, or explain why there are none."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from coordinator.common.model import Node, NodeState
from coordinator.common.model.cron import ROOT_ALLOWED, ROOT_LABEL, ROOT_USER, CatchUpPolicy, CronJob
from coordinator.core.machine.state import State


class WorkerSelector(NamedTuple):
    """What a worker must have to run a job. The default matches every worker."""

    labels: tuple[tuple[str, str], ...] = ()
    machine: str = ""

    @property
    def is_selective(self) -> bool:
        """Whether some worker could fail to match."""
        return bool(self.labels or self.machine)

    def matches(self, node: Node) -> bool:
        """Return whether the worker has what the job needs, whatever its state."""
        return self.machine in ("", node.machine) and node.has_labels(self.labels)

    def describe_labels(self) -> str:
        """Format the labels, with the setting behind one that a worker adds itself."""
        text = ", ".join(f"{name}={value}" for name, value in self.labels)
        needs_root = (ROOT_LABEL, ROOT_ALLOWED) in self.labels
        return f"{text} (run it as root with allow_root_jobs = true)" if needs_root else text


def selector_of(state: State, job: CronJob) -> WorkerSelector:
    """Return what a job needs of a worker."""
    labels = job.spec.required_labels
    # A worker of an older cluster version lacks the label, and must keep its jobs during the upgrade.
    if job.spec.user == ROOT_USER and state.cluster_version >= 3:
        labels = (*labels, (ROOT_LABEL, ROOT_ALLOWED))
    return WorkerSelector(labels, job.machine)


def is_gone(node: Node | None) -> bool:
    """Return whether a worker has no lease. `node` is None if it was removed."""
    return node is None or node.state in (NodeState.DOWN, NodeState.LEFT)


def missing_worker_reason(state: State, job: CronJob) -> str:
    """Explain that no member of the cluster matches the job, or return ""."""
    selector = selector_of(state, job)
    known = (node for node in state.nodes.values() if node.state is not NodeState.LEFT)
    if not selector.labels or any(map(selector.matches, known)):
        return ""
    where = f" on the machine of {job.machine}" if job.machine else ""
    return f"no worker{where} has the labels {selector.describe_labels()}"


def serving_workers(state: State, job: CronJob) -> list[str]:
    """Return the job's available workers that have its labels: the owner first, then the standbys.

    Draining workers are a last resort, because a new run would delay the drain.
    """
    found: list[str] = []
    draining: list[str] = []
    selector = selector_of(state, job)
    for name in (job.owner, *job.standbys):
        node = state.nodes.get(name) if name else None
        if node is None or not node.is_serving or node.is_stopping:
            continue
        # A worker that came back stateless owns its jobs until they have moved, but must not see their secrets.
        if not node.is_stateless and selector.matches(node):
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
    if reason := missing_worker_reason(state, job):
        return reason
    candidates = [name for name in (job.owner, *job.standbys) if name]
    return ", ".join(_describe_worker(state, job, name, unfit) for name in candidates) or "it has no owner"


def _describe_worker(state: State, job: CronJob, name: str, unfit: Mapping[str, str]) -> str:
    node = state.nodes.get(name)
    if node is None:
        return f"{name} was removed"
    if not selector_of(state, job).matches(node):
        return f"{name} lacks the required labels"
    if node.is_stateless:
        return f"{name} is stateless"
    if node.is_stopping:
        return f"{name} is stopping"
    if node.is_serving:
        return f"{name} rejected the job: {unfit[name]}" if name in unfit else f"{name} has no free slot"
    return f"{name} is {'unresponsive' if node.is_suspect else node.state.name.lower()}"
