"""The cluster client, in asyncio and blocking form, and the functions that create one.

Methods raise the exceptions in `coordinator.common.model.errors`. Mutating methods take a `request_id` and generate one by
default, so the client's retries never apply a change twice. Pass your own ID to retry safely yourself, for example
after a crash. The masters deduplicate the newest 65,536 requests for about 10 minutes; a later retry may apply again.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack
from typing import Self

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.client.state import AsyncStateClient, StateClient
from coordinator.common.model.errors import CoordinatorError, TimedOut
from coordinator.common.rpc import admin
from coordinator.common.rpc.blocking import Blocking, blocking, blocking_iterator
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.forks import is_forked
from coordinator.common.rpc.locator import ClusterLocator, StrPath
from coordinator.common.rpc.loop_thread import LoopThread
from coordinator.common.rpc.masters import LINEARIZABLE, Consistency, Link, Masters, new_request_id
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.common.tls.credentials import Credentials
from coordinator.features.auth.access import client as access
from coordinator.features.auth.enrolment import client as enrolment
from coordinator.features.auth.tokens import client as tokens

# Import feature clients as modules: they import this package, so their classes may not be defined yet.
from coordinator.features.cron import client as cron
from coordinator.features.monitoring import client as monitoring
from coordinator.features.monitoring.alerts import client as alerts
from coordinator.features.quotas import client as quotas
from coordinator.features.scaling.autoscaling import client as scaling
from coordinator.features.scaling.bottlenecks import client as bottlenecks
from coordinator.features.scaling.provisioning import client as provisioning
from coordinator.features.tasks import client as tasks
from coordinator.features.tasks import router

TIMEOUT_S = 10.0


class AsyncClusterClient:
    """An asyncio client, bound to the event loop that first uses it. See `connect_async`."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float = TIMEOUT_S,
        credentials: Credentials | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Create a client for the given masters, without discovery. Without credentials it uses plaintext."""
        rng = rng or random.Random()
        self._masters = Masters(addresses, timeout_s=timeout_s, credentials=credentials, rng=rng)
        self._workers = WorkerLinks(credentials)
        self._state_calls = StateCalls(self._masters, self._workers, rng)
        self.master_connections = self._masters
        """For the components of a daemon, which share these connections."""
        self.masters = admin.AsyncMastersClient(self._masters)
        self.nodes = admin.AsyncNodesClient(self._masters)
        self.shards = admin.AsyncShardsClient(self._masters)
        self.moves = admin.AsyncMovesClient(self._masters)
        self.instances = provisioning.AsyncInstancesClient(self._masters)
        self.join_tokens = enrolment.AsyncJoinTokensClient(self._masters)
        self.metrics = monitoring.AsyncMetricsClient(self._masters)
        self.bottlenecks = bottlenecks.AsyncBottlenecksClient(self._masters)
        self.scaling = scaling.AsyncScalingClient(self._masters)
        self.access = access.AsyncAccessClient(self._masters, self._workers)
        self.tokens = tokens.AsyncTokensClient(self._masters)
        self.state = AsyncStateClient(self._state_calls, timeout_s)
        self.quotas = quotas.AsyncQuotasClient(self._masters, self._state_calls)
        self.task_router = router.TaskRouter(self._masters, self._state_calls)
        self.tasks = tasks.AsyncTasksClient(self.task_router)
        self.queues = tasks.AsyncQueuesClient(self.task_router)
        self.pools = tasks.AsyncPoolsClient(self._masters, self.task_router)
        self.alerts = alerts.AsyncAlertsClient(self._masters)
        self.cron = cron.AsyncCronClient(self._masters, self._workers)

    async def close(self) -> None:
        """Close all connections. Calls in progress fail."""
        if is_forked():
            return  # The connections belong to the parent.
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._masters.close)
            stack.push_async_callback(self._workers.close)
            stack.push_async_callback(self._state_calls.close)
            stack.push_async_callback(self.quotas.cleanup.aclose)
            await self.task_router.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def status(self, *, consistency: Consistency = LINEARIZABLE) -> cluster_pb2.GetStatusResponse:
        """Return the leader, resource counts and current problems."""
        request = cluster_pb2.GetStatusRequest(consistency=consistency)
        return await self._masters.call(lambda link: link.cluster.GetStatus, request)

    async def change_settings(
        self,
        *,
        rebalance_paused: bool | None = None,
        cron_paused: bool | None = None,
        replicas: int | None = None,
        copy_bytes_per_s: int | None = None,
        launches_kept: int | None = None,
        launches_kept_s: float | None = None,
        request_id: str = "",
    ) -> cluster_pb2.ChangeSettingsResponse:
        """Change the given cluster settings and return all of them."""
        request = cluster_pb2.ChangeSettingsRequest(
            rebalance_paused=rebalance_paused,
            cron_paused=cron_paused,
            replicas=replicas,
            copy_bytes_per_s=copy_bytes_per_s,
            launches_kept=launches_kept,
            launches_kept_s=launches_kept_s,
            request_id=request_id or new_request_id(),
        )
        return await self._masters.call(lambda link: link.cluster.ChangeSettings, request)

    async def events(
        self, *, from_sequence: int = 0, latest: int = 0, follow: bool = False, kind: str = ""
    ) -> AsyncGenerator[types_pb2.Event, None]:
        """Yield the `latest` events (0 means 100), or all events starting at `from_sequence`.

        With `follow`, wait for new events indefinitely and resume on another master after a failure.

        Raises:
            Overloaded: Unread events have already been dropped from the event log.
        """
        request = cluster_pb2.StreamEventsRequest(from_sequence=from_sequence, latest=latest, follow=follow, kind=kind)
        failing_since_s: float | None = None
        """When the stream started failing, or None while it is healthy."""
        loop = asyncio.get_running_loop()
        while True:
            link = await self._masters.any()
            try:
                async for response in self._read_events(link, request):
                    failing_since_s = None
                    for event in response.events:
                        request.from_sequence, request.continues = event.sequence + 1, True
                        yield event
                if not follow:
                    return
            except CoordinatorError as error:
                failing_since_s = loop.time() if failing_since_s is None else failing_since_s
                if not may_retry(error) or loop.time() - failing_since_s > self._masters.timeout_s:
                    raise
            await asyncio.sleep(0.1)

    async def _read_events(
        self, link: Link, request: cluster_pb2.StreamEventsRequest
    ) -> AsyncGenerator[cluster_pb2.StreamEventsResponse, None]:
        timeout_s = None if request.follow else self._masters.timeout_s
        stream = link.cluster.StreamEvents(request, timeout=timeout_s)
        try:
            with translate_rpc_errors(link.address):
                async for response in stream:
                    yield response
        finally:
            stream.cancel()

    async def backup(self) -> AsyncGenerator[cluster_pb2.BackupResponse, None]:
        """Yield the masters' state as the parts of a backup file. The first part holds the metadata.

        A backup cannot be resumed: start again after any exception.

        Raises:
            TimedOut: The next part did not arrive within the client's timeout.
        """
        link = await self._masters.any()
        stream = link.cluster.Backup(cluster_pb2.BackupRequest())
        parts = aiter(stream)
        try:
            with translate_rpc_errors(link.address):
                while True:
                    async with asyncio.timeout(self._masters.timeout_s):
                        part = await anext(parts, None)
                    if part is None:
                        return
                    yield part
        except TimeoutError:
            raise TimedOut(f"master {link.address} sent nothing for {self._masters.timeout_s:g} s") from None
        finally:
            stream.cancel()


class ClusterClient(Blocking[AsyncClusterClient]):
    """A blocking client that any number of threads may share. See `connect`."""

    def __init__(
        self, addresses: Sequence[str], *, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None
    ) -> None:
        """Create a client for the given masters, without discovery. Without credentials it uses plaintext."""
        client = AsyncClusterClient(addresses, timeout_s=timeout_s, credentials=credentials)
        super().__init__(client, LoopThread("cluster-client", client.close))
        self.masters = admin.MastersClient(client.masters, self._loop)
        self.nodes = admin.NodesClient(client.nodes, self._loop)
        self.shards = admin.ShardsClient(client.shards, self._loop)
        self.moves = admin.MovesClient(client.moves, self._loop)
        self.instances = provisioning.InstancesClient(client.instances, self._loop)
        self.join_tokens = enrolment.JoinTokensClient(client.join_tokens, self._loop)
        self.metrics = monitoring.MetricsClient(client.metrics, self._loop)
        self.bottlenecks = bottlenecks.BottlenecksClient(client.bottlenecks, self._loop)
        self.scaling = scaling.ScalingClient(client.scaling, self._loop)
        self.alerts = alerts.AlertsClient(client.alerts, self._loop)
        self.access = access.AccessClient(client.access, self._loop)
        self.tokens = tokens.TokensClient(client.tokens, self._loop)
        self.state = StateClient(client.state, self._loop)
        self.quotas = quotas.QuotasClient(client.quotas, self._loop)
        self.tasks = tasks.TasksClient(client.tasks, self._loop)
        self.queues = tasks.QueuesClient(client.queues, self._loop)
        self.pools = tasks.PoolsClient(client.pools, self._loop)
        self.cron = cron.CronClient(client.cron, self._loop)

    def close(self) -> None:
        """Close all connections and stop the background thread. Safe to call more than once."""
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    status = blocking(AsyncClusterClient.status)
    change_settings = blocking(AsyncClusterClient.change_settings)
    events = blocking_iterator(AsyncClusterClient.events)
    backup = blocking_iterator(AsyncClusterClient.backup)


def connect(
    addresses: str | Sequence[str] = (),
    *,
    config: StrPath | None = None,
    credentials: Credentials | StrPath | None = None,
    identity: str = "",
    timeout_s: float = TIMEOUT_S,
) -> ClusterClient:
    """Find a cluster and return a blocking client, for use in `with`. Connections open on first use.

    Args:
        addresses: The host:port of one or more masters. Defaults to the masters in the configuration.
        config: A configuration file. Defaults to $CLUSTER_CONFIG, then ./cluster.toml or the running quickstart.
        credentials: A certificate directory, or loaded credentials. Defaults to $CLUSTER_CERTIFICATES, then the
            directory in the configuration.
        identity: The certificate to use if the directory holds several, as NAME or ROLE-NAME.
        timeout_s: The default time limit of each call, including retries.

    Raises:
        ConfigError: The configuration or the certificate is missing or invalid.
    """
    addresses, credentials = _resolve(addresses, config, credentials, identity)
    return ClusterClient(addresses, timeout_s=timeout_s, credentials=credentials)


def connect_async(
    addresses: str | Sequence[str] = (),
    *,
    config: StrPath | None = None,
    credentials: Credentials | StrPath | None = None,
    identity: str = "",
    timeout_s: float = TIMEOUT_S,
) -> AsyncClusterClient:
    """Find a cluster and return an asyncio client, for use in `async with`. See `connect` for the arguments."""
    addresses, credentials = _resolve(addresses, config, credentials, identity)
    return AsyncClusterClient(addresses, timeout_s=timeout_s, credentials=credentials)


def _resolve(
    addresses: str | Sequence[str], config: StrPath | None, credentials: Credentials | StrPath | None, identity: str
) -> tuple[Sequence[str], Credentials | None]:
    addresses = (addresses,) if isinstance(addresses, str) else tuple(addresses)
    if isinstance(credentials, Credentials):
        return ClusterLocator(config, addresses).masters()[0], credentials
    locator = ClusterLocator(config, addresses, credentials, identity)
    return locator.masters()[0], locator.credentials()
