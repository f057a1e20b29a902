"""Time the threshold rules. A rule *fires* once its condition has been true for its `for_s`."""

from __future__ import annotations

from coordinator.common.config.sections.scaling import (
    CPU_RULES,
    INDIRECT_RULES,
    PoolScalingSettings,
    ScalingRule,
)
from coordinator.common.metrics.expression import parse
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs


class RuleTimers:
    """Tracks how long the condition of each of a pool's active threshold rules has been true."""

    def __init__(self, settings: PoolScalingSettings) -> None:
        self._rules = settings.active_rules()
        self.conditions = {rule.name: parse(rule.when, "pool") for rule in self._rules}
        self._indirect = {rule.name for rule in self._rules if settings.is_tracking and rule in INDIRECT_RULES}
        self._backstops = {rule.name for rule in self._rules if rule in (*CPU_RULES, *INDIRECT_RULES)}
        """The names of the built-in CPU and indirect rules, which apply only while utilization is not measured."""
        self._true_since_s: dict[str, float] = {}

    def restart(self) -> None:
        """Forget for how long the conditions have been true."""
        self._true_since_s.clear()

    def observe(self, seen: ScalingInputs, *, is_above_target: bool, is_utilization_measured: bool) -> None:
        """Evaluate each rule's condition, and start or reset its timer. A rule that does not apply counts as false."""
        ignored: set[str] = set()
        if not is_above_target:
            ignored |= self._indirect
        if is_utilization_measured:
            ignored |= self._backstops
        for name, condition in self.conditions.items():
            if name not in ignored and condition.evaluate(seen.metrics, seen.window):
                self._true_since_s.setdefault(name, seen.now_s)
            else:
                self._true_since_s.pop(name, None)

    def true_scale_out_rules(self) -> list[str]:
        """Return the names of the rules that add instances and whose condition is true, however briefly."""
        return [rule.name for rule in self._true_rules() if rule.change > 0]

    def firing(self, now_s: float) -> list[ScalingRule]:
        """Return the rules whose condition has been true for long enough."""
        return [rule for rule in self._true_rules() if now_s - self._true_since_s[rule.name] >= rule.for_s]

    def _true_rules(self) -> list[ScalingRule]:
        return [rule for rule in self._rules if rule.name in self._true_since_s]
