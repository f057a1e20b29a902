"""The cluster client, in asyncio and blocking form, and the functions that create one.

Methods raise the exceptions that `coordinator.client` exports. Mutating methods take a `request_id` and generate one by
default, so the client's retries never apply a change twice. Pass your own ID to retry safely yourself, for example
after a crash. The masters deduplicate the newest 65,536 requests for about 10 minutes; a later retry may apply again.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

from coordinator.client.state import AsyncStateClient, StateClient
from coordinator.common.feature_list import resolve
from coordinator.common.rpc.admin import AdminClient, AsyncAdminClient
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.locator import ClusterLocator, StrPath
from coordinator.common.tls.credentials import Credentials

if TYPE_CHECKING:
    from coordinator.apps.connections.client import AsyncConnectionsClient, ConnectionsClient
    from coordinator.apps.deployments.client import AsyncDeploymentsClient, DeploymentsClient
    from coordinator.apps.residents.client import AsyncResidentsClient, ResidentsClient
    from coordinator.apps.schedules.client import SchedulesClient
    from coordinator.apps.secrets.client import AsyncSecretsClient, SecretsClient
    from coordinator.apps.threads.client import AsyncThreadsClient, ThreadsClient
    from coordinator.apps.users.client import AsyncUsersClient, UsersClient
    from coordinator.client.internal import InternalClient
    from coordinator.features.auth.access.client import AccessClient, AsyncAccessClient
    from coordinator.features.auth.enrolment.client import AsyncJoinTokensClient, JoinTokensClient
    from coordinator.features.auth.tokens.client import AsyncTokensClient, TokensClient
    from coordinator.features.blobs.client import AsyncBlobsClient, BlobsClient
    from coordinator.features.cron.client import AsyncCronClient, CronClient
    from coordinator.fleet.monitoring.alerts.client import AlertsClient, AsyncAlertsClient
    from coordinator.fleet.monitoring.client import AsyncMetricsClient, MetricsClient
    from coordinator.fleet.quotas.client import QuotasClient
    from coordinator.fleet.scaling.autoscaling.client import AsyncScalingClient, ScalingClient
    from coordinator.fleet.scaling.bottlenecks.client import AsyncBottlenecksClient, BottlenecksClient
    from coordinator.fleet.scaling.provisioning.client import AsyncInstancesClient, InstancesClient
    from coordinator.fleet.tasks.client import PoolsClient, QueuesClient, TasksClient

TIMEOUT_S = 10.0
NAMESPACES: list[str] = []
"""The class of each namespace, as "module:name"."""


def _on_first_use(target: str) -> Any:
    """Declare a namespace whose class, "module:name", is imported on first use. Workers and most programs use few."""
    NAMESPACES.append(target)

    def create(client: AsyncClusterClient | ClusterClient) -> Any:
        return client._connection.shared(resolve(target))

    return cached_property(create)


class AsyncClusterClient(AsyncAdminClient):
    """An asyncio client, bound to the event loop that first uses it. See `connect_async`."""

    blobs: AsyncBlobsClient = _on_first_use("coordinator.features.blobs.client:AsyncBlobsClient")
    deployments: AsyncDeploymentsClient = _on_first_use("coordinator.apps.deployments.client:AsyncDeploymentsClient")
    residents: AsyncResidentsClient = _on_first_use("coordinator.apps.residents.client:AsyncResidentsClient")
    secrets: AsyncSecretsClient = _on_first_use("coordinator.apps.secrets.client:AsyncSecretsClient")
    connections: AsyncConnectionsClient = _on_first_use("coordinator.apps.connections.client:AsyncConnectionsClient")
    threads: AsyncThreadsClient = _on_first_use("coordinator.apps.threads.client:AsyncThreadsClient")
    users: AsyncUsersClient = _on_first_use("coordinator.apps.users.client:AsyncUsersClient")
    cron: AsyncCronClient = _on_first_use("coordinator.features.cron.client:AsyncCronClient")
    metrics: AsyncMetricsClient = _on_first_use("coordinator.fleet.monitoring.client:AsyncMetricsClient")
    alerts: AsyncAlertsClient = _on_first_use("coordinator.fleet.monitoring.alerts.client:AsyncAlertsClient")
    scaling: AsyncScalingClient = _on_first_use("coordinator.fleet.scaling.autoscaling.client:AsyncScalingClient")
    instances: AsyncInstancesClient = _on_first_use(
        "coordinator.fleet.scaling.provisioning.client:AsyncInstancesClient"
    )
    bottlenecks: AsyncBottlenecksClient = _on_first_use(
        "coordinator.fleet.scaling.bottlenecks.client:AsyncBottlenecksClient"
    )
    access: AsyncAccessClient = _on_first_use("coordinator.features.auth.access.client:AsyncAccessClient")
    tokens: AsyncTokensClient = _on_first_use("coordinator.features.auth.tokens.client:AsyncTokensClient")
    join_tokens: AsyncJoinTokensClient = _on_first_use(
        "coordinator.features.auth.enrolment.client:AsyncJoinTokensClient"
    )

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float = TIMEOUT_S,
        credentials: Credentials | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Create a client for the given masters, without discovery. Without credentials it uses plaintext."""
        # Every worker uses these, and must not import them while it serves. A blocking client may need none of them.
        from coordinator.apps.schedules.client import AsyncSchedulesClient
        from coordinator.client.internal import AsyncInternalClient
        from coordinator.fleet.quotas.client import AsyncQuotasClient
        from coordinator.fleet.tasks.client import AsyncPoolsClient, AsyncQueuesClient, AsyncTasksClient, open_router

        connection = Connection(addresses, timeout_s=timeout_s, credentials=credentials, rng=rng)
        super().__init__(connection)
        self.state = connection.shared(AsyncStateClient)
        self.tasks = connection.shared(AsyncTasksClient)
        self.queues = connection.shared(AsyncQueuesClient)
        self.pools = connection.shared(AsyncPoolsClient)
        self.schedules = connection.shared(AsyncSchedulesClient)
        self.quotas = connection.shared(AsyncQuotasClient)
        self.internal = connection.shared(AsyncInternalClient)
        self.task_router = connection.shared(open_router)
        self.master_connections = connection.masters
        """For the components of a daemon, which share these connections."""
        self.worker_connections = connection.workers
        self.state_calls = connection.state_calls

    async def close(self) -> None:
        """Close all connections. Calls in progress fail."""
        await self._connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()


