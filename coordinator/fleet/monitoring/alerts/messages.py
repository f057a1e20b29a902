"""The text of notifications."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime

from coordinator.api.v1.alert_types_pb2 import Alert, AlertRule, Notification, QueueNotification
from coordinator.common.model.escaping import escape

TEST_RULE = "(test)"
"""No rule can have this name, so the next evaluation resolves a test alert."""
RESOLVED = "resolved"
LINES_MAX = 10


def firing_message(
    channel: str,
    rule: AlertRule,
    alerts: Sequence[Alert],
    ended: Mapping[str, str],
    new: Collection[str] = (),
    output_of: Callable[[str], Sequence[str]] = lambda subject: (),
) -> QueueNotification:
    """Describe a rule's firing alerts, the `new` subjects first, and those that ended since the previous message.

    `output_of` returns the lines to quote below a subject.
    """
    ordered = sorted(alerts, key=lambda alert: alert.subject not in new)
    firing = []
    for alert in ordered[:LINES_MAX]:
        firing.append(_firing_line(alert, is_new=alert.subject in new))
        firing += [f"  | {line}" for line in output_of(alert.subject)]
    if len(ordered) > LINES_MAX:
        firing.append(f"and {len(ordered) - LINES_MAX} more")
    lines = [rule.summary, f"Condition: {rule.condition}", *firing, *_ended_lines(ended)]
    notification = Notification(
        channel=channel,
        rule=rule.name,
        severity=rule.severity,
        title=f"{rule.severity.upper()}: {rule.name} ({len(alerts)} firing{f', {len(new)} new' if new else ''})",
        body="\n".join(escape(line) for line in lines if line),
    )
    return QueueNotification(notification=notification, subjects=[alert.subject for alert in alerts])


def resolved_message(channel: str, rule: str, ended: Mapping[str, str]) -> QueueNotification:
    """Report that a rule's last alerts ended. `ended` has the reason by subject, where it is known."""
    body = "\n".join(map(escape, _ended_lines(ended)))
    notification = Notification(channel=channel, rule=rule, severity=RESOLVED, title=f"RESOLVED: {rule}", body=body)
    return QueueNotification(notification=notification)


def channel_test_message(channel: str, now_ms: int) -> QueueNotification:
    """Build the message of `clusterctl alerts test`."""
    body = f"This is a test of channel {channel}. No action is needed."
    notification = Notification(channel=channel, rule=TEST_RULE, severity="info", title="Test alert", body=body)
    return QueueNotification(notification=notification, subjects=["cluster"], at_unix_ms=now_ms)


def _firing_line(alert: Alert, *, is_new: bool) -> str:
    return (
        f"{'NEW ' if is_new else ''}{alert.subject}: {alert.cause and f'{alert.cause}; '}{alert.values} "
        f"at {datetime.fromtimestamp(alert.fired_unix_ms / 1_000, UTC):%F %T} UTC"
        + (", no data now" if alert.no_data_since_unix_ms else "")
    )


def _ended_lines(ended: Mapping[str, str]) -> list[str]:
    return _shorten([f"{subject}: resolved" + (why and f" ({why})") for subject, why in sorted(ended.items())])


def _shorten(lines: list[str]) -> list[str]:
    return lines if len(lines) <= LINES_MAX else [*lines[:LINES_MAX], f"and {len(lines) - LINES_MAX} more"]
