"""The [scaling] section of cluster.toml, and the built-in threshold rules."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Literal

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.metrics.expression import check_expression
from coordinator.common.model.options import DAY_S, Compare, Range, TableName, Validator
from coordinator.common.model.scaling import Cause


def _check_condition(text: str) -> str | None:
    problem = check_expression(text, "pool")
    return f"is refused: {problem}" if problem else None


@dataclass(frozen=True, slots=True)
class ScalingRule:
    """A threshold rule. It replaces the built-in rule of the same name, if there is one."""

    name: Annotated[str, TableName()]
    when: Annotated[str, Validator(_check_condition)]
    """A condition on the pool's metrics, such as "wait_time > 2s"; see `clusterctl metrics list`."""
    for_s: Annotated[float, Range(0, DAY_S)] = 120.0
    """How long the condition must hold."""
    change: Annotated[int, Range(-1000, 1000)] = 1
    """Instances to add, or to remove if negative."""


_FAST_RULE = ScalingRule("scale_out_fast", "cpu_percent > 85", for_s=60, change=3)
_QUEUE_RULE = ScalingRule("scale_out_max", "queue_depth > 100", for_s=120, change=5)
INDIRECT_RULES = (
    _QUEUE_RULE,
    ScalingRule("model_latency", "gpt_latency > 2s"),
    ScalingRule("sessions", "active_users > 40 * healthy_instances"),
    ScalingRule("rate_limit", "gpt_rate_limit_percent > 80"),
)
"""More instances may never clear these conditions, so target tracking obeys them only while it is above its target."""
CPU_RULES = (
    # While the slots are at least as full as the CPU, tracking bounds both, and this rule would only fight it.
    ScalingRule("scale_out", "cpu_percent > 70 and cpu_percent > slot_utilization", for_s=120, change=1),
    _FAST_RULE,
)
BUILT_IN_RULES = {
    "tracking": (
        *CPU_RULES,
        ScalingRule("memory", "memory_percent > 85"),
        *INDIRECT_RULES,
    ),
    "rules": (
        ScalingRule("scale_out", "cpu_percent > 70", for_s=120, change=1),
        _FAST_RULE,
        _QUEUE_RULE,
        ScalingRule("scale_in", "cpu_percent < 30", for_s=600, change=-1),
        ScalingRule("scale_in_safe", "cpu_percent < 20", for_s=900, change=-2),
    ),
}


@dataclass(frozen=True, slots=True)
class PoolScalingSettings:
    """Autoscaling of one pool. An empty table enables it with these defaults."""

    name: Annotated[str, TableName()] = ""
    policy: Literal["tracking", "rules"] = "tracking"
    """"tracking" sizes the pool to stay near target_percent. Most built-in rules then apply only while utilization is
    below half of that. "rules" uses only thresholds."""
    instances_min: Annotated[int, Range(0, 100_000), Compare("at most", "instances_max")] = 1
    """Smallest size. With 0, an idle pool stops completely and the next task starts it again."""
    instances_max: Annotated[int, Range(1, 100_000)] = 100
    """Largest size. Both limits include workers that were started by hand, which are never stopped."""
    target_percent: Annotated[float, Range(10, 95)] = 70.0
    """The target utilization. If the app sets the pool's number of slots, it is the target share of busy slots. A
    bursty load gets more headroom."""
    window_s: Annotated[float, Range(1, 3600)] = 60.0
    """Demand is averaged over this time. Bursts are detected over a tenth of it."""
    scale_out_cooldown_s: Annotated[float, Range(0, DAY_S)] = 60.0
    """Shortest time between two increases."""
    scale_in_cooldown_s: Annotated[float, Range(0, DAY_S)] = 300.0
    """Shortest time from any change to a decrease. Target tracking also needs low demand for half of this time."""
    forecast: Literal["off", "regression", "lstm"] = "regression"
    """Scale out 15 minutes before a predicted peak. "lstm" adds a candidate model and needs the lstm extra."""
    disabled_rules: tuple[str, ...] = ()
    """Names of built-in rules to ignore."""
    rules: tuple[ScalingRule, ...] = ()

    @property
    def is_tracking(self) -> bool:
        """Whether the size follows `target_percent`."""
        return self.policy == "tracking"

    @property
    def burst_window_s(self) -> float:
        """The time over which a burst is detected."""
        return self.window_s / 10

    @property
    def observation_s(self) -> float:
        """How long the load is observed before a decrease."""
        return max(self.scale_in_cooldown_s, self.window_s)

    def active_rules(self) -> list[ScalingRule]:
        """Return the policy's built-in rules, merged with the configured ones."""
        merged = {rule.name: rule for rule in (*BUILT_IN_RULES[self.policy], *self.rules)}
        return [rule for rule in merged.values() if rule.change and rule.name not in self.disabled_rules]

    def check(self, report: Report, path: KeyPath) -> None:
        """Reject unknown and reserved rule names."""
        known = {rule.name for rules in (*BUILT_IN_RULES.values(), self.rules) for rule in rules}
        unknown = set(self.disabled_rules) - known
        if unknown:
            message = f"names the unknown rule {min(unknown)!r}; use {', '.join(sorted(known))}"
            report.reject((*path, "disabled_rules"), message)
        for name in sorted(known & set(Cause)):
            report.reject((*path, "rules", name), "has a reserved name; choose another")


@dataclass(frozen=True, slots=True)
class ShardScalingSettings:
    """Adding workers with shards automatically. It also needs [shard_provisioner]; see
    tools/docs/scale/autoscaling.md."""

    workers_max: Annotated[int, Range(0, 100_000)] = 0
    """Largest number, including the workers that were started by hand. With 0, none is added."""
    busy_percent: Annotated[float, Range(0, 95)] = 70.0
    """The workers are busy while the median one's own loop uses this much of the CPU time that it can have. With 0,
    workers are added up to workers_max without any load, which tries the start command."""
    for_s: Annotated[float, Range(1, DAY_S)] = 300.0
    """How long the workers must be busy before one is added, or quiet before a drain is suggested."""


@dataclass(frozen=True, slots=True)
class ScalingSettings:
    """Autoscaling; see tools/docs/scale/autoscaling.md. `clusterctl config apply` changes it without a restart."""

    pools: tuple[PoolScalingSettings, ...] = ()
    shards: ShardScalingSettings = field(default_factory=ShardScalingSettings)

    def pool(self, name: str) -> PoolScalingSettings | None:
        """Return a pool's settings, or None if it is not autoscaled."""
        return next((pool for pool in self.pools if pool.name == name), None)


def describe_unknown_pool(pool: str, app: str, known: Iterable[str]) -> str:
    """Return the error for a table that names none of the pools of `app`."""
    return (
        f"[scaling.pools.{pool}] scales nothing, because app {app} has no pool {pool!r}; "
        f"rename the table to one of its pools ({', '.join(sorted(known))}), or first deploy a task with that pool"
    )
