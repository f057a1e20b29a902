"""What the worker daemon needs from the agent platform, which it may not import.

Every worker has this part, because any shard may hold tasks. worker_agent/tasks/ implements it, and
`coordinator.common.feature_list.TASK_LAYER` names its entry point.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:  # This module is imported before the app begins to load.
    from prometheus_client.registry import Collector

    from coordinator.api.v1.session_pb2 import NodeMetrics, ShardStatsReport
    from coordinator.client import AsyncClusterClient
    from coordinator.common.config.env_file import EnvironmentFile
    from coordinator.common.config.settings import ClusterConfig
    from coordinator.common.metrics.buckets import Observations
    from coordinator.common.metrics.samples import Sample
    from coordinator.features.auth.tokens.model import Token
    from worker_agent.cluster.assembly import ClusterParts
    from worker_agent.cluster.context import WorkerContext
    from worker_agent.cluster.data_parts import ShardObserver, TaskHooks
    from worker_agent.cluster.load.sampler import LoadSampler
    from worker_agent.cluster.load.utilization import AppLoad
    from worker_agent.cluster.telemetry.probes import Application
    from worker_agent.cluster.telemetry.recorded import RecordedMetrics
    from worker_agent.cluster.telemetry.reporter import Dispatcher

LoadConfig = Callable[[Mapping[str, str]], "ClusterConfig"]
"""Reads the configuration again, with the overrides in an environment."""


class OpenTaskLayer(Protocol):
    """The entry point. It begins to load the worker's app, if there is one."""

    def __call__(
        self,
        context: WorkerContext,
        client: AsyncClusterClient,
        *,
        env_file: EnvironmentFile | None,
        load_config: LoadConfig | None,
    ) -> AbstractAsyncContextManager[TaskLayer]: ...


class TaskLayer(Protocol):
    """The layer while the app loads. The daemon calls these methods in order."""

    async def prepare(self) -> TaskHooks | None:
        """Import the rest of the layer. Return what the parts with data need from it, if the worker holds any."""

    def assemble(self, cluster: ClusterParts) -> TaskLayerParts:
        """Build the layer's parts on the cluster's."""

    async def wait_until_loaded(self) -> None:
        """Wait until the app has been imported, if there is one. Raises CoordinatorError."""


@dataclass(frozen=True, kw_only=True)
class TaskTelemetry:
    """The sources of the layer's metrics and health."""

    recorded: RecordedMetrics
    latencies: Sequence[Observations]
    dispatcher: Dispatcher | None
    collector: Collector | None
    """Like `dispatcher`, None unless the worker holds data."""
    app_load: Callable[[], AppLoad]
    application: Application | None
    """None if the worker runs no app."""
    app_problem: Callable[[], str]
    tasks_waiting: Callable[[], int]
    measure_budgets: Callable[[], Awaitable[Sample]]
    expiring_tokens: Callable[[], Sequence[Token]]
    fill_metrics: Callable[[NodeMetrics], None]
    """Adds the layer's fields to the worker's metrics."""
    on_heartbeat: Callable[[NodeMetrics], None]
    """Sees the complete metrics of each heartbeat, and adds what is sent only once."""
    fill_shard_stats: Callable[[ShardStatsReport], None]


class TaskLayerParts(Protocol):
    """The layer's parts, with their methods in the order of a start and a stop. A stack gets what undoes a start."""

    telemetry: TaskTelemetry

    @property
    def shard_observer(self) -> ShardObserver | None:
        """What runs on the shards whose primary is this worker."""

    def add_services(self, registrar: Any) -> list[str]:
        """Add the gRPC services to a server, and return their full names."""

    def start_tokens(self, stack: AsyncExitStack) -> None:
        """Follow what authenticates HTTP callers."""

    async def prepare_gateway(self, stack: AsyncExitStack) -> None:
        """Take the HTTP ports, if this worker has a gateway."""

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Start the periodic work."""

    async def start_gateway(self, stack: AsyncExitStack, *, health: Callable[[], str]) -> None:
        """Start the HTTP gateway, if this worker has one."""

    async def join_stop_barriers(self, stack: AsyncExitStack) -> None:
        """Let the workers that share a machine wait for each other when they stop."""

    def start_executor(self, sampler: LoadSampler) -> None:
        """Register the app, if there is one, and begin to take tasks."""

    async def drain(self, step_grace_s: float) -> None:
        """Finish the steps in flight."""

    async def close_gateway(self, step_grace_s: float) -> None:
        """Close the gateway after `drain`."""

    async def close_owners(self) -> None:
        """Stop what writes to the shards, before those close."""

    async def close_services(self) -> None:
        """Release what the gRPC services hold, once the server has stopped."""
