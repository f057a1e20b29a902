"""A cache of the task catalog. Once filled, it keeps answering while the masters are unavailable."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from coordinator.api.v1 import catalog_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceStub
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.digests import CATALOG
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.masters import LINEARIZABLE, STALE, Consistency, Masters
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.shard_map import FETCH_PAUSE_S, LEADER_TIMEOUT_S, stale_timeout_s

AGE_S_MAX = 2.0


class CatalogCache:
    """Shares and rate-limits catalog fetches. Bound to one event loop."""

    def __init__(self, masters: Masters) -> None:
        self._masters = masters
        self._version: int | None = None
        self._digest = b""
        self._fetch: asyncio.Task[None] | None = None
        self._fetched_at_s = -math.inf
        self.instance_id = ""
        """A worker sets this before the first fetch, to omit the other instances."""
        self.current = catalog_pb2.Catalog()
        """The latest catalog; empty before the first fetch. It is replaced, never modified."""

    async def close(self) -> None:
        """Cancel any fetch in progress."""
        if self._fetch is not None:
            self._fetch.cancel()
            await asyncio.wait([self._fetch])

    async def get(self, is_complete: Callable[[catalog_pb2.Catalog], bool] = lambda _: True) -> catalog_pb2.Catalog:
        """Return the cached catalog, refreshing it in the background if it is old.

        Waits for a fetch on first use, or if `is_complete` rejects the cached catalog. Only first use can raise.
        """
        if self._version is None:
            return await self.refresh()
        now_s = asyncio.get_running_loop().time()
        if now_s > self._masters.digests.next_poll_s(CATALOG, self._digest, self._fetched_at_s, AGE_S_MAX):
            self._start_fetch()
        # A fetch that started before this call may miss a registration that the caller has seen.
        while not is_complete(self.current):
            await asyncio.wait([fetch := self._start_fetch()])
            if self._fetched_at_s >= now_s or fetch.cancelled():
                break
        return self.current

    async def refresh(self) -> catalog_pb2.Catalog:
        """Fetch the catalog, or join the fetch in progress. Raises the same errors as `Masters.call`."""
        await asyncio.shield(self._start_fetch())
        return self.current

    def _start_fetch(self) -> asyncio.Task[None]:
        check_not_forked()
        if self._fetch is None or self._fetch.done():
            self._fetch = asyncio.create_task(self._update())
            self._fetch.add_done_callback(lambda fetch: fetch.cancelled() or fetch.exception())
        return self._fetch

    async def _update(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(0.0, self._fetched_at_s + FETCH_PAUSE_S - loop.time()))
        self._fetched_at_s = loop.time()
        try:
            response = await self._request(LINEARIZABLE, LEADER_TIMEOUT_S)
        except CoordinatorError as error:
            if not may_retry(error):
                raise
            response = await self._request(STALE, stale_timeout_s(self._masters, is_first=self._version is None))
            if response.version < (self._version or 0):
                return
        self._version, self._digest = response.version, response.digest
        if response.HasField("catalog"):
            self.current = response.catalog

    async def _request(self, consistency: Consistency, timeout_s: float) -> catalog_pb2.GetCatalogResponse:
        request = catalog_pb2.GetCatalogRequest(
            consistency=consistency, known_version=self._version or 0, instance_id=self.instance_id
        )
        return await self._masters.call(lambda link: link.stub(CatalogServiceStub).GetCatalog, request, timeout_s)
