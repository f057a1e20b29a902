"""Convert alert rules to a Prometheus rule file. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import parse_scope

_EXTERNAL = (
    # `absent` also covers the loss of every master.
    AlertRule(
        name="quorum_lost",
        condition="absent(coordinator_is_leader == 1)",
        duration_s=60,
        severity="critical",
        summary="The masters have no leader, so the cluster cannot change or send alerts.",
    ),
    AlertRule(name="master_down", condition="up == 0", duration_s=300, severity="warning", summary="A master is down."),
    AlertRule(
        name="alert_delivery_failing",
        condition="max by (channel) (coordinator_alert_notifications_queued) > 0",
        duration_s=600,
        severity="warning",
        summary="Notifications are not being delivered. See `clusterctl alerts list`.",
    ),
)
"""Alerts that need an observer outside the cluster. Their conditions are PromQL."""


def select_job(query: str, job: str) -> str:
    """Restrict a query without label matchers to one scrape job, so that several clusters can share a Prometheus."""
    return re.sub(r"\b(coordinator_\w+|up)\b", lambda metric: f"{metric[0]}{{job={json.dumps(job)}}}", query)


def rule_groups(rules: Iterable[AlertRule], job: str) -> dict[str, Any]:
    """Return the rule file for the masters that `job` scrapes."""
    external = [_convert(rule, rule.condition, job) for rule in _EXTERNAL]
    mirrored = [
        _convert(rule, parse(rule.condition).to_promql(parse_scope(rule.scope)), job)
        for rule in rules
        if not rule.disabled
    ]
    return {"groups": [{"name": f"{job}-masters", "rules": external}, {"name": f"{job}-fleet", "rules": mirrored}]}


def _convert(rule: AlertRule, query: str, job: str) -> dict[str, Any]:
    return {
        # Prometheus 2 requires a valid metric name, and treats annotations as templates.
        "alert": re.sub(r"\W|^(?=\d)", "_", rule.name),
        "expr": select_job(query, job),
        "for": f"{rule.duration_s}s",
        "labels": {"severity": rule.severity, "job": job},
        "annotations": {"summary": re.sub(r"\{\{+", r'{{ "\g<0>" }}', rule.summary or rule.condition)},
    }
