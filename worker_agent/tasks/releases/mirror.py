"""Keep the current archive of every app on a shard worker, so that no single shard is needed to start an instance."""

from __future__ import annotations

import asyncio
import logging

from coordinator.apps.deployments.client import get_deployment
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.masters import Masters
from coordinator.fleet.tasks.catalog_cache import CatalogCache
from worker_agent.tasks.releases.store import ReleaseStore

RETRY_S = 5.0

_log = logging.getLogger(__name__)


class ReleaseMirror:
    """Follows the catalog."""

    def __init__(self, store: ReleaseStore, masters: Masters, catalog: CatalogCache) -> None:
        self._store = store
        self._masters = masters
        self._catalog = catalog
        self._hashes_by_app: dict[str, str] = {}
        store.keepers.append(self._hashes_by_app.values)

    async def run(self) -> None:
        """Run until cancelled."""
        mirrored: dict[str, int] = {}
        while True:
            catalog = self._catalog.current
            numbers = dict(catalog.releases)
            if numbers == mirrored:
                await self._catalog.wait_for_change(catalog)
                continue
            results = [await self._mirror(app) for app in numbers]
            if all(results):
                mirrored = numbers
                await self._store.prune()
            else:
                await asyncio.sleep(RETRY_S)

    async def _mirror(self, app: str) -> bool:
        try:
            deployment = await get_deployment(self._masters, app)
            archive_hash = deployment.release.archive_hash
            self._hashes_by_app[app] = archive_hash
            if archive_hash:
                await self._store.obtain(archive_hash)
        except CoordinatorError as error:
            _log.debug("cannot copy the release of %s: %s; retrying", app, error)
            return False
        return True
