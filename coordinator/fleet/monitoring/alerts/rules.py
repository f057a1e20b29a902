"""The built-in alert rules, and validation of applied ones. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from copy import deepcopy
from graphlib import CycleError, TopologicalSorter

from coordinator.api.v1.alert_types_pb2 import AlertRule, ChangeAlertRules
from coordinator.common.metrics.expression import check_expression, parse
from coordinator.common.metrics.provider import (
    PROVIDER_FAILING,
    PROVIDER_HANGING,
    PROVIDER_SLOW,
    PROVIDER_UNAVAILABLE,
)
from coordinator.common.metrics.registry import SCOPES, parse_scope
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import DAY_S, check_id
from coordinator.core.machine.state import State
from coordinator.fleet.monitoring.alerts.machine import RULES, RULES_MAX

SEVERITIES = ("info", "warning", "critical")
STANDARD_CHANNELS = ("slack", "email", "pagerduty")
"""Rules may name these even if they are not configured."""
DURATION_S_MAX = 7 * DAY_S
TEXT_LENGTH_MAX = 300


def _rule(
    name: str,
    condition: str,
    scope: str,
    minutes: float,
    summary: str,
    *,
    pages: bool = False,
    channels: Sequence[str] = ("slack", "email"),
    inhibited_by: Sequence[str] = (),
) -> AlertRule:
    return AlertRule(
        name=name,
        condition=condition,
        scope=scope,
        duration_s=round(minutes * 60),
        summary=summary,
        severity="critical" if pages else "warning",
        channels=STANDARD_CHANNELS if pages else channels,
        inhibited_by=inhibited_by,
    )


_CAUSES = (
    # An idle pool may have scaled to zero on purpose, and then needs a moment to ask for an instance.
    _rule(
        "pool_without_instances",
        "healthy_instances + pending_instances == 0 and oldest_wait_time > 5s",
        "pool",
        1,
        "Tasks wait, but the pool has no healthy instance. Start a worker with --app, "
        "or see `clusterctl status check`.",
        pages=True,
        inhibited_by=["app_failing"],
    ),
    _rule(
        "provider_unavailable",
        PROVIDER_UNAVAILABLE,
        "pool",
        1,
        "Tasks wait for a provider, for up to an hour. Check its status and limits; more instances would not help.",
        pages=True,
        inhibited_by=["provider_failing"],
    ),
    _rule(
        "provider_failing",
        PROVIDER_FAILING,
        "pool",
        0.5,
        "The model provider fails. The cause says what to check; see also its status page.",
        pages=True,
    ),
    _rule(
        "provider_hanging",
        PROVIDER_HANGING,
        "pool",
        1,
        "The model provider hangs. Check its status page and the network.",
        pages=True,
    ),
    _rule(
        "handler_hanging",
        "tasks_stuck > 0",
        "pool",
        1,
        "A handler hangs. Check what it calls, and roll back a recent deployment; more instances would not help.",
        pages=True,
        inhibited_by=["provider_hanging", "daemons_starved"],
    ),
)
_POOL_CAUSES = tuple(rule.name for rule in _CAUSES)
# It does not inhibit the rules about late tasks, because it would mute them in pools that need no budget.
_BUDGET_SPENT = _rule(
    "budget_spent",
    "budgets_spent > 0",
    "cluster",
    0.5,
    "A shared budget blocks tasks. Raise it, or wait for the next UTC day or month. If `clusterctl quota usage --by "
    "user` shows wrong charges, correct them with `clusterctl quota reset`.",
    pages=True,
)
_STARVED = _rule(
    "daemons_starved",
    "daemons_starved > 0",
    "cluster",
    0.5,
    "Daemons are short of CPU. Give them more, or reduce the load; until then, requests and failovers take longer.",
    pages=True,
)
_APP_FAILING = _rule(
    "app_failing",
    "apps_failing > 0",
    "cluster",
    0.5,
    "The app cannot start. Fix the error that `clusterctl status` shows, and run `clusterctl deploy`.",
    pages=True,
)
_TASKS_PAUSED = _rule(
    "tasks_paused",
    "tasks_paused > 0",
    "pool",
    1,
    "Tasks are paused, because the code cannot replay them. Roll the deployment back, "
    "or follow the advice of `clusterctl tasks show`. "
    "If a model call differs and its reply still fits, run `clusterctl tasks keep-replies`.",
    pages=True,
)
CAUSES = (_STARVED.name, _BUDGET_SPENT.name, _APP_FAILING.name, *_POOL_CAUSES, _TASKS_PAUSED.name)
"""Rules that say why work is stuck. The status shows them first, as soon as their condition holds."""
_SYMPTOMS = (
    # Shorter than the minute over which errors are counted, so that one burst of failed tasks is enough.
    _rule(
        "tasks_failing",
        "handler_error_rate > 50%",
        "pool",
        0.75,
        "A handler keeps failing. See `clusterctl queues dead`, and roll back a recent deployment, "
        "or add instances if its tasks expire.",
        pages=True,
        inhibited_by=["provider_failing", "provider_hanging", "handler_hanging", "daemons_starved"],
    ),
    _rule(
        "tasks_stalled",
        "stalled_time > 1m and pending_instances == 0",
        "pool",
        1,
        "Overdue tasks do not start. See `clusterctl pools list`, and add instances unless the running tasks hang.",
        pages=True,
        inhibited_by=_POOL_CAUSES,
    ),
    # A pool that refuses turns keeps its queue short, so no rule about waiting notices it.
    _rule(
        "tasks_refused",
        "refusal_rate > request_rate * 0.01 and (pending_instances == 0 or refusal_rate > request_rate * 0.25)",
        "pool",
        2,
        "Turns are refused because of overload. Add capacity; "
        "`clusterctl capacity plan --users N` says how many workers you need.",
        pages=True,
        inhibited_by=_POOL_CAUSES,
    ),
    _rule(
        "tasks_late",
        "overdue_time > 30s and pending_instances == 0",
        "pool",
        5,
        "Tasks start later than their SLA. See `clusterctl scale status`, and add instances.",
        inhibited_by=[*_POOL_CAUSES, "tasks_stalled"],
    ),
    _rule(
        "tasks_over_quota",
        "tasks_over_quota >= 10 and tasks_completed == 0",
        "pool",
        5,
        "Tasks wait for a quota, and none completes. See `clusterctl quota show`.",
        inhibited_by=[_BUDGET_SPENT.name, *_POOL_CAUSES],
    ),
    # One user's key or one tool may be at fault, while the handler's other tasks succeed.
    _rule(
        "tasks_in_outage",
        "tasks_throttled + throttled_slots > 0",
        "pool",
        5,
        "Some tasks wait for a provider, for up to an hour. See `clusterctl tasks list --state waiting`.",
        inhibited_by=["provider_unavailable", "provider_failing"],
    ),
    _rule(
        "tasks_failing_repeatedly",
        "consecutive_failures >= 3",
        "pool",
        1,
        "A handler's latest tasks have all failed. See `clusterctl queues dead`, and roll back a recent deployment.",
        inhibited_by=[
            "provider_unavailable",
            "provider_failing",
            "provider_hanging",
            "handler_hanging",
            "tasks_failing",
        ],
    ),
    _rule(
        "tasks_unstartable",
        "tasks_unstartable > 0",
        "pool",
        1,
        "Scheduled work cannot start, because its task has changed or is gone. See `clusterctl queues dead`; "
        "undo the change and redrive it, or drop it.",
    ),
    _rule(
        "tasks_expired",
        "expired_dead_letters > 0",
        "pool",
        1,
        "Accepted tasks have expired in their queue. See `clusterctl queues dead`; "
        "redrive them once the pool keeps up, or drop them.",
    ),
    _rule(
        "residents_failing",
        "residents_failing > 0",
        "pool",
        1,
        "A resident program keeps failing. See `clusterctl residents list` and `clusterctl residents logs`.",
    ),
    _rule(
        "summaries_failing",
        "summary_failures >= 3",
        "pool",
        1,
        "Long threads are not summarized, so their models forget old turns. See `clusterctl queues dead`.",
        inhibited_by=["provider_failing", "tasks_failing"],
    ),
)
SYMPTOMS = tuple(rule.name for rule in _SYMPTOMS)
"""Rules that notice stuck work, whatever the reason. The status shows them while they are still pending."""
_BUILT_IN = (
    _STARVED,
    _BUDGET_SPENT,
    _APP_FAILING,
    *_CAUSES,
    _TASKS_PAUSED,
    *_SYMPTOMS,
    _rule(
        "budget_nearly_spent",
        "budget_percent >= 80% and budget_percent < 100%",
        "cluster",
        0,
        "A shared budget is nearly spent. See `clusterctl quota usage --by user`.",
        inhibited_by=["budget_spent"],
    ),
    _rule(
        "residents_nearly_full",
        "residents_nearly_full > 0",
        "pool",
        0,
        "A resident's files are near their limit, at which its turns fail. See `clusterctl residents list`; "
        "delete files with `clusterctl residents run`, or raise workspace.bytes_max or workspace.files_max.",
    ),
    # The metric covers a minute, so a startup hook's single call does not fire it.
    _rule(
        "model_calls_uncharged",
        "gpt_unattributed_per_min > 0",
        "pool",
        2,
        "Some model calls count towards no budget. Make them in a task, with a client that is metered or inside "
        "ctx.quota.reserve, or set llm.refuse_unattributed.",
    ),
    # Ten users' default budgets. A budget for each user does not bound the total if strangers can sign up.
    _rule(
        "daily_cost_high",
        "usd_today > 100",
        "cluster",
        0,
        "The cluster has spent a lot today. See `clusterctl quota top --by usd`, and set a limit with "
        "`clusterctl quota set cluster`, or raise this rule's threshold if the use is expected.",
        inhibited_by=["budget_spent"],
    ),
    _rule(
        "dispatcher_unavailable",
        "dispatchers_silent > 0",
        "pool",
        1,
        "A shard worker does not dispatch the tasks of its shards. See `clusterctl pools list`.",
        pages=True,
        inhibited_by=["shards_unavailable"],
    ),
    _rule(
        "high_cpu_usage",
        "cpu_percent > 85 or host_cpu_percent > 85",
        "node",
        5,
        "CPU usage is high.",
        inhibited_by=["critical_cpu_usage"],
    ),
    _rule(
        "critical_cpu_usage",
        "cpu_percent > 95 or host_cpu_percent > 95",
        "node",
        2,
        "The CPU is saturated. See `clusterctl bottlenecks`.",
        pages=True,
    ),
    _rule(
        "high_loop_usage",
        "avg(loop_utilization, 1m) > 90",
        "node",
        5,
        "The event loops are almost always busy. Add workers; see `clusterctl bottlenecks`.",
        inhibited_by=["high_cpu_usage", "critical_cpu_usage"],
    ),
    _rule(
        "high_memory_usage",
        "memory_percent > 90 or host_memory_percent > 90",
        "node",
        5,
        "Memory usage is high.",
        inhibited_by=["critical_memory_usage"],
    ),
    _rule(
        "critical_memory_usage",
        "memory_percent > 95 or host_memory_percent > 95",
        "node",
        2,
        "Memory is almost exhausted. See `clusterctl bottlenecks`.",
        pages=True,
    ),
    _rule(
        "high_disk_usage", "disk_percent > 90", "node", 5, "Disk space is low.", inhibited_by=["critical_disk_usage"]
    ),
    _rule("critical_disk_usage", "disk_percent > 95", "node", 2, "The disk is almost full. Add space.", pages=True),
    _rule(
        "provider_slow",
        PROVIDER_SLOW,
        "pool",
        1,
        "Model calls are slow, or the provider has begun to hang. Check its status page.",
        inhibited_by=["provider_hanging"],
    ),
    _rule(
        "gpt_52_latency_high",
        "gpt_latency > 5000",
        "pool",
        10,
        "The model is slow to begin its replies. Check the provider's status page, and stream long replies.",
        channels=["slack"],
    ),
    _rule("queue_backlog", "queue_depth > 100", "pool", 5, "Tasks are waiting. See `clusterctl scale status`."),
    _rule(
        "error_rate_spike",
        "error_rate > 5%",
        "pool",
        5,
        "Tasks fail. See `clusterctl tasks list`.",
        pages=True,
        inhibited_by=["provider_failing", "tasks_failing"],
    ),
    # Compared with total_instances, a pool that has lost every instance would look healthy.
    _rule(
        "instance_unhealthy",
        "healthy_instances < (desired_instances - pending_instances) * 0.8",
        "pool",
        1,
        "Too few instances are healthy. See `clusterctl status check`.",
        pages=True,
        inhibited_by=["pool_without_instances", _APP_FAILING.name],
    ),
    _rule(
        "instance_starts_failing",
        "start_failures >= 2",
        "pool",
        0,
        "New instances fail to start. See `clusterctl scale status`.",
    ),
    _rule(
        "shard_worker_start_failed",
        "shard_start_failed > 0",
        "cluster",
        0,
        "A worker with shards failed to start, and no other is started. See `clusterctl scale status`.",
    ),
    _rule(
        "shards_unavailable",
        "shards_unavailable > 0",
        "cluster",
        1,
        "Some user state is unavailable. See `clusterctl status`.",
        pages=True,
    ),
    _rule(
        "shards_under_replicated",
        "shards_under_replicated > 0",
        "cluster",
        5,
        "Shards lack a replica, so another failure can lose data. See `clusterctl status`.",
        pages=True,
    ),
    _rule(
        "masters_unavailable",
        "masters_unavailable > 0",
        "cluster",
        1,
        "The masters have lost redundancy. See `clusterctl status`.",
        pages=True,
    ),
    _rule(
        "master_high_cpu_usage",
        "master_cpu_percent > 85",
        "cluster",
        5,
        "A master's host has little CPU left. See `clusterctl status`.",
        inhibited_by=["master_cpu_usage"],
    ),
    _rule(
        "master_cpu_usage",
        "master_cpu_percent > 95",
        "cluster",
        2,
        "A master's CPU is saturated. Add cores or move other work off its host.",
        pages=True,
    ),
    _rule(
        "master_high_memory_usage",
        "master_memory_percent > 90",
        "cluster",
        5,
        "A master's host has little memory left. See `clusterctl status`.",
        inhibited_by=["master_memory_usage"],
    ),
    _rule(
        "master_memory_usage",
        "master_memory_percent > 95",
        "cluster",
        2,
        "A master's memory is almost exhausted. Add memory or move other work off its host.",
        pages=True,
    ),
    _rule(
        "master_disk_usage",
        "master_disk_percent > 95",
        "cluster",
        2,
        "A master's disk is almost full. Add space, because a master stops when it cannot write.",
        pages=True,
    ),
    _rule("cron_runs_missed", "cron_missed > 0", "cluster", 0, "Cron runs were missed. See `clusterctl cron history`."),
    # With catch-up, runs are only recorded as missed once a worker is available again.
    _rule("cron_jobs_stalled", "cron_stalled > 0", "cluster", 5, "Cron jobs cannot run. See `clusterctl cron list`."),
    _rule("cron_jobs_failing", "cron_failing > 0", "cluster", 0, "A cron job has failed. See `clusterctl cron logs`."),
    _rule("backup_too_old", "backup_overdue > 0", "cluster", 15, "No recent backup exists. See `clusterctl status`."),
    _rule("users_near_limit", "users_near_limit > 0", "cluster", 5, "A user is almost full. See `clusterctl status`."),
    _rule(
        "certificate_expiring",
        "certificate_days_left < 30",
        "cluster",
        0,
        "A certificate expires soon. See `clusterctl status`.",
    ),
    _rule(
        "token_expiring",
        "bearer_tokens_expiring > 0",
        "cluster",
        0,
        "A token that may be in use needs replacing. Give its callers a new one from `clusterctl tokens create`, "
        "and then run `clusterctl tokens revoke` on the old one.",
    ),
)
BUILT_IN = {rule.name: rule for rule in _BUILT_IN}


def effective_rules(state: State) -> dict[str, AlertRule]:
    """Return the built-in rules overlaid with the applied ones, sorted by name."""
    return dict(sorted({**BUILT_IN, **RULES.of(state)}.items()))


def find_problems(rule: AlertRule) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each error that can be found without a cluster."""
    if advice := check_id(rule.name):
        yield "name", f"is not a valid name; {advice}"
    if rule.scope not in ("", *SCOPES):
        yield "scope", f"is not known; use one of {', '.join(SCOPES)}"
    elif problem := check_expression(rule.condition, parse_scope(rule.scope or "cluster")):
        yield "condition", f"is refused: {problem}"
    if rule.severity not in ("", *SEVERITIES):
        yield "severity", f"is not known; use one of {', '.join(SEVERITIES)}"
    if rule.duration_s > DURATION_S_MAX:
        yield "duration", f"is too long; use at most {DURATION_S_MAX // DAY_S} days"
    if len(rule.summary) > TEXT_LENGTH_MAX:
        yield "summary", f"is too long; use at most {TEXT_LENGTH_MAX} characters"
    if any(map(check_id, rule.channels)):
        yield "channels", "must list channel names; put URLs in [alerts.channels.NAME] on the masters"


