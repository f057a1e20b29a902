"""Evaluate alert conditions on the leader's current metrics."""

from __future__ import annotations

from collections.abc import Container

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.common.metrics.expression import Expression, parse
from coordinator.common.metrics.registry import CLUSTER, METRICS, Subject, parse_scope
from coordinator.common.model.errors import InvalidRequest
from coordinator.core.machine.state import State
from coordinator.fleet.monitoring.alerts.cron_jobs import FAILING_RULE, failure_causes
from coordinator.fleet.monitoring.alerts.evaluation import ConditionResult
from coordinator.fleet.monitoring.alerts.machine import ALERTS
from coordinator.fleet.monitoring.monitor import Monitor

_FALSE, _IDLE = ConditionResult(holds=False), ConditionResult(holds=None)


def observe(
    monitor: Monitor, state: State, rule: AlertRule, only: Container[str] | None = None
) -> dict[str, ConditionResult]:
    """Evaluate a rule's condition for each subject whose sources report. `only` restricts it to some subjects."""
    try:
        scope = parse_scope(rule.scope)
        condition = parse(rule.condition, scope)
    except InvalidRequest:
        # Another release accepted the rule. `clusterctl status` reports it.
        return {}
    if rule.name == FAILING_RULE and scope == "cluster" and state.cluster_version >= 3:
        return _observe_jobs(state, monitor.evaluate(condition, CLUSTER))
    subjects = {f"{scope}/{each.name}" if each.name else scope: each for each in monitor.subjects(scope)}
    if scope != "node":  # A class, stage or pool that is no longer in use has no values at all.
        alerted = (name for rule_name, name in ALERTS.of(state) if rule_name == rule.name)
        subjects = {name: Subject(scope, name.partition("/")[2]) for name in alerted} | subjects
    observations = {}
    for name, subject in subjects.items():
        if only is not None and name not in only:
            continue
        if holds := monitor.evaluate(condition, subject):
            inputs = monitor.inputs(condition, subject).items()
            values = ", ".join(f"{text}={round(value, 2):.12g}" for text, value in inputs if value is not None)
            observations[name] = ConditionResult(holds, values, monitor.cause(condition, subject))
        elif holds is not None:
            observations[name] = _FALSE
        elif (rule.name, name) in ALERTS.of(state) and _has_sources(monitor, condition, subject):
            observations[name] = _IDLE
    return observations


def _observe_jobs(state: State, holds: bool | None) -> dict[str, ConditionResult]:
    """Turn the result for the cluster into one for each failing job."""
    if holds is None:
        return {}
    alerted = {subject: _FALSE for rule_name, subject in ALERTS.of(state) if rule_name == FAILING_RULE}
    causes = failure_causes(state) if holds else {}
    return alerted | {subject: ConditionResult(True, "cron_failing=1", cause) for subject, cause in causes.items()}


def _has_sources(monitor: Monitor, condition: Expression, subject: Subject) -> bool:
    """Return whether the workers and dispatchers behind a condition's missing metrics are reporting."""
    values = monitor.values(subject)
    sources = {METRICS[name].source for name in condition.metrics if name not in values}
    if subject.scope in ("class", "stage") or not values:
        values = monitor.values(CLUSTER)
    has_dispatchers = subject.scope == "node" or "queue_depth" in values
    # A pool that was scaled to zero has no instance that could report.
    has_workers = "memory_bytes" in values or values.get("total_instances") == 0
    if "leader" in sources and subject == CLUSTER:
        return False
    return (has_dispatchers or not sources & {"dispatcher", "leader"}) and (has_workers or sources == {"dispatcher"})
