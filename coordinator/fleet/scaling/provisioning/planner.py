"""Decide which instances of a pool to start, drain and stop. No I/O. All transitions are in this file.

    STARTING --> READY <--> DRAINING --> STOPPING --> deleted
        |          |           ^            ^
        |          |      orphan found      |
        +----------+-- crashed or timed out +          a surplus STARTING instance goes to DRAINING

Invariants
1. An id is started at most once, by the leader that committed its record. A crashed instance gets a successor with a
   new id. Every plan is a compare-and-set on the pool's revision, so two leaders cannot fill the same vacancy.
2. A worker that may hold tasks is stopped only after it has reported that it runs none and accepts none, for
   IDLE_MS plus one heartbeat interval. Missing reports never count as idle.
3. Membership outranks the provisioner's list. An unlisted worker with a session may be on the previous leader's
   machine. It stays in service, and is later stopped by eviction from the cluster.
4. In a roll, a healthy instance gives way only to a healthy one. A failed start withdraws the replacement.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

from coordinator.api.v1.provisioning_types_pb2 import UpdateInstances
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import SessionSettings
from coordinator.common.model import Node, NodeState
from coordinator.common.runtime.backoff import backoff_s
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State
from coordinator.features.auth.enrolment.machine import ENROLMENTS
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, get_pool
from coordinator.fleet.scaling.provisioning.model import (
    REASONS_V1,
    Instance,
    Phase,
    Reason,
    is_instance_id,
    new_instance_id,
)
from coordinator.fleet.scaling.provisioning.status import unmanaged_instances
from coordinator.fleet.tasks.catalog import INSTANCES

IDLE_MS = 1_000
"""How long a draining worker must be idle before it is stopped, in case a task was still on its way to it."""
STABLE_MS = 30_000
"""How long an instance must stay ready before a crash no longer counts as a failed start."""
UNLISTED_MS = 30_000
"""How long a new instance may be missing from the provisioner's list. A failed leader may never have started it."""
BACKOFF_S, BACKOFF_S_MAX = 2.0, 300.0
CHANGES_MAX = 50
"""Limits the starts, drains and deletions of one round, and so the time that its log entry takes to apply."""
SERVING = ("healthy", "degraded")


@dataclass(frozen=True, slots=True)
class PlannerInputs:
    """The planner's inputs besides the replicated state: heartbeats, and the results of provisioner calls."""

    heartbeat: Callable[[str], NodeMetrics | None]
    """Returns a worker's metrics, or None if it has not reported recently."""
    listed: Mapping[str, str] | None = None
    """The result of `Provisioner.list`, or None if that is unknown."""
    pending_starts: Collection[str] = ()
    start_errors: Mapping[str, str] = field(default_factory=dict)
    provisioner_error: str = ""


@dataclass(frozen=True, slots=True)
class Plan:
    """The ids of the instances to start and stop in one round. `update` must be committed before either is done."""

    update: UpdateInstances | None
    start: tuple[str, ...]
    stop: tuple[str, ...]
    is_settled: bool
    """Every instance is ready and responsive."""


@dataclass
class PoolPlanner:
    """Decides which instances of one pool to start, drain and stop.

    Its only state is when each draining instance became idle, which a new leader observes again.
    """

    pool: str
    start_timeout_s: float
    app: str = ""
    default_app: str = ""
    new_id: Callable[[str], str] = new_instance_id
    heartbeat_s: float = SessionSettings().for_worker(is_stateless=True).heartbeat_s
    idle_since_ms: dict[str, int] = field(default_factory=dict)

    def plan(self, state: State, desired: int, seen: PlannerInputs, now_ms: int) -> Plan:
        """Return the next steps towards `desired` instances."""
        return _Round(self, state, desired, seen, now_ms).plan()


