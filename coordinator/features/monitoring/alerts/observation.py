"""Evaluate alert conditions on the leader's current metrics."""

from __future__ import annotations

from collections.abc import Container

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.monitoring.alerts.evaluation import Observation
from coordinator.features.monitoring.expression import parse
from coordinator.features.monitoring.monitor import Monitor
from coordinator.features.monitoring.registry import parse_scope

_FALSE = Observation(holds=False)


def observe(monitor: Monitor, rule: AlertRule, only: Container[str] | None = None) -> dict[str, Observation]:
    """Evaluate a rule's condition for every subject that has data, or `only` for some."""
    try:
        scope = parse_scope(rule.scope)
        condition = parse(rule.condition, scope)
    except InvalidRequest:
        # Another release accepted the rule. `clusterctl status` reports it.
        return {}
    observations = {}
    for subject in monitor.subjects(scope):
        name = f"{scope}/{subject.name}" if subject.name else scope
        if only is not None and name not in only:
            continue
        if holds := monitor.evaluate(condition, subject):
            inputs = monitor.inputs(condition, subject).items()
            values = ", ".join(f"{text}={round(value, 2):.12g}" for text, value in inputs if value is not None)
            observations[name] = Observation(holds, values)
        elif holds is not None:
            observations[name] = _FALSE
    return observations
