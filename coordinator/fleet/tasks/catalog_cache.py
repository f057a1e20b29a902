"""A cache of the task catalog. Once filled, it keeps answering while the masters are unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from coordinator.api.v1 import catalog_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceStub
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.rpc.digests import CATALOG
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.masters import Consistency, Masters
from coordinator.common.rpc.table_cache import TableCache, read_or_stale
from coordinator.common.runtime.shielding import shield

AGE_S_MAX = 2.0
FETCH_PAUSE_S = 0.05


class CatalogCache(TableCache):
    """Shares and rate-limits catalog fetches. Bound to one event loop."""

    def __init__(self, masters: Masters) -> None:
        super().__init__(CATALOG, masters.digests, interval_s=AGE_S_MAX, pause_s=FETCH_PAUSE_S)
        self._masters = masters
        self._version: int | None = None
        self.instance_id = ""
        """The only instance to include in fetched catalogs, or "" for all. A worker sets it before the first fetch."""
        self.current = catalog_pb2.Catalog()
        """The latest catalog; empty before the first fetch. It is replaced, never modified."""
        self.on_change: Callable[[], None] = lambda: None
        """Called as soon as `current` has been replaced."""

    async def get(self, is_complete: Callable[[catalog_pb2.Catalog], bool] = lambda _: True) -> catalog_pb2.Catalog:
        """Return the cached catalog, refreshing it in the background if it is old.

        Waits for a fetch on first use, or if `is_complete` rejects the cached catalog. Only first use can raise.
        """
        if self._version is None:
            return await self.refresh()
        now_s = asyncio.get_running_loop().time()
        if self.is_due():
            self.start_fetch()
        # A fetch that started before this call may miss a registration that the caller has seen.
        while not is_complete(self.current):
            await asyncio.wait([fetch := self.start_fetch()])
            if self._fetched_at_s >= now_s or fetch.cancelled():
                break
        return self.current

    async def submit_with_definition[T](self, task: str, submit: Callable[[catalog_pb2.Catalog], Awaitable[T]]) -> T:
        """Return `submit(catalog)`, for a caller that builds a task's arguments from its definition.

        The cache may be older than a deploy. So an invalid request is built again if the definition has changed.
        """
        catalog = await self.get(lambda each: task in each.tasks)

        def has_changed(newer: catalog_pb2.Catalog) -> bool:
            return newer.tasks.get(task) != catalog.tasks.get(task)

        try:
            return await submit(catalog)
        except InvalidRequest:
            if task not in catalog.tasks or not has_changed(await self.get(has_changed)):
                raise
        return await submit(self.current)

    async def refresh(self) -> catalog_pb2.Catalog:
        """Fetch the catalog, or join the fetch in progress. Raises the same errors as `read_or_stale`."""
        await shield(self.start_fetch())
        return self.current

    async def wait_for_change(self, known: catalog_pb2.Catalog) -> None:
        """Return once `current` is no longer `known`. Fetches whenever that is due, and waits through outages."""
        while self.current is known:
            updated = self.updated
            await self._digests.wait_for_poll(self._name, self._digest, self._interval_s, updated)
            if not updated.is_set():
                await asyncio.wait([self.start_fetch()])

    def start_fetch(self) -> asyncio.Task[None]:
        check_not_forked()
        return super().start_fetch()

    async def _update(self) -> None:
        response, is_stale = await read_or_stale(self._masters, self._request, is_first=self._version is None)
        if is_stale and response.version < (self._version or 0):
            return
        self._version, self._digest = response.version, response.digest
        if response.HasField("catalog"):
            self.current = response.catalog
            self.on_change()

    async def _request(self, consistency: Consistency, timeout_s: float) -> catalog_pb2.GetCatalogResponse:
        request = catalog_pb2.GetCatalogRequest(
            consistency=consistency, known_version=self._version or 0, instance_id=self.instance_id
        )
        return await self._masters.call(lambda link: link.stub(CatalogServiceStub).GetCatalog, request, timeout_s)