class ClusterClient(AdminClient):
    """A blocking client that any number of threads may share. See `connect`."""

    tasks: TasksClient = _on_first_use("coordinator.fleet.tasks.client:TasksClient")
    queues: QueuesClient = _on_first_use("coordinator.fleet.tasks.client:QueuesClient")
    pools: PoolsClient = _on_first_use("coordinator.fleet.tasks.client:PoolsClient")
    schedules: SchedulesClient = _on_first_use("coordinator.apps.schedules.client:SchedulesClient")
    quotas: QuotasClient = _on_first_use("coordinator.fleet.quotas.client:QuotasClient")
    internal: InternalClient = _on_first_use("coordinator.client.internal:InternalClient")
    blobs: BlobsClient = _on_first_use("coordinator.features.blobs.client:BlobsClient")
    deployments: DeploymentsClient = _on_first_use("coordinator.apps.deployments.client:DeploymentsClient")
    residents: ResidentsClient = _on_first_use("coordinator.apps.residents.client:ResidentsClient")
    secrets: SecretsClient = _on_first_use("coordinator.apps.secrets.client:SecretsClient")
    connections: ConnectionsClient = _on_first_use("coordinator.apps.connections.client:ConnectionsClient")
    threads: ThreadsClient = _on_first_use("coordinator.apps.threads.client:ThreadsClient")
    users: UsersClient = _on_first_use("coordinator.apps.users.client:UsersClient")
    cron: CronClient = _on_first_use("coordinator.features.cron.client:CronClient")
    metrics: MetricsClient = _on_first_use("coordinator.fleet.monitoring.client:MetricsClient")
    alerts: AlertsClient = _on_first_use("coordinator.fleet.monitoring.alerts.client:AlertsClient")
    scaling: ScalingClient = _on_first_use("coordinator.fleet.scaling.autoscaling.client:ScalingClient")
    instances: InstancesClient = _on_first_use("coordinator.fleet.scaling.provisioning.client:InstancesClient")
    bottlenecks: BottlenecksClient = _on_first_use("coordinator.fleet.scaling.bottlenecks.client:BottlenecksClient")
    access: AccessClient = _on_first_use("coordinator.features.auth.access.client:AccessClient")
    tokens: TokensClient = _on_first_use("coordinator.features.auth.tokens.client:TokensClient")
    join_tokens: JoinTokensClient = _on_first_use("coordinator.features.auth.enrolment.client:JoinTokensClient")

    def __init__(
        self,
        masters: Sequence[str] | Connection,
        *,
        timeout_s: float = TIMEOUT_S,
        credentials: Credentials | None = None,
    ) -> None:
        """Create a client for the masters at these addresses, without discovery. Without credentials it uses plaintext.

        `clusterctl` passes its connection instead, which already has a timeout and credentials.
        """
        if isinstance(masters, Connection):
            connection = masters
        else:
            connection = Connection(masters, timeout_s=timeout_s, credentials=credentials)
        super().__init__(connection)
        self._connection = connection
        self.state = StateClient(connection)

    def close(self) -> None:
        """Close all connections, and wait up to 2 s for the background thread to end. Safe to call more than once."""
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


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
        timeout_s: The default time limit of each call in seconds, including retries.

    Raises:
        ConfigError: The configuration or the certificate is missing or invalid.

    Examples:
        ```python
        with connect() as cluster:
            print(cluster.tasks.submit(chat, {"message": "hi"}, user="ann").result())
        ```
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
    """Find a cluster and return an asyncio client, for use in `async with`. The defaults are those of `connect`.

    Args:
        addresses: The host:port of one or more masters.
        config: A configuration file.
        credentials: A certificate directory, or loaded credentials.
        identity: The certificate to use if the directory holds several, as NAME or ROLE-NAME.
        timeout_s: The default time limit of each call in seconds, including retries.

    Raises:
        ConfigError: The configuration or the certificate is missing or invalid.
    """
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
