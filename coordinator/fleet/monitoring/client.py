"""The client namespace for metrics and capacity."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import metrics_pb2
from coordinator.api.v1.metrics_pb2_grpc import MetricsServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace


class AsyncMetricsClient(Namespace):
    """`cluster.metrics`: current and past metrics, latency, availability and capacity.

    A scope is "cluster", "pool", "node", "class" or "stage". A subject is one member of a scope, such as one pool. The
    cluster's subject name is empty.
    """

    async def current(self, scope: str = "cluster") -> dict[str, dict[str, float]]:
        """Return the current values by subject name and metric. A metric without data is absent.

        Args:
            scope: "cluster", "pool", "node", "class" or "stage".
        """
        request = metrics_pb2.GetMetricsRequest(scope=scope)
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).GetMetrics, request)
        return {name: dict(sorted(response.subjects[name].values.items())) for name in sorted(response.subjects)}

    async def query(
        self,
        metric: str,
        *,
        scope: str = "cluster",
        name: str = "",
        start_ms: int = 0,
        end_ms: int = 0,
        step_s: float = 0,
    ) -> dict[str, list[tuple[int, float]]]:
        """Return a metric's history as (Unix milliseconds, value) points, by subject name.

        Args:
            metric: A name from `clusterctl metrics list`.
            scope: "cluster", "pool", "node", "class" or "stage".
            name: Only this subject. By default, all in the scope.
            start_ms: The start, in Unix milliseconds. By default, an hour before the end.
            end_ms: The end, in Unix milliseconds. By default, now.
            step_s: The seconds between points. By default, there are at most about 360 points.

        Raises:
            InvalidRequest: The metric or the scope is unknown.
        """
        request = metrics_pb2.QueryMetricsRequest(
            metric=metric, scope=scope, name=name, start_unix_ms=start_ms, end_unix_ms=end_ms, step_s=step_s
        )
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).QueryMetrics, request)
        return {each.name: list(zip(each.times_unix_ms, each.values, strict=True)) for each in response.series}

    async def latency(
        self,
        *,
        by: Sequence[str] = (),
        pool: str = "",
        task_class: str = "",
        start_ms: int = 0,
        end_ms: int = 0,
        step_s: float = 0,
    ) -> list[records.LatencyRow]:
        """Return percentiles and SLA attainment: by default, one row for all tasks of the last hour.

        Args:
            by: Group by "pool", "class" or both.
            pool: Only this pool. By default, all.
            task_class: Only this class, such as "P2".
            start_ms: The start, in Unix milliseconds. By default, an hour before the end.
            end_ms: The end, in Unix milliseconds. By default, now.
            step_s: Give each group a row for each period of this many seconds that has events.
        """
        request = metrics_pb2.GetLatencyRequest(
            by=[by] if isinstance(by, str) else by,
            pool=pool,
            task_class=task_class,
            start_unix_ms=start_ms,
            end_unix_ms=end_ms,
            step_s=step_s,
        )
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).GetLatency, request)
        return [from_proto(records.LatencyRow, each) for each in response.rows]

    async def availability(self, *, start_ms: int = 0, end_ms: int = 0) -> records.GetAvailabilityResponse:
        """Return the share of a period in which the cluster served.

        Args:
            start_ms: The start, in Unix milliseconds. By default, 30 days before the end.
            end_ms: The end, in Unix milliseconds. By default, now.
        """
        request = metrics_pb2.GetAvailabilityRequest(start_unix_ms=start_ms, end_unix_ms=end_ms)
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).GetAvailability, request)
        return from_proto(records.GetAvailabilityResponse, response)

    async def capacity(self, pool: str = "") -> records.GetCapacityResponse:
        """Return the capacity indicators and levels of a pool, or of the cluster.

        Args:
            pool: The pool. By default, the whole cluster.
        """
        request = metrics_pb2.GetCapacityRequest(pool=pool)
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).GetCapacity, request)
        return from_proto(records.GetCapacityResponse, response)

    async def plan(self, users: int, peak_factor: float | None = None) -> records.PlanCapacityResponse:
        """Estimate the workers that a number of users needs, and add a fixed formula's result for comparison.

        Args:
            users: The users who are active in the busiest five minutes.
            peak_factor: Multiplies `users`. By default 1, and 1.5 in the formula.
        """
        request = metrics_pb2.PlanCapacityRequest(users=users, peak_factor=peak_factor)
        response = await self._masters.call(lambda link: link.stub(MetricsServiceStub).PlanCapacity, request)
        return from_proto(records.PlanCapacityResponse, response)


class MetricsClient(BlockingNamespace[AsyncMetricsClient]):
    """The blocking form of `AsyncMetricsClient`."""

    _ASYNC = AsyncMetricsClient

    current = blocking(AsyncMetricsClient.current)
    query = blocking(AsyncMetricsClient.query)
    latency = blocking(AsyncMetricsClient.latency)
    availability = blocking(AsyncMetricsClient.availability)
    capacity = blocking(AsyncMetricsClient.capacity)
    plan = blocking(AsyncMetricsClient.plan)
