"""Answer queries for percentiles from the stored histograms. Every function blocks."""

from __future__ import annotations

from coordinator.api.v1.metrics_pb2 import GetLatencyRequest, GetLatencyResponse
from coordinator.common.metrics.buckets import PERCENTS, percentiles_ms
from coordinator.common.metrics.registry import LATENCIES, PERCENTILES, MetricScope
from coordinator.common.metrics.slices import SLA, SLICE_MS
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.monitoring.histograms import store
from coordinator.fleet.monitoring.history import History, Points
from coordinator.fleet.tasks.model import CLASSES, parse_priority

GROUPS = ("pool", "class")


def whole_slices_ms(step_ms: int) -> int:
    """Round a step up to a multiple of `SLICE_MS`."""
    return step_ms + -step_ms % SLICE_MS


def latency(
    history: History, request: GetLatencyRequest, start_ms: int, end_ms: int, step_ms: int, now_ms: int
) -> GetLatencyResponse:
    """Return the percentiles of a period, or of each of its steps. Raises InvalidRequest."""
    if unknown := set(request.by) - set(GROUPS):
        raise InvalidRequest(f"cannot group latencies by {min(unknown)[:100]!r}; use pool, class or both")
    name = request.task_class and CLASSES[parse_priority(request.task_class)].name
    tiles = store.tile(start_ms - start_ms % (step_ms or 1), end_ms + 1, step_ms, now_ms)
    found = store.read(history, (*LATENCIES, SLA), tiles, step_ms, pool=request.pool, task_class=name, by=request.by)
    response = GetLatencyResponse()
    for key, counts in sorted(found.items(), key=lambda item: (item[0].pool, item[0].task_class, item[0].time_ms)):
        last = response.rows[-1] if response.rows else None
        if not last or (last.pool, last.task_class, last.time_unix_ms) != (key.pool, key.task_class, key.time_ms):
            last = response.rows.add(pool=key.pool, task_class=key.task_class, time_unix_ms=key.time_ms)
        if key.metric == SLA:
            last.sla_percent = 100 * counts[1] / counts.total()
        else:
            each = last.latencies[key.metric]
            each.count, (each.p50_ms, each.p95_ms, each.p99_ms) = counts.total(), percentiles_ms(counts)
    return response


def percentile_series(
    history: History, metric: str, scope: MetricScope, name: str, start_ms: int, end_ms: int, step_ms: int, now_ms: int
) -> dict[str, Points]:
    """Like `History.query`, for a metric such as `wait_time_p95`."""
    source, percent = PERCENTILES[metric]
    tiles = store.tile(start_ms - start_ms % step_ms, end_ms + 1, step_ms, now_ms)
    pool, task_class = name * (scope == "pool"), name * (scope == "class")
    found = store.read(history, [source], tiles, step_ms, pool=pool, task_class=task_class, by=[scope])
    series: dict[str, Points] = {}
    for key, counts in found.items():
        point = key.time_ms, percentiles_ms(counts)[PERCENTS.index(percent)]
        series.setdefault(key.pool + key.task_class, []).append(point)
    return dict(sorted(series.items()))
