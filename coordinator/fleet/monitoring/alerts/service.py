"""AlertService on the masters."""

from __future__ import annotations

import asyncio
import fnmatch
import hashlib
import uuid
from collections.abc import Iterable, Iterator
from itertools import groupby

from coordinator.api.v1 import alert_pb2, alert_pb2_grpc
from coordinator.api.v1.alert_types_pb2 import DeleteSilence, Silence
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.metrics.registry import SCOPES
from coordinator.common.model.errors import InvalidRequest
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, require_leader
from coordinator.fleet.monitoring.alerts.cron_jobs import SUBJECT_PREFIX
from coordinator.fleet.monitoring.alerts.evaluation import Evaluation
from coordinator.fleet.monitoring.alerts.machine import ALERTS, GROUPS
from coordinator.fleet.monitoring.alerts.messages import RESOLVED, TEST_RULE, channel_test_message
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.rules import TEXT_LENGTH_MAX, effective_rules, validate_change
from coordinator.fleet.monitoring.monitor import Monitor


class AlertService(alert_pb2_grpc.AlertServiceServicer):
    """Implements alert.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._channels = list(master.config.alerts.urls)

    async def ListAlerts(self, request: alert_pb2.ListAlertsRequest, context: Call) -> alert_pb2.ListAlertsResponse:
        require_leader(self._master)
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        evaluation = Evaluation(state, self._master.config.alerts, self._master.clock.wall_ms())
        channels = channel_views(state, self._channels)
        response = alert_pb2.ListAlertsResponse(silences=evaluation.silences, channels=channels)
        for name, rows in groupby(ALERTS.sorted_rows(state), lambda alert: alert.rule):
            if (rule := evaluation.rules.get(name)) is None:
                continue
            alerts = {alert.subject: alert for alert in rows}
            current = observe(self._master.shared(Monitor), state, rule, only=alerts)
            for subject, alert in alerts.items():
                view = response.alerts.add(alert=alert, severity=rule.severity, summary=rule.summary)
                view.state, view.muted_by = evaluation.status(alert)
                if subject in current and current[subject].holds:
                    view.alert.values, view.alert.cause = current[subject].values, current[subject].cause or alert.cause
            await asyncio.sleep(0)  # Let Raft run between rules.
        return response

    async def ListAlertRules(
        self, request: alert_pb2.ListAlertRulesRequest, context: Call
    ) -> alert_pb2.ListAlertRulesResponse:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        return alert_pb2.ListAlertRulesResponse(rules=effective_rules(state).values())

    async def ChangeAlertRules(
        self, request: alert_pb2.ChangeAlertRulesRequest, context: Call
    ) -> alert_pb2.ChangeAlertRulesResponse:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        change = validate_change(request.change, state, self._channels)
        await self._master.submit(Command(change_alert_rules=change), request.request_id, context)
        return alert_pb2.ChangeAlertRulesResponse()

    async def CreateSilence(
        self, request: alert_pb2.CreateSilenceRequest, context: Call
    ) -> alert_pb2.CreateSilenceResponse:
        create, request_id = request.create, request.request_id or uuid.uuid4().hex
        _check_silence(create.silence, await self._master.read(CONSISTENCY_LINEARIZABLE, context))
        # A retry must return the same id.
        create.silence.id = hashlib.sha256(request_id.encode()).hexdigest()[:10]
        create.at_unix_ms = self._master.clock.wall_ms()
        await self._master.submit(Command(create_silence=create), request_id, context)
        return alert_pb2.CreateSilenceResponse(id=create.silence.id)

    async def DeleteSilence(
        self, request: alert_pb2.DeleteSilenceRequest, context: Call
    ) -> alert_pb2.DeleteSilenceResponse:
        await self._master.submit(Command(delete_silence=DeleteSilence(id=request.id)), request.request_id, context)
        return alert_pb2.DeleteSilenceResponse()

    async def TestAlertChannels(
        self, request: alert_pb2.TestAlertChannelsRequest, context: Call
    ) -> alert_pb2.TestAlertChannelsResponse:
        if not self._channels:
            raise InvalidRequest("no alert channel is configured; add [alerts.channels.NAME] with a url on the masters")
        channels = sorted(set(request.channels or self._channels))
        if not set(channels) <= set(self._channels):
            # The value is omitted because it may be a URL.
            raise InvalidRequest(f"unknown alert channel; use one of {', '.join(self._channels)}")
        for channel in channels:
            command = Command(queue_notification=channel_test_message(channel, self._master.clock.wall_ms()))
            await self._master.submit(command, request.request_id and f"{request.request_id}/{channel}", context)
        return alert_pb2.TestAlertChannelsResponse(channels=channels)


def channel_views(state: State, configured: Iterable[str] = ()) -> Iterator[alert_pb2.AlertChannel]:
    """Yield the delivery state of the given channels and of any other with undelivered notifications."""
    waiting = [group for group in GROUPS.sorted_rows(state) if group.outbox]
    for name in sorted({*configured, *(group.channel for group in waiting)}):
        view = alert_pb2.AlertChannel(name=name)
        for group in (group for group in waiting if group.channel == name):
            view.queued += len(group.outbox)
            view.error = view.error or group.error
            if group.rule == TEST_RULE and any(message.severity != RESOLVED for message in group.outbox):
                view.test_queued, view.test_error = True, group.error
        yield view


def _check_silence(silence: Silence, state: State) -> None:
    """Refuse a silence that cannot match, because its author would believe that the alert is muted."""
    if max(map(len, (silence.rule, silence.subject, silence.comment))) > TEXT_LENGTH_MAX:
        raise InvalidRequest(f"the silence's pattern or comment is too long; use at most {TEXT_LENGTH_MAX} characters")
    if not any(fnmatch.fnmatchcase(name, silence.rule) for name in effective_rules(state)):
        raise InvalidRequest(f"no alert rule matches {silence.rule!r}; see `clusterctl alerts rules`")
    prefixes = ("*", SUBJECT_PREFIX, *(f"{scope}/" for scope in SCOPES))
    if silence.subject != "cluster" and not silence.subject.startswith(prefixes):
        advice = 'use "cluster", "pool/NAME", "node/ID", "job/ID" or "*"'
        raise InvalidRequest(f"invalid subject {silence.subject!r}; {advice}")
