"""The client namespace for the apps that workers run."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import app_pb2, cluster_pb2, release_pb2, types_pb2
from coordinator.api.v1.app_pb2_grpc import AppServiceStub
from coordinator.api.v1.release_pb2_grpc import ReleaseServiceStub
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Connection, Namespace
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.workers import WorkerLink

GRACE_S = 600.0
RELOAD_TIMEOUT_S = 600.0
WORKER_TIMEOUT_S = 10.0


class AsyncDeploymentsClient(Namespace):
    """`cluster.deployments`: what is deployed, and what each worker runs. To deploy, use `clusterctl deploy`."""

    async def list(self) -> Sequence[records.AppReleases]:
        """Return each app with its releases, the names of its variables, and the release on each of its instances."""
        request = release_pb2.ListReleasesRequest()
        response = await self._masters.call(lambda link: link.stub(ReleaseServiceStub).ListReleases, request)
        return [from_proto(records.AppReleases, app) for app in response.apps]

    async def get(self, worker_id: str) -> records.WorkerApp:
        """Ask a worker what it runs. `app` is empty if it runs none. It needs an operator's certificate.

        Args:
            worker_id: The worker's id.

        Raises:
            Refused: There is no such worker.
            Unreachable: The worker is not running.
        """
        link = await connect_worker(self._connection, worker_id)
        request = app_pb2.GetAppRequest()
        with single_attempt(link.address, request):
            app = await AppServiceStub(link.channel).GetApp(request, timeout=WORKER_TIMEOUT_S)
        return from_proto(records.WorkerApp, app)

    async def reload(
        self, worker_id: str, *, grace_s: float = GRACE_S, timeout_s: float = RELOAD_TIMEOUT_S
    ) -> AsyncGenerator[records.ReloadProgress]:
        """Have a worker serve the app as it is on its disk now, and yield each stage. The last one is "serving".

        `clusterctl dev` does this after each edit. It needs an operator's certificate, and an app without a release.
        Closing the generator early abandons the reload.

        Args:
            worker_id: The worker's id.
            grace_s: How long running attempts may go on with the old code. They then stop between steps.
            timeout_s: The time for the import, the startup hooks and the health checks.

        Raises:
            Refused: The new version has failed, and the old one goes on. The message says why.
            Unreachable: The worker is not running.
            TimedOut: The reload was abandoned, unless it had just ended.
        """
        link = await connect_worker(self._connection, worker_id)
        request = app_pb2.ReloadAppRequest(grace_s=grace_s)
        stream = AppServiceStub(link.channel).ReloadApp(request, timeout=timeout_s)
        link.streams += 1
        try:
            with single_attempt(link.address, request):
                async for progress in stream:
                    yield from_proto(records.ReloadProgress, progress)
        finally:
            link.streams -= 1
            stream.cancel()


class DeploymentsClient(BlockingNamespace[AsyncDeploymentsClient]):
    """The blocking form of `AsyncDeploymentsClient`."""

    _ASYNC = AsyncDeploymentsClient

    list = blocking(AsyncDeploymentsClient.list)
    get = blocking(AsyncDeploymentsClient.get)
    reload = blocking_iterator(AsyncDeploymentsClient.reload, reads_ahead=False)


async def get_deployment(masters: Masters, app: str, timeout_s: float | None = None) -> release_pb2.Deployment:
    """Return an app's current release, with its secret variables. Raises CoordinatorError."""
    request = release_pb2.GetDeploymentRequest(app=app)
    return await masters.call(lambda link: link.stub(ReleaseServiceStub).GetDeployment, request, timeout_s)


async def connect_worker(connection: Connection, worker_id: str) -> WorkerLink:
    """Connect to a shard worker or an instance. Raises Refused if there is none, or Unreachable."""
    response = await connection.masters.call(lambda link: link.cluster.ListNodes, cluster_pb2.ListNodesRequest())
    for view in response.nodes:
        node = view.node
        if node.id == worker_id and node.state != types_pb2.NODE_STATE_LEFT:
            links = connection.instances if node.is_stateless else connection.workers
            return await links.connect(node.grpc_address, WORKER_TIMEOUT_S)
    raise Refused(RefusalReason.NOT_FOUND, f"there is no worker {worker_id[:100]!r}; see `clusterctl nodes list`")
