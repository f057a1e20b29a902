"""The built-in alert rules, and validation of applied ones. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from copy import deepcopy
from graphlib import CycleError, TopologicalSorter

from coordinator.api.v1.alert_types_pb2 import AlertRule, ChangeAlertRules
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import DAY_S, check_id
from coordinator.core.machine.state import State
from coordinator.features.monitoring.alerts.machine import RULES, RULES_MAX
from coordinator.features.monitoring.expression import check_expression, parse
from coordinator.features.monitoring.registry import SCOPES, parse_scope

SEVERITIES = ("info", "warning", "critical")
STANDARD_CHANNELS = ("slack", "email", "pagerduty")
"""Rules may name these even if they are not configured."""
DURATION_S_MAX = 7 * DAY_S
TEXT_LENGTH_MAX = 300


def _rule(
    name: str,
    condition: str,
    scope: str,
    minutes: int,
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
        duration_s=minutes * 60,
        summary=summary,
        severity="critical" if pages else "warning",
        channels=STANDARD_CHANNELS if pages else channels,
        inhibited_by=inhibited_by,
    )


_BUILT_IN = (
    _rule("high_cpu_usage", "cpu_percent > 85", "node", 5, "CPU usage is high.", inhibited_by=["critical_cpu_usage"]),
    _rule("critical_cpu_usage", "cpu_percent > 95", "node", 2, "The CPU is saturated.", pages=True),
    _rule(
        "high_memory_usage",
        "memory_percent > 90",
        "node",
        5,
        "Memory usage is high.",
        inhibited_by=["critical_memory_usage"],
    ),
    _rule("critical_memory_usage", "memory_percent > 95", "node", 2, "Memory is almost exhausted.", pages=True),
    _rule(
        "high_disk_usage", "disk_percent > 90", "node", 5, "Disk space is low.", inhibited_by=["critical_disk_usage"]
    ),
    _rule("critical_disk_usage", "disk_percent > 95", "node", 2, "The disk is almost full.", pages=True),
    _rule("gpt_52_latency_high", "gpt_response_time > 5000", "pool", 10, "Model calls are slow.", channels=["slack"]),
    _rule("queue_backlog", "queue_depth > 100", "pool", 5, "Tasks are waiting. See `clusterctl scale status`."),
    _rule("error_rate_spike", "error_rate > 5%", "pool", 5, "Tasks fail. See `clusterctl tasks list`.", pages=True),
    # Compared with total_instances, a pool that has lost every instance would look healthy.
    _rule(
        "instance_unhealthy",
        "healthy_instances < (desired_instances - pending_instances) * 0.8",
        "pool",
        1,
        "Too few instances are healthy. See `clusterctl health`.",
        pages=True,
    ),
    _rule(
        "instance_starts_failing",
        "start_failures >= 2",
        "pool",
        0,
        "New instances fail to start. See `clusterctl scale status`.",
    ),
    _rule(
        "shards_unavailable",
        "shards_unavailable > 0",
        "cluster",
        1,
        "Some user state is unavailable. See `clusterctl status`.",
        pages=True,
    ),
    _rule("cron_runs_missed", "cron_missed > 0", "cluster", 0, "Cron runs were missed. See `clusterctl cron history`."),
    # With catch-up, runs are only recorded as missed once a worker is available again.
    _rule("cron_jobs_stalled", "cron_stalled > 0", "cluster", 5, "Cron jobs cannot run. See `clusterctl cron list`."),
    _rule("users_near_limit", "users_near_limit > 0", "cluster", 5, "A user is almost full. See `clusterctl status`."),
    _rule(
        "certificate_expiring",
        "certificate_days_left < 30",
        "cluster",
        0,
        "A certificate expires soon. See `clusterctl status`.",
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