def validate_change(change: ChangeAlertRules, state: State, channels: Collection[str]) -> ChangeAlertRules:
    """Return the change with defaults filled in. Raises InvalidRequest for the first error."""
    if len(change.rules) > RULES_MAX:
        raise InvalidRequest(f"cannot apply {len(change.rules)} alert rules; the limit is {RULES_MAX}")
    change = deepcopy(change)
    kept = {name: rule for name, rule in RULES.of(state).items() if name not in change.deleted}
    rules = BUILT_IN | kept | {rule.name: rule for rule in change.rules}
    known_channels = sorted({*channels, *STANDARD_CHANNELS})
    for index, rule in enumerate(change.rules):
        problems = [" ".join(problem) for problem in find_problems(rule)]
        if any(other.name == rule.name for other in change.rules[:index]):
            problems.append("an earlier rule has this name; keep one")
        if unknown := set(rule.channels).difference(known_channels):
            problems.append(f"unknown channel {min(unknown)!r}; use one of {', '.join(known_channels)}")
        if unknown := set(rule.inhibited_by) - rules.keys():
            problems.append(f"inhibited_by names the unknown rule {min(unknown)[:64]!r}; see `clusterctl alerts rules`")
        if problems:
            raise InvalidRequest(f"alerts[{index}] ({rule.name[:64]}): {problems[0]}")
        rule.severity = rule.severity or "warning"
        rule.scope = rule.scope or next(s for s in ("node", "pool", "cluster") if s in parse(rule.condition).scopes)
    try:
        TopologicalSorter({name: rule.inhibited_by for name, rule in rules.items()}).prepare()
    except CycleError as error:
        cycle = " -> ".join(error.args[1])
        raise InvalidRequest(f"alert rules would mute each other: {cycle}; remove one inhibited_by entry") from None
    return change
