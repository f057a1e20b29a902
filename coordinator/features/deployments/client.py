"""The client namespace for the apps that workers run."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import app_pb2, cluster_pb2, types_pb2
from coordinator.api.v1.app_pb2_grpc import AppServiceStub
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.workers import WorkerLink

GRACE_S = 600.0
RELOAD_TIMEOUT_S = 600.0
WORKER_TIMEOUT_S = 10.0


class AsyncDeploymentsClient(Namespace):
    """`cluster.deployments`: the app of each worker. It needs an operator's certificate."""

    async def get(self, worker_id: str, *, address: str = "") -> records.WorkerApp:
        """Return what a worker runs, and where it loads that from. `app` is empty if it runs none.

        Args:
            worker_id: The worker's id.
            address: Ask whichever worker listens at this "host:port", instead of at the address that it advertises.

        Raises:
            Refused: There is no such worker.
            Unreachable: The worker is not running.
        """
        link = await self._connect(worker_id, address)
        with translate_rpc_errors(link.address):
            app = await AppServiceStub(link.channel).GetApp(app_pb2.GetAppRequest(), timeout=WORKER_TIMEOUT_S)
        return from_proto(records.WorkerApp, app)

    async def reload(
        self, worker_id: str, *, grace_s: float = GRACE_S, timeout_s: float = RELOAD_TIMEOUT_S
    ) -> AsyncGenerator[records.ReloadProgress, None]:
        """Have a worker serve the app as it is on its disk now, and yield each stage. The last one is "serving".

        Closing the generator before that abandons the reload.

        Args:
            worker_id: The worker's id.
            grace_s: How long running attempts may go on with the old code. They then stop between steps.
            timeout_s: The time for the import, the startup hooks and the health checks.

        Raises:
            Refused: The new version has failed, and the old one goes on. The message says why.
            Unreachable: The worker is not running.
            TimedOut: The reload was abandoned, unless it had just ended.
        """
        link = await self._connect(worker_id)
        request = app_pb2.ReloadAppRequest(grace_s=grace_s)
        stream = AppServiceStub(link.channel).ReloadApp(request, timeout=timeout_s)
        link.streams += 1
        try:
            with translate_rpc_errors(link.address):
                async for progress in stream:
                    yield from_proto(records.ReloadProgress, progress)
        finally:
            link.streams -= 1
            stream.cancel()

    async def _connect(self, worker_id: str, address: str = "") -> WorkerLink:
        request = cluster_pb2.ListNodesRequest()
        response = await self._masters.call(lambda link: link.cluster.ListNodes, request)
        for view in response.nodes:
            node = view.node
            if node.id == worker_id and node.state != types_pb2.NODE_STATE_LEFT:
                links = self._connection.instances if node.is_stateless else self._workers
                return await links.connect(address or node.grpc_address, WORKER_TIMEOUT_S)
        raise Refused(RefusalReason.NOT_FOUND, f"there is no worker {worker_id[:100]!r}; see `clusterctl nodes list`")


class DeploymentsClient(BlockingNamespace[AsyncDeploymentsClient]):
    """The blocking form of `AsyncDeploymentsClient`."""

    _ASYNC = AsyncDeploymentsClient

    get = blocking(AsyncDeploymentsClient.get)
    reload = blocking_iterator(AsyncDeploymentsClient.reload)
