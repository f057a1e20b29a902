"""Build the Grafana dashboard. Units and descriptions come from the metric registry. Pure."""

from __future__ import annotations

from typing import Any

from coordinator.common.metrics.registry import MetricScope, find_metric, prometheus_name
from coordinator.fleet.monitoring.alerts.prometheus import select_job

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_UNITS = {"%": "percent", "ms": "ms", "/s": "ops", "/min": "opm", "bytes/s": "Bps", "days": "d", "": "short"}
_COLUMNS = 3
_PANEL_SIZE = 24 // _COLUMNS


def dashboard() -> dict[str, Any]:
    """Return the dashboard's JSON model."""
    panels = [
        _panel("Alerts", {"{{state}}": "max by (state) (coordinator_alerts)"}),
        _panel("Masters", {"up": "sum(up)", "leaders": "sum(coordinator_is_leader)"}),
        _panel(
            "Shards",
            {
                "unavailable": "max(coordinator_cluster_shards_unavailable)",
                "under-replicated": "max(coordinator_shards_short_of_replicas)",
                "moving": "max(coordinator_moves_in_progress)",
            },
        ),
        _metrics("Instances", "pool", "healthy_instances", "desired_instances"),
        _metrics("Utilization", "pool", "utilization"),
        _metrics("Queue depth", "pool", "queue_depth"),
        _metrics("Request rate", "pool", "request_rate", "refusal_rate"),
        _metrics("Task duration", "pool", "response_time_p50", "response_time_p95", "response_time_p99"),
        _metrics("Waiting", "class", "wait_time_p50", "wait_time_p95", "wait_time_p99"),
        _metrics("Error rate", "pool", "error_rate"),
        _metrics("Tasks completed", "pool", "tasks_completed"),
        _metrics("Started within SLA", "class", "sla_percent"),
        _metrics("Active users", "pool", "active_users"),
        _metrics("CPU", "node", "cpu_percent"),
        _metrics("Memory", "node", "memory_percent"),
        _metrics("Disk space", "node", "disk_percent"),
        _metrics("Network", "node", "network_receive_rate", "network_send_rate"),
        _metrics("Model call duration", "pool", "gpt_response_time_p50", "gpt_response_time_p95", "gpt_thinking_time"),
        _metrics("Model tokens", "pool", "gpt_tokens_per_min"),
        _metrics("Cached model input", "pool", "gpt_cached_input_percent"),
        _panel("Workers", {"{{state}}": "max by (state) (coordinator_nodes)"}),
        _metrics("Missed cron runs", "cluster", "cron_missed"),
        _metrics("Certificate expiry", "cluster", "certificate_days_left"),
        _metrics("Availability over 30 days", "cluster", "availability_percent"),
    ]
    for index, panel in enumerate(panels):
        row, column = divmod(index, _COLUMNS)
        panel["id"] = index + 1
        panel["gridPos"] = {"x": column * _PANEL_SIZE, "y": row * _PANEL_SIZE, "w": _PANEL_SIZE, "h": _PANEL_SIZE}
    jobs = "label_values(coordinator_is_leader, job)"
    variables = [
        {"name": "datasource", "type": "datasource", "query": "prometheus"},
        {"name": "job", "type": "query", "datasource": _SOURCE, "query": jobs, "refresh": 1},
    ]
    return {
        "uid": "fleet-coordinator",
        "title": "Fleet Coordinator",
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "panels": panels,
    }


def _metrics(title: str, scope: MetricScope, *names: str) -> dict[str, Any]:
    """Build a panel of registry metrics that have the same unit."""
    # Aggregating drops the leader's address, so that a line continues across a failover.
    subject, grouping = ("cluster", "") if scope == "cluster" else ("{{" + scope + "}}", f" by ({scope}) ")
    queries = {
        f"{subject} {name}" if len(names) > 1 else subject: f"max{grouping}({prometheus_name(name, scope)})"
        for name in names
    }
    description = " ".join(f"{name}: {find_metric(name, scope).description}" for name in names)
    return _panel(title, queries, find_metric(names[0]).unit) | {"description": description}


def _panel(title: str, queries_by_legend: dict[str, str], unit: str = "") -> dict[str, Any]:
    return {
        "type": "timeseries",
        "title": title,
        "datasource": _SOURCE,
        "fieldConfig": {"defaults": {"unit": _UNITS[unit], "min": 0}, "overrides": []},
        "targets": [
            {"refId": chr(ord("A") + index), "expr": select_job(query, "$job"), "legendFormat": legend}
            for index, (legend, query) in enumerate(queries_by_legend.items())
        ],
    }
