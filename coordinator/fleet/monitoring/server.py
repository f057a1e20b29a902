"""MetricsService and the Prometheus exposition on the masters."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Iterable

from coordinator.api.v1 import cluster_pb2, metrics_pb2, metrics_pb2_grpc
from coordinator.common.metrics.registry import (
    CLUSTER,
    METRICS,
    NAMES_BY_SCOPE,
    PERCENTILES,
    Subject,
    find_metric,
    parse_scope,
    prometheus_name,
)
from coordinator.common.model.errors import InvalidRequest, NoLeader, RefusalReason, Refused
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.features.backups.schedule import BackupScheduler
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.monitoring import capacity
from coordinator.fleet.monitoring.histograms import availability, queries, store
from coordinator.fleet.monitoring.histograms.keeper import Histograms
from coordinator.fleet.monitoring.history import DAY_MS, HOUR_MS, MINUTE_MS, History
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.monitoring.planning.answer import plan_capacity
from coordinator.fleet.monitoring.planning.layout import Layout
from coordinator.fleet.monitoring.planning.peak import read_peak
from coordinator.fleet.tasks.catalog import INSTANCES

DEFAULT_POINTS = 360
STEP_S_MAX = 366 * 86_400
SUBJECTS_PER_SLICE = 100
"""The number of subjects, such as workers, whose metrics are encoded before yielding so that Raft can run."""


class MetricsService(metrics_pb2_grpc.MetricsServiceServicer):
    """Implements metrics.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._histograms = master.shared(Histograms)

    async def GetMetrics(self, request: metrics_pb2.GetMetricsRequest, context: Call) -> metrics_pb2.GetMetricsResponse:
        if request.is_local and not self._monitor.snapshot:
            raise NoLeader(f"{self._master.self_id} is not the leader")
        subjects = await self._monitor.read(parse_scope(request.scope or "cluster"))
        response = metrics_pb2.GetMetricsResponse()
        for count, (subject, values) in enumerate(subjects.items(), 1):
            response.subjects[subject.name].values.update(values)
            if count % SUBJECTS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return response

    async def QueryMetrics(
        self, request: metrics_pb2.QueryMetricsRequest, context: Call
    ) -> metrics_pb2.QueryMetricsResponse:
        scope, now_ms = parse_scope(request.scope or "cluster"), self._master.clock.wall_ms()
        metric = find_metric(request.metric, scope)
        start_ms, end_ms = _period(request.start_unix_ms, request.end_unix_ms or now_ms, HOUR_MS)
        step_ms = _step_ms(request.step_s) or self._default_step_ms(end_ms - start_ms)
        if metric.name in PERCENTILES:
            step_ms = queries.whole_slices_ms(step_ms)
        selection = metric.name, scope, request.name, start_ms, min(end_ms, now_ms + DAY_MS), step_ms

        def query(history: History) -> metrics_pb2.QueryMetricsResponse:
            response = metrics_pb2.QueryMetricsResponse(unit=metric.unit, step_s=step_ms / 1000)
            if metric.name in PERCENTILES:
                series = queries.percentile_series(history, *selection, now_ms)
            else:
                series = history.query(*selection)
            for name, points in series.items():
                times, values = zip(*points, strict=True)
                response.series.add(name=name, times_unix_ms=times, values=values)
            return response

        return await (self._histograms.query if metric.name in PERCENTILES else self._monitor.use_history)(query)

    async def GetLatency(self, request: metrics_pb2.GetLatencyRequest, context: Call) -> metrics_pb2.GetLatencyResponse:
        now_ms, step_ms = self._master.clock.wall_ms(), queries.whole_slices_ms(_step_ms(request.step_s))
        start_ms, end_ms = _period(request.start_unix_ms, request.end_unix_ms or now_ms, HOUR_MS)
        end_ms = min(end_ms, now_ms + DAY_MS)
        return await self._histograms.query(queries.latency, request, start_ms, end_ms, step_ms, now_ms)

    async def GetAvailability(
        self, request: metrics_pb2.GetAvailabilityRequest, context: Call
    ) -> metrics_pb2.GetAvailabilityResponse:
        now_ms = self._master.clock.wall_ms()
        period = _period(request.start_unix_ms, request.end_unix_ms or now_ms, availability.PERIOD_MS)
        return await self._histograms.query(availability.measure, *period, now_ms)

    async def GetHistogramChanges(
        self, request: metrics_pb2.GetHistogramChangesRequest, context: Call
    ) -> metrics_pb2.GetHistogramChangesResponse:
        return await self._histograms.use(store.changes, request.after_version)

    async def GetCapacity(
        self, request: metrics_pb2.GetCapacityRequest, context: Call
    ) -> metrics_pb2.GetCapacityResponse:
        subject = Subject("pool", request.pool) if request.pool else CLUSTER
        if (values := (await self._monitor.read(subject.scope)).get(subject)) is None:
            raise Refused(RefusalReason.NOT_FOUND, f"unknown pool {request.pool[:100]!r}; see `clusterctl pools list`")
        return capacity.assess(values)

    async def PlanCapacity(
        self, request: metrics_pb2.PlanCapacityRequest, context: Call
    ) -> metrics_pb2.PlanCapacityResponse:
        peak_factor = request.peak_factor if request.HasField("peak_factor") else None
        peak = await self._monitor.use_history(read_peak, self._master.clock.wall_ms())
        # Like the history, this is available without a leader.
        state = await self._master.read(cluster_pb2.CONSISTENCY_STALE, context)
        scaling = effective_config(self._master.config, state).scaling
        with_shards = [each for each in INSTANCES.of(state).values() if each.id in state.shard_index]
        layout = Layout(
            settings=state.settings,
            target_percents={pool.name: pool.target_percent for pool in scaling.pools},
            shard_pools=frozenset(pool for each in with_shards for pool in each.slots),
        )
        return plan_capacity(request.users, peak_factor, peak, layout)

    async def GetLatestFrames(
        self, request: metrics_pb2.GetLatestFramesRequest, context: Call
    ) -> metrics_pb2.GetLatestFramesResponse:
        return metrics_pb2.GetLatestFramesResponse(frames=self._monitor.on_poll(request))

    async def GetStoredFrames(
        self, request: metrics_pb2.GetStoredFramesRequest, context: Call
    ) -> metrics_pb2.GetStoredFramesResponse:
        scope = parse_scope(request.scope)
        page = await self._monitor.use_history(History.page, scope, request.step_ms, request.after_unix_ms)
        return metrics_pb2.GetStoredFramesResponse(frames=page)

    def _default_step_ms(self, range_ms: int) -> int:
        """Return a query step that gives about `DEFAULT_POINTS` points and is a multiple of a stored resolution."""
        wanted_ms = range_ms / DEFAULT_POINTS
        interval_ms = round(self._master.config.monitoring.interval_s * 1000)
        unit_ms = next((each for each in (HOUR_MS, MINUTE_MS) if each <= 2 * wanted_ms), interval_ms)
        return unit_ms * max(1, math.ceil(round(wanted_ms / unit_ms, 1)))


