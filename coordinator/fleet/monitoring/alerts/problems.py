"""Convert alerts to the problems that `clusterctl status` shows, so that the status agrees with the notifications."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.common.config.sections.alerts import AlertSettings
from coordinator.common.model import NodeState, WallMs
from coordinator.common.model.formatting import format_duration, format_names
from coordinator.common.model.problem import ProblemSubject, name_subjects
from coordinator.core.machine.state import State
from coordinator.core.serving import Problem
from coordinator.features.cron.machine.tables import definitions
from coordinator.fleet.monitoring.alerts.evaluation import CLUSTER, ConditionResult, Evaluation
from coordinator.fleet.monitoring.alerts.machine import ALERTS
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.rules import CAUSES, STANDARD_CHANNELS, SYMPTOMS
from coordinator.fleet.monitoring.monitor import Monitor

_IN_STATUS_ALREADY = frozenset(
    {
        "app_failing",
        "certificate_expiring",
        "cron_jobs_failing",
        "instance_starts_failing",
        "masters_unavailable",
        "shards_unavailable",
        "shards_under_replicated",
        "users_near_limit",
    }
)
SYMPTOM_INTERVALS = 1.5
"""Workers report causes once per interval. A symptom waits for longer, so that it is never shown before its cause."""


def alert_problems(state: State, monitor: Monitor, settings: AlertSettings, now_ms: WallMs) -> Iterator[Problem]:
    """Yield one problem per rule and cause. Rules in CAUSES come first, and show even before their alerts fire."""
    evaluation = Evaluation(state, settings, now_ms)
    rules = {name: rule for name, rule in evaluation.rules.items() if rule.severity != "info"}
    shown: dict[str, dict[str, ConditionResult]] = {name: {} for name in (*CAUSES, *SYMPTOMS, *rules) if name in rules}
    silenced = set()
    for alert in ALERTS.sorted_rows(state):
        if _is_absent_worker(state, alert.subject):
            continue  # The status says that it is gone. The alert keeps firing, since it may say why.
        has_lasted = now_ms - alert.since_unix_ms >= SYMPTOM_INTERVALS * settings.interval_s * 1_000
        if alert.rule in rules and (alert.fired_unix_ms or (alert.rule in SYMPTOMS and has_lasted)):
            age = format_duration(max(0, now_ms - alert.no_data_since_unix_ms) / 1_000)
            values = f"{alert.values}, no data for {age}" if alert.no_data_since_unix_ms else alert.values
            shown[alert.rule][alert.subject] = ConditionResult(True, values, alert.cause)
            if evaluation.status(alert)[0] == "silenced":
                silenced.add((alert.rule, alert.subject))
    for name, alerts in shown.items():
        if alerts or name in CAUSES:
            for subject, seen in observe(monitor, state, rules[name], None if name in CAUSES else alerts).items():
                if seen.holds:
                    alerts[subject] = seen._replace(cause=seen.cause or alerts.get(subject, seen).cause)
                elif seen.holds is not None:
                    alerts.pop(subject, None)
    for name, alerts in shown.items():
        muted = {subject for other in rules[name].inhibited_by for subject in shown.get(other, ())}
        if name in _IN_STATUS_ALREADY or CLUSTER in muted:
            continue
        groups: dict[tuple[str, bool], dict[str, str]] = {}
        for subject, seen in alerts.items():
            if subject not in muted:
                groups.setdefault((seen.cause, (name, subject) in silenced), {})[subject] = seen.values
        for (cause, is_silenced), subjects in groups.items():
            is_critical = rules[name].severity == "critical" and not is_silenced
            text = _describe(rules[name], cause, subjects, is_silenced)
            yield Problem(text, is_critical, _named_by(rules[name], subjects))
    used_channels = {channel for rule in evaluation.rules.values() for channel in rule.channels}
    used_channels.update(job.spec.alert_channel for job in definitions(state).values())
    for channel in sorted(settings.urls.keys() - used_channels):
        advice = f"rename it to one of {', '.join(STANDARD_CHANNELS)}, or list it in a rule's channels"
        yield Problem(f"alert channel {channel} gets no alerts, because no rule names it; {advice}", is_critical=False)


def _is_absent_worker(state: State, subject: str) -> bool:
    scope, _, name = subject.partition("/")
    if scope != "node":
        return False
    node = state.nodes.get(name)
    return node is None or node.is_suspect or node.state in (NodeState.DOWN, NodeState.LEFT)


def _named_by(rule: AlertRule, alert_subjects: Iterable[str]) -> tuple[ProblemSubject, ...]:
    """Return the workers or pools of a rule's alerts, and the rule."""
    ids = [each.partition("/")[2] for each in alert_subjects]
    of_rule = name_subjects("alert", [rule.name])
    if rule.scope == "node":
        return name_subjects("worker", ids) + of_rule
    if rule.scope == "pool":
        return name_subjects("pool", ids) + of_rule
    return of_rule


def _describe(rule: AlertRule, cause: str, values_by_subject: Mapping[str, str], is_silenced: bool) -> str:
    """Format "SUBJECTS: WHAT: CAUSE (EVIDENCE); ADVICE". WHAT is the summary's first sentence, and ADVICE the rest."""
    what, _, advice = (rule.summary or rule.condition).removesuffix(".").partition(". ")
    kind = "worker" if rule.scope == "node" else rule.scope
    if len(values_by_subject) > 1:
        kind += "es" if kind == "class" else "s"
    subjects = f"{kind} {format_names([each.partition('/')[2] for each in values_by_subject])}".strip()
    evidence = [f"{'silenced ' if is_silenced else ''}alert {rule.name}", next(iter(values_by_subject.values()))]
    text = ": ".join(filter(None, (subjects, _continue(what), cause)))
    return f"{text} ({', '.join(filter(None, evidence))}); {_continue(advice) or 'see `clusterctl alerts list`'}"


def _continue(sentence: str) -> str:
    """Lower the first letter, unless it begins an abbreviation."""
    return sentence if sentence[:2].isupper() and sentence[1:2].isalpha() else sentence[:1].lower() + sentence[1:]
