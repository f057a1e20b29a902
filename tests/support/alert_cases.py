"""The expected behaviour of each built-in alert, shared by the evaluator and Prometheus tests."""

from typing import NamedTuple

WARN = ("email", "slack")
PAGE = ("email", "pagerduty", "slack")
FLEET = (("desired_instances", 14), ("pending_instances", 4))
SILENT = (("gpt_replies_per_min", 0), ("usual_quiet_time", 0))
STEADY = (("pending_instances", 0),)


class Case(NamedTuple):
    """A rule, with values on both sides of its threshold."""

    rule: str
    subject: str
    metric: str
    good: float
    bad: float
    minutes: float
    severity: str
    channels: tuple[str, ...]
    others: tuple[tuple[str, float], ...] = ()
    """The other metrics of its condition."""


CASES = [
    Case("high_cpu_usage", "node/w1", "cpu_percent", 85, 86, 5, "warning", WARN, (("host_cpu_percent", 0),)),
    Case("high_cpu_usage", "node/w1", "host_cpu_percent", 85, 86, 5, "warning", WARN, (("cpu_percent", 0),)),
    Case("critical_cpu_usage", "node/w1", "cpu_percent", 95, 96, 2, "critical", PAGE, (("host_cpu_percent", 0),)),
    Case("critical_cpu_usage", "node/w1", "host_cpu_percent", 95, 96, 2, "critical", PAGE, (("cpu_percent", 0),)),
    Case("high_memory_usage", "node/w1", "memory_percent", 90, 91, 5, "warning", WARN, (("host_memory_percent", 0),)),
    Case("high_memory_usage", "node/w1", "host_memory_percent", 90, 91, 5, "warning", WARN, (("memory_percent", 0),)),
    Case(
        "critical_memory_usage", "node/w1", "memory_percent", 95, 96, 2, "critical", PAGE, (("host_memory_percent", 0),)
    ),
    Case(
        "critical_memory_usage", "node/w1", "host_memory_percent", 95, 96, 2, "critical", PAGE, (("memory_percent", 0),)
    ),
    Case("high_disk_usage", "node/w1", "disk_percent", 90, 91, 5, "warning", WARN),
    Case("critical_disk_usage", "node/w1", "disk_percent", 95, 96, 2, "critical", PAGE),
    Case("gpt_52_latency_high", "pool/gpt", "gpt_latency", 5000, 5001, 10, "warning", ("slack",)),
    Case("queue_backlog", "pool/gpt", "queue_depth", 100, 101, 5, "warning", WARN),
    Case("error_rate_spike", "pool/gpt", "error_rate", 5, 5.1, 5, "critical", PAGE),
    Case("instance_unhealthy", "pool/gpt", "healthy_instances", 8, 7, 1, "critical", PAGE, FLEET),
    Case("instance_unhealthy", "pool/gpt", "healthy_instances", 10, 0, 1, "critical", PAGE, FLEET),
    Case("instance_starts_failing", "pool/gpt", "start_failures", 1, 2, 0, "warning", WARN),
    Case("shard_worker_start_failed", "cluster", "shard_start_failed", 0, 1, 0, "warning", WARN),
    Case("shards_unavailable", "cluster", "shards_unavailable", 0, 1, 1, "critical", PAGE),
    Case("cron_runs_missed", "cluster", "cron_missed", 0, 1, 0, "warning", WARN),
    Case("backup_too_old", "cluster", "backup_overdue", 0, 1, 15, "warning", WARN),
    Case("cron_jobs_failing", "cluster", "cron_failing", 0, 1, 0, "warning", WARN),
    Case("cron_jobs_stalled", "cluster", "cron_stalled", 0, 1, 5, "warning", WARN),
    Case("users_near_limit", "cluster", "users_near_limit", 0, 1, 5, "warning", WARN),
    Case("budget_nearly_spent", "cluster", "budget_percent", 79, 80, 0, "warning", WARN),
    Case("daily_cost_high", "cluster", "usd_today", 100, 101, 0, "warning", WARN),
    Case("daemons_starved", "cluster", "daemons_starved", 0, 1, 0.5, "critical", PAGE),
    Case("app_failing", "cluster", "apps_failing", 0, 1, 0.5, "critical", PAGE),
    Case("budget_spent", "cluster", "budgets_spent", 0, 1, 0.5, "critical", PAGE),
    Case("certificate_expiring", "cluster", "certificate_days_left", 30, 29, 0, "warning", WARN),
    Case("token_expiring", "cluster", "bearer_tokens_expiring", 0, 1, 0, "warning", WARN),
    Case("dispatcher_unavailable", "pool/gpt", "dispatchers_silent", 0, 1, 1, "critical", PAGE),
    Case(
        "pool_without_instances",
        "pool/gpt",
        "healthy_instances",
        1,
        0,
        1,
        "critical",
        PAGE,
        (*STEADY, ("oldest_wait_time", 5001)),
    ),
    Case("tasks_paused", "pool/gpt", "tasks_paused", 0, 1, 1, "critical", PAGE),
    Case("tasks_failing_repeatedly", "pool/gpt", "consecutive_failures", 2, 3, 1, "warning", WARN),
    Case("tasks_unstartable", "pool/gpt", "tasks_unstartable", 0, 1, 1, "warning", WARN),
    Case("tasks_expired", "pool/gpt", "expired_dead_letters", 0, 1, 1, "warning", WARN),
    Case("residents_failing", "pool/gpt", "residents_failing", 0, 1, 1, "warning", WARN),
    Case("residents_nearly_full", "pool/gpt", "residents_nearly_full", 0, 1, 0, "warning", WARN),
    Case("model_calls_uncharged", "pool/gpt", "gpt_unattributed_per_min", 0, 1, 2, "warning", WARN),
    Case("summaries_failing", "pool/gpt", "summary_failures", 2, 3, 1, "warning", WARN),
    Case("tasks_in_outage", "pool/gpt", "tasks_throttled", 0, 1, 5, "warning", WARN, (("throttled_slots", 0),)),
    Case("provider_unavailable", "pool/gpt", "throttled_time", 20_000, 20_001, 1, "critical", PAGE),
    Case(
        "provider_failing",
        "pool/gpt",
        "gpt_failure_percent",
        50,
        51,
        0.5,
        "critical",
        PAGE,
        (("gpt_errors_per_min", 4),),
    ),
    Case(
        "provider_hanging", "pool/gpt", "gpt_calls_unanswered", 2, 3, 1, "critical", PAGE, (*SILENT, ("queue_depth", 5))
    ),
    Case("provider_slow", "pool/gpt", "gpt_calls_unanswered", 2, 3, 1, "warning", WARN, SILENT),
    Case("handler_hanging", "pool/gpt", "tasks_stuck", 0, 1, 1, "critical", PAGE),
    Case("tasks_failing", "pool/gpt", "handler_error_rate", 50, 51, 0.75, "critical", PAGE),
    Case("tasks_stalled", "pool/gpt", "stalled_time", 60_000, 60_001, 1, "critical", PAGE, STEADY),
    Case("tasks_refused", "pool/gpt", "refusal_rate", 1, 2, 2, "critical", PAGE, (*STEADY, ("request_rate", 100))),
    Case("high_loop_usage", "node/w1", "loop_utilization", 90, 91, 5, "warning", WARN),
    Case("tasks_late", "pool/gpt", "overdue_time", 30_000, 30_001, 5, "warning", WARN, STEADY),
    Case("tasks_over_quota", "pool/gpt", "tasks_over_quota", 9, 10, 5, "warning", WARN, (("tasks_completed", 0),)),
    Case("shards_under_replicated", "cluster", "shards_under_replicated", 0, 1, 5, "critical", PAGE),
    Case("masters_unavailable", "cluster", "masters_unavailable", 0, 1, 1, "critical", PAGE),
    Case("master_high_cpu_usage", "cluster", "master_cpu_percent", 85, 86, 5, "warning", WARN),
    Case("master_cpu_usage", "cluster", "master_cpu_percent", 95, 96, 2, "critical", PAGE),
    Case("master_high_memory_usage", "cluster", "master_memory_percent", 90, 91, 5, "warning", WARN),
    Case("master_memory_usage", "cluster", "master_memory_percent", 95, 96, 2, "critical", PAGE),
    Case("master_disk_usage", "cluster", "master_disk_percent", 95, 96, 2, "critical", PAGE),
]