def _period(start_ms: int, end_ms: int, default_ms: int) -> tuple[int, int]:
    start_ms = start_ms or max(0, end_ms - default_ms)
    if not 0 <= start_ms <= end_ms:
        raise InvalidRequest(f"invalid range from {start_ms} to {end_ms} (Unix ms); the start must come first")
    return start_ms, end_ms


def _step_ms(step_s: float) -> int:
    if not 0 <= step_s <= STEP_S_MAX:
        raise InvalidRequest(f"invalid step of {step_s:g} s; use a positive step of at most a year")
    return math.ceil(step_s * 1000)


async def render_exposition(master: Master) -> str:
    """Return the current values in the Prometheus text format; nothing on a follower.

    A thousand workers have 38,000 series, which prometheus_client would render without yielding to the Raft loop.
    """
    families = []
    for scope, subjects in master.shared(Monitor).snapshot.items():
        rows = [(f"{{{scope}={json.dumps(name)}}}" if name else "", values) for name, values in subjects.items()]
        for name in NAMES_BY_SCOPE[scope]:
            gauge, metric = prometheus_name(name, scope), METRICS[name]
            if lines := [f"{gauge}{labels} {values[name]:.10g}\n" for labels, values in rows if name in values]:
                unit = f" Unit: {metric.unit}." if metric.unit else ""
                families.append(f"# HELP {gauge} {metric.description}{unit}\n# TYPE {gauge} gauge\n{''.join(lines)}")
            if len(rows) >= SUBJECTS_PER_SLICE:
                await asyncio.sleep(0)
    return "".join(families)


def _fill_masters(views: Iterable[cluster_pb2.Master], master: Master) -> None:
    for view in views:
        if view.role == "unreachable":
            view.stopped_unix_ms = master.shared(Monitor).masters.stopped_ms.get(view.id, 0)
        else:
            view.host_percent.update(master.shared(Monitor).masters.host_percent(view.id, master.clock.monotonic()))


async def _publish_backup_metrics(master: Master) -> None:
    """Keep the backups' metrics current until the term ends, also while a backup hangs."""
    while True:
        await asyncio.sleep(master.config.monitoring.interval_s)
        master.shared(Monitor).publish(CLUSTER, **master.shared(BackupScheduler).metrics())


PART = ServerPart(
    services=[
        Service("coordinator.v1.MetricsService", MetricsService, metrics_pb2_grpc.add_MetricsServiceServicer_to_server)
    ],
    tasks=[
        lambda master: master.shared(Monitor).follow(),
        lambda master: master.shared(Monitor).write_history(),
        lambda master: master.shared(Histograms).watch(),
        lambda master: master.shared(Histograms).write(),
        lambda master: master.shared(Histograms).copy(),
    ],
    leader_tasks=[
        lambda master: master.shared(Monitor).lead(),
        lambda master: master.shared(Histograms).lead(),
        lambda master: master.shared(Histograms).publish_availability(),
        _publish_backup_metrics,
    ],
    heartbeat_observers=[
        lambda master: master.shared(Monitor).on_heartbeat,
        lambda master: master.shared(Histograms).on_heartbeat,
    ],
    expositions=[render_exposition],
    fill_masters=_fill_masters,
)
