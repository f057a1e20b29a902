"""The masters, as a worker that follows their releases sees them. Use it in virtual time."""

import asyncio

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import Deployment, GetDeploymentRequest
from coordinator.common.model.errors import Unreachable


class FakeReleases:
    """Stands in for both `Masters` and `CatalogCache`."""

    def __init__(self) -> None:
        self.current = Catalog()
        self.is_down = False
        self._deployments: dict[str, Deployment] = {}
        self._changed = asyncio.Condition()

    async def deploy(self, deployment: Deployment, *, is_on_hold: bool = False) -> None:
        """Make a deployment current, and let the worker react."""
        self._deployments[deployment.app] = deployment
        numbers = {app: each.release.number for app, each in self._deployments.items()}
        async with self._changed:
            self.current = Catalog(releases=numbers, is_on_hold=is_on_hold)
            self._changed.notify_all()
        await asyncio.sleep(0.1)

    async def call(self, method: object, request: GetDeploymentRequest, timeout_s: float | None) -> Deployment:
        if self.is_down:
            raise Unreachable("no master answers")
        return self._deployments[request.app]

    async def get(self) -> Catalog:
        return self.current

    async def wait_for_change(self, known: Catalog) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: self.current is not known)
