"""Choose the automatic actions for the current bottlenecks. No I/O.

Invariant: no action weakens the durability of acknowledged state. The switches affect only `ctx.cache`, only stateless
instances are replaced, and any other worker keeps running while it replaces its handler processes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from coordinator.api.v1.bottleneck_pb2 import Bottleneck
from coordinator.api.v1.bottleneck_types_pb2 import Remediate, Remediation
from coordinator.api.v1.catalog_pb2 import AppInstance, CacheSwitches
from coordinator.api.v1.provisioning_types_pb2 import ReplaceInstance
from coordinator.api.v1.scaling_types_pb2 import ScalePool
from coordinator.common.config.sections.bottlenecks import CPU, DISK, GPT, MEMORY, NETWORK, PROVIDER
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import Subject
from coordinator.core.machine.state import State
from coordinator.fleet.scaling.autoscaling.machine import POOL_SCALES
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import SHARD_LOOP_BUSY_PERCENT
from coordinator.fleet.scaling.autoscaling.requests import plan_scale_out
from coordinator.fleet.scaling.bottlenecks.detector import ACTIVE, PENDING, Metrics
from coordinator.fleet.scaling.bottlenecks.machine import RESTART, SCALE_OUT, TUNE_CACHE, is_cooling_down
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES
from coordinator.fleet.scaling.provisioning.status import pool_status
from coordinator.fleet.tasks.catalog import INSTANCES

Outcome = Remediate | str
"""An action, or the reason why it is withheld."""

HOST_FULL_PERCENT = 90
_WAS_BLOCKED = parse("max(scale_out_blocked, 1m) > 0", "pool")
"""A busy shard worker dips below the threshold now and then. A remedy that is due must not use such a moment."""
_HAS_ROOM = parse("elastic_instances > 0 and avg(app_utilization, 30s) < 90", "pool")
"""A bottleneck clears only some time after its cause. The autoscaler has often added enough instances by then."""
_ALL_OFF = CacheSwitches()
_USAGE = {CPU.name: "cpu_percent", MEMORY.name: "memory_percent"}


def plan_remediations(
    config: ClusterConfig, state: State, metrics: Metrics, bottlenecks: Sequence[Bottleneck], now_ms: int
) -> list[Remediate]:
    """Return the actions that are due, and fill in `withheld` of each bottleneck."""
    planner = _Planner(config, state, metrics, now_ms)
    if config.bottlenecks.remediation == "off":
        bottlenecks = ()
    planner.plan_pools([each for each in bottlenecks if each.state == ACTIVE])
    planner.plan_caches(bottlenecks)
    return planner.commands


class _Planner:
    def __init__(self, config: ClusterConfig, state: State, metrics: Metrics, now_ms: int) -> None:
        self._config = config
        self._settings = config.bottlenecks
        self._state = state
        self._metrics = metrics
        self._now_ms = now_ms
        self.commands: list[Remediate] = []

    def plan_pools(self, active: Sequence[Bottleneck]) -> None:
        """Plan at most one scale-out and one restart per pool."""
        overloaded, heavy = defaultdict[str, list[Bottleneck]](list), defaultdict[str, list[Bottleneck]](list)
        outages = {each.subject for each in active if each.signature == PROVIDER.name}
        for each in active:
            pools = [each.subject] if each.scope == "pool" else self._pools_of(each.subject)
            if not pools:
                each.withheld.append("all actions: the worker takes no tasks")
                continue
            if self._is_caused_by_neighbours(each):
                each.withheld.append("all actions: other processes load the host more than this worker does")
                continue
            if each.signature == CPU.name and self._is_busy_with_shards(each.subject):
                each.withheld.append("scale out: the load is on the worker's shards; add a worker that holds shards")
                continue
            if each.signature == GPT.name and each.subject in outages:
                each.withheld.append(f"scale out {each.subject}: the provider is not serving the present instances")
                continue
            if each.signature in (GPT.name, MEMORY.name, CPU.name):
                for pool in pools:
                    overloaded[pool].append(each)
            if each.signature == MEMORY.name:
                heavy[pools[0]].append(each)
        for pool, causes in overloaded.items():
            # A provider's rate limit must not block the response to a shortage of CPU or memory.
            cause = min(causes, key=lambda each: each.signature == GPT.name)
            self._offer(f"scale out {pool}", self._scale_out(pool, cause), causes)
        for pool, causes in heavy.items():
            self._offer("restart", self._restart(pool, max(causes, key=self._memory_bytes)), causes)

    def plan_caches(self, bottlenecks: Sequence[Bottleneck]) -> None:
        """Plan the changes that bring each worker's cache switches in line with its bottlenecks."""
        by_node = defaultdict[str, list[Bottleneck]](list)
        for each in bottlenecks:
            if each.scope == "node" and each.state != PENDING:
                by_node[each.subject].append(each)
        for instance in INSTANCES.sorted_rows(self._state):
            if instance.id in by_node or instance.cache_switches != _ALL_OFF:
                self._tune_cache(instance, by_node[instance.id])

    def _is_caused_by_neighbours(self, bottleneck: Bottleneck) -> bool:
        if not (metric := _USAGE.get(bottleneck.signature)):
            return False
        values = self._metrics.values(Subject("node", bottleneck.subject))
        host = values.get(f"host_{metric}", 0)
        return host > HOST_FULL_PERCENT and values.get(metric, 0) < host / 2

    def _is_busy_with_shards(self, node_id: str) -> bool:
        values = self._metrics.values(Subject("node", node_id))
        is_loop_full = values.get("worker_loop_utilization", 0) > SHARD_LOOP_BUSY_PERCENT
        return is_loop_full and not self._state.nodes[node_id].is_stateless

    def _scale_out(self, pool: str, cause: Bottleneck) -> Outcome:
        settings, scale = self._config.scaling.pool(pool), POOL_SCALES.of(self._state).get(pool)
        values = self._metrics.values(Subject("pool", pool))
        if settings is None or scale is None:
            return "the pool is not autoscaled"
        # An active bottleneck survives an election, so a new leader can get here before its autoscaler has run.
        if "demand" not in values or "scale_out_blocked" not in values:
            return "the pool's metrics are unavailable"
        if values.get("tasks_stuck"):
            return "the pool's tasks hang"
        if values["scale_out_blocked"] or self._metrics.evaluate(_WAS_BLOCKED, Subject("pool", pool)):
            return "another instance would share the same busy cores or shard worker"
        if cause.signature == CPU.name and settings.is_tracking:
            if self._metrics.evaluate(_HAS_ROOM, Subject("pool", pool)):
                return "the pool has room, and the autoscaler follows its utilization"
        if cause.signature == GPT.name:
            # A few tasks may wait for one user's key or one tool, while the others do need instances.
            in_outage = values.get("throttled_slots", 0) + values.get("tasks_throttled", 0)
            if in_outage > values.get("queue_depth", 0) or values.get("gpt_throttled_per_min"):
                return "more instances would share the provider's rate limit"
            if not values.get("queue_depth"):
                return "no task is waiting"
        # Without this bound, a leak or another tenant of the host would grow the pool to its maximum.
        if values["demand"] < max(1, scale.desired):
            return "the pool has more instances than tasks"
        symptom = _USAGE.get(cause.signature, "queue_depth")
        decision = plan_scale_out(
            settings, self._state, self._now_ms, reason=_reason(cause), metrics=values, symptom=symptom
        )
        if decision.after == decision.before:
            return decision.limit
        command = self._command(SCALE_OUT, pool, f"scale pool {pool} to {decision.after} instances", _reason(cause))
        command.scale_pool.CopyFrom(
            ScalePool(pool=pool, expected_revision=scale.revision, decision=decision.to_proto())
        )
        return command

    def _restart(self, pool: str, cause: Bottleneck) -> Outcome:
        node_id, reason = cause.subject, _reason(cause)
        if (scale := POOL_SCALES.of(self._state).get(pool)) and scale.paused:
            return "paused"
        if node_id not in MANAGED_INSTANCES.of(self._state):
            command = self._command(RESTART, pool, f"restart the handler processes of {node_id}", reason)
            command.restart_handlers = node_id
            return command
        if pool_status(self._state, pool).replacing:
            return "a replacement is in progress"
        command = self._command(RESTART, pool, f"replace instance {node_id}", reason)
        command.replace_instance.CopyFrom(ReplaceInstance(id=node_id, reason=cause.signature))
        return command

    def _tune_cache(self, instance: AppInstance, bottlenecks: Sequence[Bottleneck]) -> None:
        names, current = {each.signature for each in bottlenecks}, instance.cache_switches
        causes = [each for each in bottlenecks if each.signature in (NETWORK.name, DISK.name)]
        wanted = CacheSwitches(
            compress=NETWORK.name in names,
            write_behind=DISK.name in names,
            more_memory=bool(causes) and MEMORY.name not in names,
        )
        reason = ", ".join(sorted(names - {CPU.name})) or "bottleneck cleared"
        is_reset = self._settings.remediation != "on" and current != _ALL_OFF
        if is_reset:
            wanted, reason = _ALL_OFF, f"remediation is {self._settings.remediation}"
        if wanted == current:
            return
        switches = ", ".join(field.name for field, _ in wanted.ListFields()) or "defaults"
        command = self._command(TUNE_CACHE, instance.id, f"set the cache of {instance.id} to {switches}", reason)
        command.cache_switches.CopyFrom(wanted)
        if is_reset or (current.more_memory and MEMORY.name in names):
            command.cooldown_ms, command.remediation.is_dry_run = 0, False
        self._offer("tune the cache", command, causes)

    def _command(self, action: str, target: str, description: str, reason: str) -> Remediate:
        record = Remediation(action=action, target=target, description=f"{description} ({reason})")
        record.is_dry_run = self._settings.remediation != "on"
        return Remediate(remediation=record, cooldown_ms=round(self._settings.cooldown_s * 1_000))

    def _offer(self, title: str, outcome: Outcome, causes: Sequence[Bottleneck]) -> None:
        if isinstance(outcome, Remediate):
            if not is_cooling_down(self._state, outcome, self._now_ms):
                self.commands.append(outcome)
                return
            outcome = "cooldown"
        for cause in causes:
            cause.withheld.append(f"{title}: {outcome}")

    def _pools_of(self, node_id: str) -> list[str]:
        node, instance = self._state.nodes.get(node_id), INSTANCES.of(self._state).get(node_id)
        if node and instance and node.incarnation == instance.incarnation and not node.drain_requested:
            return sorted(instance.slots)
        return []

    def _memory_bytes(self, bottleneck: Bottleneck) -> float:
        return self._metrics.values(Subject("node", bottleneck.subject)).get("memory_bytes", 0)


def _reason(cause: Bottleneck) -> str:
    return f"{cause.signature} on {cause.subject}"
