"""clusterctl health: show the verdict that each worker sent in its latest heartbeat."""

from __future__ import annotations

from typing import Any

import click

from coordinator.api import records
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import NOTHING
from coordinator.common.console.nodes import get_node
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.rpc.admin import AdminClient
from coordinator.features.tasks.balancing.health import layers
from coordinator.features.tasks.balancing.settings import HealthSettings

LAYERS = [layer.name for layer in layers(HealthSettings())]
COLUMNS = (Column("NODE"), Column("STATUS"), *(Column(name.upper()) for name in LAYERS), Column("REASONS", wrap=True))
CHECK_LABELS = {"healthy": "ok", "starting": "pending", "degraded": "failed", "unhealthy": "failed"}


def health_report(view: records.NodeView) -> dict[str, Any]:
    """Return a worker's id, health status, checks by layer, and reasons."""
    metrics = view.metrics
    if not view.connected or view.node.suspect_since_unix_ms or not metrics.health:
        return {"id": view.node.id, "status": "unreachable", "checks": {}, "reasons": ["no recent heartbeat"]}
    checks = dict(sorted(metrics.health_checks.items()))
    return {"id": view.node.id, "status": metrics.health, "checks": checks, "reasons": list(metrics.health_reasons)}


def _row(report: dict[str, Any]) -> list[str]:
    checks = (CHECK_LABELS.get(report["checks"].get(name), NOTHING) for name in LAYERS)
    return [report["id"], report["status"], *checks, "; ".join(report["reasons"]) or NOTHING]


@click.command(cls=Command)
@click.argument("node", type=NODE, required=False)
@pass_session
def health(session: Session, node: str | None) -> int:
    """Show the health checks of all workers, or of NODE.

    Exits with status 1 unless every worker shown is healthy. Only workers with an application run the four checks.
    `clusterctl pools` shows instances that were ejected for failing tasks.

    \b
    Examples:
      clusterctl health
      clusterctl -o json health w1 | jq '.workers[0].reasons'
    """
    client = session.client(AdminClient)
    if node:
        views = [get_node(client, node)]
    else:
        views = [view for view in client.nodes.list().nodes if view.node.state != "left"]
    reports: list[Any] = [health_report(view) for view in views]
    session.show({"workers": reports}, lambda: table(COLUMNS, list(map(_row, reports))) if reports else "No workers.")
    return 0 if reports and all(report["status"] == "healthy" for report in reports) else 1