class _Round:
    """Computes one `Plan`, on a working copy of the replicated rows of a pool and its instances."""

    def __init__(self, planner: PoolPlanner, state: State, desired: int, seen: PlannerInputs, now_ms: int) -> None:
        self._planner = planner
        self._state = state
        self._seen = seen
        self._listed = seen.listed or {}
        self._now_ms = now_ms
        self._before = pool = get_pool(state, planner.pool)
        # Remember the app, so that the pool can grow again after its last worker has gone.
        running = (INSTANCES.of(state)[name].app for name in unmanaged_instances(state, pool.name))
        app = planner.app or next(running, "") or planner.default_app or pool.app
        self._pool = replace(pool, desired=desired, app=app, provisioner_error=seen.provisioner_error)
        self._rows = {row.id: row for row in MANAGED_INSTANCES.sorted_rows(state) if row.pool == pool.name}
        self._changed: dict[str, Instance] = {}

    def plan(self) -> Plan:
        self._track_idle()
        for row in list(self._rows.values()):
            self._advance(row)
        for row in self._rolling() if self._pool.failures > self._before.failures else ():
            self._put(replace(row, is_retiring=False, reason="", reason_code=Reason.UNSPECIFIED))
        self._adopt_orphans()
        self._shrink()
        start = self._grow()
        self._reset_failures()
        stopping = [row.id for row in self._rows.values() if row.phase is Phase.STOPPING]
        gone = [name for name in stopping if self._seen.listed is not None and name not in self._listed][:CHANGES_MAX]
        update = None
        if self._changed or gone or self._pool != self._before:
            update = UpdateInstances(
                pool=self._pool.to_proto(),
                instances=[row.to_proto() for row in self._changed.values()],
                evicted=[name for name in gone if self._member(name)],
                deleted=[name for name in gone if not self._member(name)],
            )
        is_settled = all(
            row.phase is Phase.READY and (node := self._member(row.id)) and not node.is_suspect
            for row in self._rows.values()
        )
        return Plan(update, start, tuple(name for name in stopping if name in self._listed), is_settled)

    def _member(self, name: str) -> Node | None:
        """Return the worker if it may still hold a session lease."""
        node = self._state.nodes.get(name)
        return node if node and node.state not in (NodeState.DOWN, NodeState.LEFT) else None

    def _counted(self, *phases: Phase) -> list[Instance]:
        return [row for row in self._rows.values() if row.phase in phases and not row.is_retiring]

    def _put(self, row: Instance) -> None:
        self._rows[row.id] = self._changed[row.id] = row

    def _move(self, row: Instance, phase: Phase, reason: str = "", code: Reason = Reason.UNSPECIFIED) -> None:
        self._put(replace(row, phase=phase, since_unix_ms=self._now_ms, reason=reason, reason_code=code))

    def _track_idle(self) -> None:
        idle = {}
        for row in self._rows.values():
            if row.phase is Phase.DRAINING and (metrics := self._seen.heartbeat(row.id)) is not None:
                is_busy = metrics.accepts_tasks or metrics.running_tasks or metrics.running_launches
                if not is_busy and not self._holds_shards(row.id):
                    idle[row.id] = self._planner.idle_since_ms.get(row.id, self._now_ms)
        self._planner.idle_since_ms = idle

    def _holds_shards(self, name: str) -> bool:
        """Return whether an instance holds shards, which happens if its start command omits the stateless setting."""
        node, shards = self._member(name), shards_naming(self._state, name)
        return node is not None and not node.is_stateless and any(name in shard.replicas for shard in shards)

    def _advance(self, row: Instance) -> None:
        if row.phase is Phase.STOPPING:
            return
        node, exit_reason = self._member(row.id), self._listed.get(row.id)
        if row.phase is Phase.DRAINING:
            idle_ms = self._now_ms - self._planner.idle_since_ms.get(row.id, self._now_ms)
            if node is None or exit_reason or idle_ms >= IDLE_MS + 1_000 * self._planner.heartbeat_s:
                self._move(row, Phase.STOPPING, row.reason, row.reason_code)
            elif not node.drain_requested:
                self._put(row)  # Requests the drain again.
        elif exit_reason or (row.phase is Phase.READY and node is None):
            reason = exit_reason or "its worker is down"
            if row.phase is Phase.STARTING or self._now_ms - row.since_unix_ms < STABLE_MS:
                self._count_failure(f"{row.id}: {reason}", instance_id=row.id)
            self._move(row, Phase.STOPPING, reason)
        elif node is not None and node.drain_requested:
            self._move(replace(row, is_retiring=True), Phase.DRAINING, "drained by an operator")
        elif row.phase is Phase.STARTING:
            self._advance_starting(row, node)

    def _advance_starting(self, row: Instance, node: Node | None) -> None:
        metrics, app = self._seen.heartbeat(row.id), INSTANCES.of(self._state).get(row.id)
        if row.is_retiring:
            self._move(row, Phase.DRAINING, row.reason, row.reason_code)
        elif node and node.is_serving and app and metrics and self._is_healthy_enough(metrics):
            took_ms = max(1, self._now_ms - row.since_unix_ms)
            self._pool = replace(self._pool, startup_ms=(3 * (self._pool.startup_ms or took_ms) + took_ms) // 4)
            self._move(row, Phase.READY)
        elif reason := self._start_problem(row):
            self._count_failure(f"{row.id}: {reason}", instance_id=row.id)
            self._move(replace(row, is_retiring=True), Phase.DRAINING if node else Phase.STOPPING, reason)

    def _rolling(self) -> list[Instance]:
        rows = (row for row in self._rows.values() if row.phase in (Phase.READY, Phase.DRAINING))
        return [row for row in rows if row.is_rolling]

    def _is_healthy_enough(self, metrics: NodeMetrics) -> bool:
        """Return whether a new instance is healthy enough to serve.

        A degraded one qualifies unless an instance that it replaces in a rolling update is healthier. This lets a pool
        grow during a provider's outage, which degrades every instance.
        """
        if metrics.health != "degraded":
            return metrics.health in SERVING
        # A failover briefly degrades the old instance, which must not excuse a failed check.
        failed = [name for name, status in metrics.health_checks.items() if status != "healthy"]
        return all(
            old and old.health != "healthy" and all(old.health_checks.get(name) != "healthy" for name in failed)
            for old in (self._seen.heartbeat(row.id) for row in self._rolling())
        )

    def _start_problem(self, row: Instance) -> str:
        age_ms, timeout_s = self._now_ms - row.since_unix_ms, self._planner.start_timeout_s
        if error := self._seen.start_errors.get(row.id):
            return error
        if age_ms >= timeout_s * 1_000:
            is_degraded = (metrics := self._seen.heartbeat(row.id)) is not None and metrics.health == "degraded"
            return f"{'still degraded' if is_degraded else 'not ready'} after {timeout_s:g} s"
        exists = row.id in self._listed or row.id in self._seen.pending_starts or row.id in ENROLMENTS.of(self._state)
        if self._seen.listed is not None and not exists and age_ms >= UNLISTED_MS:
            return "the provisioner does not list it"
        return ""

    def _count_failure(self, error: str, *, instance_id: str = "") -> None:
        # Instances that fail together count once. Otherwise one bad batch would cause the longest delay.
        if self._now_ms >= self._pool.retry_unix_ms:
            failures = self._pool.failures + 1
            retry_ms = self._now_ms + round(1_000 * backoff_s(failures, BACKOFF_S, BACKOFF_S_MAX))
            self._pool = replace(
                self._pool, failures=failures, retry_unix_ms=retry_ms, start_error=error, failed_instance_id=instance_id
            )

    def _ready_since_failure(self) -> list[Instance]:
        return [row for row in self._counted(Phase.READY) if row.since_unix_ms >= self._pool.retry_unix_ms]

    def _reset_failures(self) -> None:
        pool = self._pool
        if not pool.failures or len(self._counted(Phase.READY)) < pool.desired:
            return
        latest_ms = max((row.since_unix_ms for row in self._ready_since_failure()), default=pool.retry_unix_ms)
        if self._now_ms - latest_ms >= STABLE_MS:
            self._pool = replace(pool, failures=0, retry_unix_ms=0, start_error="", failed_instance_id="")

    def _adopt_orphans(self) -> None:
        for name in sorted(self._listed.keys() - self._rows.keys()):
            if is_instance_id(self._pool.name, name):
                self._put(Instance(name, self._pool.name, Phase.DRAINING, self._now_ms, "orphan", is_retiring=True))

    def _shrink(self) -> None:
        surplus = len(self._counted(Phase.STARTING, Phase.READY)) - self._pool.desired
        for row in sorted(self._counted(Phase.STARTING), key=lambda row: -row.since_unix_ms)[: max(surplus, 0)]:
            self._move(replace(row, is_retiring=True), Phase.DRAINING, "no longer needed")
        # An instance that is being replaced serves until its successor is ready.
        ready = [row for row in self._rows.values() if row.phase is Phase.READY]
        surplus = len(ready) - self._pool.desired
        if surplus <= 0:
            return
        ranks = {row.id: self._drain_rank(row) for row in ready}
        # A new leader has no reports yet. Within seconds, each worker either reports or becomes suspect.
        if math.inf not in ranks.values():
            ready.sort(key=lambda row: (ranks[row.id], -row.since_unix_ms))
            for row in ready[: min(surplus, CHANGES_MAX)]:
                if row.is_retiring:
                    self._move(row, Phase.DRAINING, row.reason, row.reason_code)
                else:
                    self._move(row, Phase.DRAINING, REASONS_V1[Reason.SCALE_IN], Reason.SCALE_IN)

    def _drain_rank(self, row: Instance) -> float:
        """Rank replaced instances first, then faulty ones, then by running tasks. Return infinity if unknown."""
        metrics = self._seen.heartbeat(row.id)
        if row.is_retiring:
            return -2
        if not self._state.nodes[row.id].is_serving or (metrics and metrics.health not in SERVING):
            return -1
        return metrics.running_tasks if metrics else math.inf

    def _grow(self) -> tuple[str, ...]:
        missing = self._pool.desired - len(self._counted(Phase.STARTING, Phase.READY))
        for row in self._counted(Phase.DRAINING)[: max(missing, 0)]:
            self._move(row, Phase.READY, "needed again")
            missing -= 1
        if missing > 0 and not self._pool.app:
            self._count_failure("no worker has served this pool, so its app is unknown; set provisioner.app")
        if self._now_ms < self._pool.retry_unix_ms:
            return ()
        if self._pool.failures and not self._ready_since_failure():
            missing = min(missing, 1 - len(self._counted(Phase.STARTING)))  # Try one before starting the rest.
        count = min(missing, CHANGES_MAX - len(self._seen.pending_starts))
        names = tuple(self._planner.new_id(self._pool.name) for _ in range(count))
        for name in names:
            self._put(Instance(name, self._pool.name, Phase.STARTING, self._now_ms))
        return names
