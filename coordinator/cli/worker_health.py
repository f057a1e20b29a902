"""Describe the verdict that each worker sent in its latest heartbeat."""

from __future__ import annotations

from typing import Any

from coordinator.api import records
from coordinator.common.console.formatting import NOTHING
from coordinator.features.tasks.balancing.health import layers
from coordinator.features.tasks.balancing.settings import HealthSettings

LAYERS = [layer.name for layer in layers(HealthSettings())]
CHECK_LABELS = {"healthy": "ok", "starting": "pending", "degraded": "failed", "unhealthy": "failed"}


def health_report(view: records.NodeView) -> dict[str, Any]:
    """Return a worker's id, health status, checks by layer, and reasons."""
    metrics = view.metrics
    if not view.connected or view.node.suspect_since_unix_ms or not metrics.health:
        return {"id": view.node.id, "status": "unreachable", "checks": {}, "reasons": ["no recent heartbeat"]}
    checks = dict(sorted(metrics.health_checks.items()))
    return {"id": view.node.id, "status": metrics.health, "checks": checks, "reasons": list(metrics.health_reasons)}


def health_text(view: records.NodeView) -> str:
    """Format a worker's verdict with its reasons, and the result of each layer."""
    report = health_report(view)
    verdict = "; ".join([report["status"], *report["reasons"]])
    checks = [
        f"{name} {CHECK_LABELS.get(report['checks'][name], NOTHING)}" for name in LAYERS if name in report["checks"]
    ]
    return f"{verdict} ({', '.join(checks)})" if checks else verdict
