"""Replicated rules, alerts, silences and notification outboxes.

Handlers never parse a condition or read the built-in rules, because both differ between releases. The service validates
rules before it proposes them. Rows are protobuf messages; copy one before changing it.
"""

from __future__ import annotations

from collections import defaultdict
from copy import deepcopy

from coordinator.api.v1 import alert_types_pb2
from coordinator.api.v1.alert_types_pb2 import Alert, AlertGroup, AlertRule, Silence
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.formatting import format_duration, format_names
from coordinator.common.model.options import DAY_S
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table

RULES_MAX = 200
SILENCES_MAX = 100
SILENCE_S_MAX = 365 * DAY_S
OUTBOX_MAX = 4
"""Undelivered notifications per group. Each states the group's whole state, so the oldest can be dropped."""


class AlertRowChanged(RowChanged[Alert | AlertGroup | AlertRule | Silence]):
    """A row in one of the alert tables changed."""


# Loading copies each row, because a nested message would keep the whole snapshot in memory.
RULES: Table[str, AlertRule] = Table("alert_rules", lambda row: row.name, lambda row: row, deepcopy, AlertRowChanged)
SILENCES: Table[str, Silence] = Table("silences", lambda row: row.id, lambda row: row, deepcopy, AlertRowChanged)
ALERTS: Table[tuple[str, str], Alert] = Table(
    "alerts", lambda row: (row.rule, row.subject), lambda row: row, deepcopy, AlertRowChanged
)
GROUPS: Table[tuple[str, str], AlertGroup] = Table(
    "alert_groups", lambda row: (row.channel, row.rule), lambda row: row, deepcopy, AlertRowChanged
)


def change_alert_rules(draft: Draft, command: alert_types_pb2.ChangeAlertRules) -> None:
    """Change rules. Their alerts stay until the next evaluation."""
    for name in command.deleted:
        if name not in RULES.of(draft):
            advice = "to turn off a built-in rule, copy it from `alerts rules -o yaml` and set `disabled: true`"
            raise Refused(RefusalReason.NOT_FOUND, f"there is no applied alert rule {name[:64]!r}; {advice}")
        RULES.delete(draft, name)
        draft.record("alert", name, f"alert rule {name} deleted")
    for rule in command.rules:
        if RULES.of(draft).get(rule.name) != rule:
            RULES.put(draft, deepcopy(rule))
            draft.record("alert", rule.name, f"alert rule {rule.name} applied: {rule.condition}")
    if len(RULES.of(draft)) > RULES_MAX:
        raise Refused(RefusalReason.PRECONDITION, f"the limit is {RULES_MAX} alert rules; delete unused ones")


def update_alerts(draft: Draft, command: alert_types_pb2.UpdateAlerts) -> None:
    """Store one rule's alert changes, with one event per kind of change."""
    was_firing = {
        subject
        for subject in (*command.ended, *(alert.subject for alert in command.alerts))
        if ALERTS.of(draft).get((command.rule, subject), Alert()).fired_unix_ms
    }
    events: defaultdict[str, list[str]] = defaultdict(list)
    for alert in command.alerts:
        ALERTS.put(draft, deepcopy(alert))
        if alert.fired_unix_ms and alert.subject not in was_firing:
            events[f"firing ({alert.condition})"].append(alert.subject)
    for subject, reason in sorted(command.ended.items()):
        ALERTS.delete(draft, (command.rule, subject))
        if subject in was_firing:
            events[f"resolved ({reason})"].append(subject)
    for change, subjects in events.items():
        draft.record("alert", command.rule, f"alert {command.rule} {change}: {format_names(subjects)}")


def queue_notification(draft: Draft, command: alert_types_pb2.QueueNotification) -> None:
    """Append a notification to its group's outbox."""
    channel, rule = command.notification.channel, command.notification.rule
    before = GROUPS.of(draft).get((channel, rule), AlertGroup())
    outbox = [*before.outbox, command.notification][-OUTBOX_MAX:]
    group = AlertGroup(
        channel=channel, rule=rule, subjects=command.subjects, queued_unix_ms=command.at_unix_ms, outbox=outbox
    )
    group.outbox[-1].index = draft.index
    if command.is_early:
        group.early_count = before.early_count + 1
        group.earlier_subjects.extend(sorted({*before.earlier_subjects, *before.subjects}))
    if not command.subjects:
        # Any other message resets the error, so that `alerts test` reports a fresh attempt.
        group.error = before.error
    GROUPS.put(draft, group)


def record_delivery(draft: Draft, command: alert_types_pb2.RecordDelivery) -> None:
    """Remove a group's oldest notification, or record why it failed. A late or repeated report is ignored."""
    key = (command.channel, command.rule)
    group = deepcopy(GROUPS.of(draft).get(key, AlertGroup()))
    if not group.outbox or group.outbox[0].index != command.index:
        return
    group.error = "" if command.drop else command.error
    if command.error:
        outcome = "dropped" if command.drop else "failed"
        draft.record("alert", command.rule, f"notification to channel {command.channel} {outcome}: {command.error}")
    if not group.error:
        del group.outbox[0]
    if group.outbox or group.subjects:
        GROUPS.put(draft, group)
    else:
        GROUPS.delete(draft, key)


def create_silence(draft: Draft, command: alert_types_pb2.CreateSilence) -> None:
    """Add a silence, after deleting the expired ones."""
    silence = deepcopy(command.silence)
    if not 1 <= command.duration_s <= SILENCE_S_MAX:
        advice = f"use 1 second to {SILENCE_S_MAX // DAY_S} days"
        raise Refused(RefusalReason.INVALID, f"invalid silence duration {command.duration_s:g} s; {advice}")
    for expired in sorted(row.id for row in SILENCES.of(draft).values() if row.expires_unix_ms <= command.at_unix_ms):
        SILENCES.delete(draft, expired)
    if len(SILENCES.of(draft)) >= SILENCES_MAX:
        raise Refused(RefusalReason.PRECONDITION, f"the limit of {SILENCES_MAX} silences is reached; use patterns")
    silence.expires_unix_ms = command.at_unix_ms + round(command.duration_s * 1_000)
    SILENCES.put(draft, silence)
    muted = f"{silence.rule} on {silence.subject} for {format_duration(command.duration_s)}"
    draft.record("alert", silence.rule, f"silence {silence.id} mutes {muted}")


def delete_silence(draft: Draft, command: alert_types_pb2.DeleteSilence) -> None:
    """End a silence."""
    silence = SILENCES.of(draft).get(command.id)
    if silence is None:
        raise Refused(RefusalReason.NOT_FOUND, f"there is no silence {command.id[:64]!r}; see `clusterctl alerts list`")
    SILENCES.delete(draft, silence.id)
    draft.record("alert", silence.rule, f"silence {silence.id} deleted")


def validate(state: State) -> None:
    """Assert that outboxes are bounded and that finished groups are deleted."""
    for key, group in GROUPS.of(state).items():
        assert len(group.outbox) <= OUTBOX_MAX, f"the outbox of {key} is over its limit"
        assert group.outbox or (group.subjects and not group.error), f"alert group {key} has leftover state"


PART = MachinePart(
    handlers={
        1: {
            "change_alert_rules": change_alert_rules,
            "update_alerts": update_alerts,
            "queue_notification": queue_notification,
            "record_delivery": record_delivery,
            "create_silence": create_silence,
            "delete_silence": delete_silence,
        }
    },
    tables=[RULES, ALERTS, GROUPS, SILENCES],
    validate=validate,
)
