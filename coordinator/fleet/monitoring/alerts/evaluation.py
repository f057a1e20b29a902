"""Decide alert states and notifications. No I/O, with no memory besides the replicated state.

An alert is pending while its condition holds, fires after the rule's duration, and ends when the condition is false.
Missing data never ends a firing alert: a source that has fallen silent may have died of the very condition. It ends
when its subject is removed, or when its sources work but have had nothing to measure for NO_DATA_MS.

Notifications follow from the difference between the firing alerts and what a channel was last told, not from state
transitions. A leader can therefore stop after any command, and the next evaluation queues whatever is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from fnmatch import fnmatchcase
from functools import partial
from typing import NamedTuple

from coordinator.api.v1.alert_types_pb2 import (
    Alert,
    AlertGroup,
    AlertRule,
    QueueNotification,
    RecordDelivery,
    UpdateAlerts,
)
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.config.sections.alerts import AlertSettings
from coordinator.common.model import NodeState
from coordinator.common.model.options import DAY_S
from coordinator.core.machine.state import State
from coordinator.fleet.monitoring.alerts.cron_jobs import FAILING_RULE, channel_of, output_lines
from coordinator.fleet.monitoring.alerts.machine import ALERTS, GROUPS, SILENCES
from coordinator.fleet.monitoring.alerts.messages import TEST_RULE, firing_message, resolved_message
from coordinator.fleet.monitoring.alerts.rules import effective_rules

CLUSTER = "cluster"
"""The subject of a cluster-wide alert."""
NO_DATA_MS = 300_000
UNCONFIGURED_MS = DAY_S * 1_000
"""How long notifications wait for a channel that this leader does not have. Another master may have it."""
CHANGES_PER_COMMAND = 200
EARLY_MESSAGES_MAX = 5
"""New critical subjects skip the group interval this often in a row, after 1/32, 1/16, ... 1/2 of it."""
IS_FALSE = "the condition is false"


class ConditionResult(NamedTuple):
    """The result of a condition for one subject. A subject whose sources are silent has none."""

    holds: bool | None
    """None if the sources report, but have nothing to measure, like the error rate of an idle pool."""
    values: str = ""
    cause: str = ""


Observe = Callable[[AlertRule], Mapping[str, ConditionResult]]
"""Evaluates a rule's condition for every subject."""


