"""The calls of a deployment, in blocking form. They carry secrets and archives, so the public client omits them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from coordinator.api.v1 import release_pb2
from coordinator.api.v1.app_pb2 import CheckModelsRequest, TrialResult
from coordinator.api.v1.app_pb2_grpc import AppServiceStub
from coordinator.api.v1.release_pb2 import AppReleases, Deployment
from coordinator.api.v1.release_pb2_grpc import ReleaseServiceStub
from coordinator.apps.deployments.client import RELOAD_TIMEOUT_S, connect_worker, get_deployment
from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.outcomes import single_attempt

if TYPE_CHECKING:
    from coordinator.api.v1.app_pb2_grpc import AppServiceAsyncStub


COMMIT_TIMEOUT_S = 30.0
"""It outlasts an election, so that the proof need not be repeated."""


class DeployCalls:
    """Get it with `session.client`. Methods raise CoordinatorError."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._masters = connection.masters
        self._thread = connection.thread
        self._storage = ArchiveStorage(connection.state_calls)

    def apps(self) -> list[AppReleases]:
        """Return every app's releases and instances."""
        request = release_pb2.ListReleasesRequest()
        call = self._masters.call(lambda link: link.stub(ReleaseServiceStub).ListReleases, request)
        return list(self._thread.run(call).apps)

    def releases_of(self, app: str) -> AppReleases:
        """Return one app's releases and instances."""
        return next((each for each in self.apps() if each.app == app), AppReleases(app=app))

    def current(self, app: str) -> Deployment:
        """Return an app's current release and variables."""
        return self._thread.run(get_deployment(self._masters, app))

    def download(self, archive_hash: str) -> bytes:
        """Return a stored archive."""
        return self._thread.run(self._storage.fetch(archive_hash))

    def upload(self, archive: bytes, deployment: Deployment) -> None:
        """Store a deployment's archive, unless it is empty."""
        if archive:
            self._thread.run(self._storage.store(archive, app=deployment.app, number=deployment.release.number))

    def try_on(self, worker_id: str, deployment: Deployment, timeout_s: float) -> TrialResult:
        """Have a worker start and check an uploaded release. Raises Refused if that fails."""
        return self._call_worker(worker_id, deployment, lambda stub: stub.TryRelease(deployment, timeout=timeout_s))

    def check_models(self, worker_id: str, models: Sequence[str]) -> str:
        """Have a worker try models with its app's settings and keys, and return the findings as JSON."""
        request = CheckModelsRequest(models=models)
        response = self._call_worker(
            worker_id, request, lambda stub: stub.CheckModels(request, timeout=RELOAD_TIMEOUT_S)
        )
        return response.findings_json

    def _call_worker[T](
        self, worker_id: str, request: object, send: Callable[[AppServiceAsyncStub], Awaitable[T]]
    ) -> T:
        async def call() -> T:
            link = await connect_worker(self._connection, worker_id)
            link.streams += 1
            try:
                with single_attempt(link.address, request):
                    return await send(AppServiceStub(link.channel))
            finally:
                link.streams -= 1

        return self._thread.run(call())

    def commit(self, deployment: Deployment) -> None:
        """Make an uploaded release current. Raises Refused if another deployment has come first."""
        request = release_pb2.DeployRequest(deployment=deployment, request_id=new_request_id())
        self._thread.run(
            self._masters.call(lambda link: link.stub(ReleaseServiceStub).Deploy, request, COMMIT_TIMEOUT_S)
        )

    def prune(self, app: str) -> None:
        """Delete the archives that have left a deployed app's history. A failure leaves that to the next deployment."""
        with suppress(CoordinatorError):
            hashes_by_number = {each.number: each.archive_hash for each in self.releases_of(app).releases}
            self._thread.run(self._storage.prune(app, hashes_by_number))
