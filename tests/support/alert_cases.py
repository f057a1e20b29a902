"""The expected behaviour of each built-in alert, shared by the evaluator and Prometheus tests."""

from typing import NamedTuple

WARN = ("email", "slack")
PAGE = ("email", "pagerduty", "slack")
CONSTANTS = {"desired_instances": 14, "pending_instances": 4}


class Case(NamedTuple):
    """A rule, with values on both sides of its threshold."""

    rule: str
    subject: str
    metric: str
    good: float
    bad: float
    minutes: int
    severity: str
    channels: tuple[str, ...]


CASES = [
    Case("high_cpu_usage", "node/w1", "cpu_percent", 85, 86, 5, "warning", WARN),
    Case("critical_cpu_usage", "node/w1", "cpu_percent", 95, 96, 2, "critical", PAGE),
    Case("high_memory_usage", "node/w1", "memory_percent", 90, 91, 5, "warning", WARN),
    Case("critical_memory_usage", "node/w1", "memory_percent", 95, 96, 2, "critical", PAGE),
    Case("high_disk_usage", "node/w1", "disk_percent", 90, 91, 5, "warning", WARN),
    Case("critical_disk_usage", "node/w1", "disk_percent", 95, 96, 2, "critical", PAGE),
    Case("gpt_52_latency_high", "pool/gpt", "gpt_response_time", 5000, 5001, 10, "warning", ("slack",)),
    Case("queue_backlog", "pool/gpt", "queue_depth", 100, 101, 5, "warning", WARN),
    Case("error_rate_spike", "pool/gpt", "error_rate", 5, 5.1, 5, "critical", PAGE),
    Case("instance_unhealthy", "pool/gpt", "healthy_instances", 8, 7, 1, "critical", PAGE),
    Case("instance_unhealthy", "pool/gpt", "healthy_instances", 10, 0, 1, "critical", PAGE),
    Case("instance_starts_failing", "pool/gpt", "start_failures", 1, 2, 0, "warning", WARN),
    Case("shards_unavailable", "cluster", "shards_unavailable", 0, 1, 1, "critical", PAGE),
    Case("cron_runs_missed", "cluster", "cron_missed", 0, 1, 0, "warning", WARN),
    Case("cron_jobs_stalled", "cluster", "cron_stalled", 0, 1, 5, "warning", WARN),
    Case("users_near_limit", "cluster", "users_near_limit", 0, 1, 5, "warning", WARN),
    Case("certificate_expiring", "cluster", "certificate_days_left", 30, 29, 0, "warning", WARN),
]
