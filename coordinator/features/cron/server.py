"""Register cron's service, metrics and status with the master daemon."""

from __future__ import annotations

from coordinator.api.v1.cron_pb2_grpc import add_CronServiceServicer_to_server
from coordinator.core.serving import MetricsContext, ServerPart, Service
from coordinator.features.cron import status
from coordinator.features.cron.metrics import CronMetrics
from coordinator.features.cron.service import CronService


def _register_metrics(context: MetricsContext) -> None:
    metrics = CronMetrics(context.registry, context.state, context.is_leading)
    context.on_transition(metrics.on_transition)


PART = ServerPart(
    services=[Service("coordinator.v1.CronService", CronService, add_CronServiceServicer_to_server)],
    register_metrics=_register_metrics,
    problems=status.problems,
    drain_problems=status.drain_problems,
    fill_status=status.fill_status,
    fill_nodes=status.fill_nodes,
    health=status.health,
)
