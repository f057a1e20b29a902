"""Describe the verdict that each worker sent in its latest heartbeat."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from coordinator.api import records
from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.console.formatting import NOTHING
from coordinator.common.runtime.health import layers

LAYERS = [layer.name for layer in layers(HealthSettings())]
CHECK_LABELS = {"healthy": "ok", "starting": "pending", "degraded": "failed", "unhealthy": "failed"}


class HealthReport(NamedTuple):
    """A worker's health."""

    status: str
    checks: Mapping[str, str]
    """The status of each layer."""
    reasons: Sequence[str]


def health_report(view: records.NodeView) -> HealthReport:
    """Return what a worker has reported, or "unreachable" if that is out of date."""
    metrics = view.metrics
    if not view.connected or view.node.suspect_since_unix_ms or not metrics.health:
        return HealthReport(status="unreachable", checks={}, reasons=["no recent heartbeat"])
    return HealthReport(status=metrics.health, checks=dict(metrics.health_checks), reasons=list(metrics.health_reasons))


def health_text(view: records.NodeView) -> str:
    """Format a worker's verdict with its reasons, and the result of each layer."""
    report = health_report(view)
    verdict = "; ".join([report.status, *report.reasons])
    checks = [f"{name} {CHECK_LABELS.get(report.checks[name], NOTHING)}" for name in LAYERS if name in report.checks]
    return f"{verdict} ({', '.join(checks)})" if checks else verdict
