"""Connect alerts to the master daemon: the evaluation loop, delivery, metrics and status."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator
from functools import partial

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from coordinator.api.v1.alert_pb2_grpc import add_AlertServiceServicer_to_server
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import WallMs
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.model.problem import name_subjects
from coordinator.core.machine.state import State
from coordinator.core.serving import Master, MetricsContext, Problem, ServerPart, Service
from coordinator.fleet.monitoring.alerts.cron_metrics import MissedLaunches, publish_cron_metrics
from coordinator.fleet.monitoring.alerts.delivery import deliver_notifications
from coordinator.fleet.monitoring.alerts.evaluation import Evaluation
from coordinator.fleet.monitoring.alerts.machine import ALERTS, RULES
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.problems import alert_problems
from coordinator.fleet.monitoring.alerts.rules import find_problems
from coordinator.fleet.monitoring.alerts.service import AlertService, channel_views
from coordinator.fleet.monitoring.monitor import Monitor

_log = logging.getLogger(__name__)


async def evaluate_rules(master: Master) -> None:
    """Evaluate all rules at the configured interval until cancelled."""
    monitor, settings = master.shared(Monitor), master.config.alerts
    while True:
        await asyncio.sleep(settings.interval_s)
        state = await master.read(CONSISTENCY_STALE, None)
        try:
            for commands in Evaluation(state, settings, master.clock.wall_ms()).run(partial(observe, monitor, state)):
                for command in commands:
                    await master.submit(command, "", None)
                await asyncio.sleep(0)
        except CoordinatorError as error:
            _log.warning("cannot record alert changes; retrying in %g s: %s", settings.interval_s, error)


class _AlertCollector(Collector):
    """Exports alert and outbox sizes from the leader."""

    def __init__(self, context: MetricsContext) -> None:
        self._context = context

    def collect(self) -> Iterator[GaugeMetricFamily]:
        if not self._context.is_leading():
            return
        state = self._context.state()
        counts = Counter("firing" if alert.fired_unix_ms else "pending" for alert in ALERTS.of(state).values())
        alerts = GaugeMetricFamily("coordinator_alerts", "Alerts by state, including muted ones.", labels=["state"])
        for name in ("pending", "firing"):
            alerts.add_metric([name], counts[name])
        yield alerts
        queued = GaugeMetricFamily(
            "coordinator_alert_notifications_queued", "Undelivered notifications.", labels=["channel"]
        )
        for channel in channel_views(state, self._context.master.config.alerts.urls):
            queued.add_metric([channel.name], channel.queued)
        yield queued


def _register_metrics(context: MetricsContext) -> None:
    context.registry.register(_AlertCollector(context))
    context.on_transition(context.master.shared(MissedLaunches).on_transition)


def _problems(state: State, now_ms: WallMs) -> Iterator[Problem]:
    for channel in channel_views(state):
        if channel.error:
            advice = "check its URL, then run `clusterctl alerts test`"
            yield Problem(f"alert channel {channel.name} is failing: {channel.error}; {advice}")
    for rule in RULES.sorted_rows(state):
        for key, problem in find_problems(rule):
            text = f"alert rule {rule.name} is invalid in this release: {key} {problem}"
            yield Problem(text, subjects=name_subjects("alert", [rule.name]))


def _check_libraries(config: ClusterConfig) -> None:
    for name in config.alerts.urls:
        check_extra("server", f"the alert channel {name}", modules=["apprise"])


PART = ServerPart(
    services=[Service("coordinator.v1.AlertService", AlertService, add_AlertServiceServicer_to_server)],
    leader_tasks=[publish_cron_metrics, evaluate_rules, deliver_notifications],
    check_libraries=_check_libraries,
    register_metrics=_register_metrics,
    problems=_problems,
    diagnose=lambda master, state: alert_problems(
        state, master.shared(Monitor), master.config.alerts, master.clock.wall_ms()
    ),
)