class Evaluation:
    """One pass over the rules at one time."""

    def __init__(self, state: State, settings: AlertSettings, now_ms: int) -> None:
        self.rules = {name: rule for name, rule in effective_rules(state).items() if not rule.disabled}
        self.silences = [silence for silence in SILENCES.sorted_rows(state) if silence.expires_unix_ms > now_ms]
        self._state = state
        self._settings = settings
        self._now_ms = now_ms
        self._groups = GROUPS.of(state)
        self._alerts: defaultdict[str, dict[str, Alert]] = defaultdict(dict)
        self._end_reasons = {(TEST_RULE, CLUSTER): "this was a test"}
        for (name, subject), alert in ALERTS.of(state).items():
            self._alerts[name][subject] = alert

    def run(self, observe: Observe) -> Iterator[list[Command]]:
        """Yield the commands to submit in order, one list per rule or group so that the caller can pause."""
        for name in sorted({*self.rules, *self._alerts}):
            yield list(self._update_alerts(name, observe(self.rules[name]) if name in self.rules else {}))
        urls = self._settings.urls
        routes = {(channel, name) for name, rule in self.rules.items() for channel in rule.channels if channel in urls}
        if job_rule := self.rules.get(FAILING_RULE):
            named = {channel for subject in self._alerts[FAILING_RULE] for channel in self._channels(job_rule, subject)}
            routes.update((channel, FAILING_RULE) for channel in named if channel in urls)
        for channel, name in sorted({*routes, *self._groups}):
            group = self._groups.get((channel, name), AlertGroup(channel=channel, rule=name))
            if channel not in urls and group.outbox and self._has_passed(group.queued_unix_ms, UNCONFIGURED_MS):
                error, index = "the channel is not configured", group.outbox[0].index
                drop = RecordDelivery(channel=channel, rule=name, index=index, error=error, drop=True)
                yield [Command(record_delivery=drop)]
            elif queue := self._notify(group):
                queue.at_unix_ms = self._now_ms
                yield [Command(queue_notification=queue)]
            else:
                yield []

    def status(self, alert: Alert) -> tuple[str, str]:
        """Return an alert's state, and the silence or rule that mutes it."""
        if not alert.fired_unix_ms:
            return "pending", ""
        for silence in self.silences:
            if fnmatchcase(alert.rule, silence.rule) and fnmatchcase(alert.subject, silence.subject):
                return "silenced", silence.id
        for name in self.rules[alert.rule].inhibited_by:
            inhibitor = self._alerts[name].get(alert.subject) or self._alerts[name].get(CLUSTER)
            if inhibitor and inhibitor.fired_unix_ms:
                return "inhibited", name
        return "firing", ""

    def _channels(self, rule: AlertRule, subject: str) -> Sequence[str]:
        """Return who hears of an alert. A cron job's own channel counts only once it is configured."""
        own = channel_of(self._state, subject) if rule.name == FAILING_RULE else ""
        return [own] if own and own in self._settings.urls else rule.channels

    def _has_passed(self, since_ms: int, wait_ms: float) -> bool:
        # A timestamp from a clock that was far ahead must not suspend alerting until that time.
        return abs(self._now_ms - since_ms) >= wait_ms

    def _update_alerts(self, name: str, observations: Mapping[str, ConditionResult]) -> Iterator[Command]:
        alerts, update = self._alerts[name], UpdateAlerts(rule=name)
        for subject in sorted({*alerts, *(subject for subject, seen in observations.items() if seen.holds)}):
            result = self._advance(name, subject, observations.get(subject))
            if isinstance(result, str):
                update.ended[subject] = self._end_reasons[name, subject] = result
                del alerts[subject]
            elif result != alerts.get(subject):
                update.alerts.append(result)
                alerts[subject] = result
            if len(update.alerts) + len(update.ended) == CHANGES_PER_COMMAND:
                yield Command(update_alerts=update)
                update = UpdateAlerts(rule=name)
        if update.alerts or update.ended:
            yield Command(update_alerts=update)

    def _advance(self, name: str, subject: str, seen: ConditionResult | None) -> Alert | str:
        """Return an alert's next state, or the reason why it ends."""
        rule, alert = self.rules.get(name), deepcopy(self._alerts[name].get(subject, Alert()))
        if rule is None:
            return "the rule was deleted or disabled"
        if seen is None and _is_removed_worker(self._state, subject):
            return "the worker was removed"
        if seen is None or seen.holds is None:
            alert.no_data_since_unix_ms = alert.no_data_since_unix_ms or self._now_ms
            is_stale = self._has_passed(alert.no_data_since_unix_ms, NO_DATA_MS)
            may_end = seen is not None or not alert.fired_unix_ms
            return f"no activity for {NO_DATA_MS // 60_000} minutes" if is_stale and may_end else alert
        if not seen.holds:
            return IS_FALSE
        if alert.condition != rule.condition:
            # A changed condition restarts the wait, but a firing alert stays firing.
            alert.MergeFrom(Alert(rule=name, subject=subject, condition=rule.condition, values=seen.values))
            alert.cause = seen.cause
            alert.since_unix_ms = alert.since_unix_ms if alert.fired_unix_ms else self._now_ms
        alert.no_data_since_unix_ms = 0
        if not alert.fired_unix_ms and self._has_passed(alert.since_unix_ms, rule.duration_s * 1_000):
            alert.fired_unix_ms, alert.values, alert.cause = self._now_ms, seen.values, seen.cause
        return alert

    def _notify(self, group: AlertGroup) -> QueueNotification | None:
        """Return the notification that is due for a group, if any."""
        rule, notified = self.rules.get(group.rule, AlertRule()), set(group.subjects)
        all_alerts = self._alerts[group.rule].items()
        alerts = {subject: alert for subject, alert in all_alerts if group.channel in self._channels(rule, subject)}
        unmuted = {subject for subject, alert in alerts.items() if self.status(alert)[0] == "firing"}
        # Muting a notified alert does not resolve it.
        current = unmuted | {subject for subject in notified & alerts.keys() if alerts[subject].fired_unix_ms}
        ended = {subject: self._end_reasons.get((group.rule, subject), "") for subject in notified - current}
        if ended and not current:
            # A condition that is false may hold again in a moment. Waiting turns any flapping into one incident.
            is_routed = any(group.channel in self._channels(rule, subject) for subject in ended)
            may_return = is_routed and not set(ended.values()) - {"", IS_FALSE}
            if may_return and not self._has_passed(group.queued_unix_ms, self._settings.group_interval_s * 1_000):
                return None
            return resolved_message(group.channel, group.rule, ended)
        if not unmuted:
            return None
        if notified:
            since_ms = group.queued_unix_ms
            wait_s = self._settings.repeat_s if current == notified else self._settings.group_interval_s
        else:
            since_ms, wait_s = min(alerts[subject].fired_unix_ms for subject in unmuted), self._settings.group_wait_s
        is_early = not self._has_passed(since_ms, wait_s * 1_000)
        if is_early and not self._is_urgent(group, [alerts[subject] for subject in unmuted - notified]):
            return None
        firing = [alerts[subject] for subject in sorted(current)]
        new = current - notified if notified else ()
        message = firing_message(group.channel, rule, firing, ended, new, partial(output_lines, self._state))
        message.is_early = is_early
        return message

    def _is_urgent(self, group: AlertGroup, added: list[Alert]) -> bool:
        """Return whether newly firing subjects of a critical rule should be notified before the group interval ends."""
        paged = set(group.earlier_subjects)
        fired_ms = [alert.fired_unix_ms for alert in added if alert.subject not in paged]
        if not fired_ms or self.rules[group.rule].severity != "critical":
            return False
        gap_s = self._settings.group_interval_s / 2 ** (EARLY_MESSAGES_MAX - group.early_count)
        has_waited = self._has_passed(min(fired_ms), self._settings.group_wait_s * 1_000)
        return has_waited and self._has_passed(group.queued_unix_ms, gap_s * 1_000)


def _is_removed_worker(state: State, subject: str) -> bool:
    scope, _, name = subject.partition("/")
    return scope == "node" and (name not in state.nodes or state.nodes[name].state is NodeState.LEFT)
