"""Serve the task catalog on the masters."""

from __future__ import annotations

import hashlib
import operator

from coordinator.api.v1 import catalog_pb2, cluster_pb2, command_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceServicer, add_CatalogServiceServicer_to_server
from coordinator.client import digests
from coordinator.machine.state import State
from coordinator.model.errors import Forbidden
from coordinator.security.interceptor import caller_of
from coordinator.serving import Call, Master, ServerPart, Service
from coordinator.tasks import catalog


class CatalogService(CatalogServiceServicer):
    """Any master answers. Registrations go through Raft."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._response = catalog_pb2.GetCatalogResponse()
        self._sources: tuple[object, ...] = (None,)
        """The immutable maps that `_response` was built from."""

    async def GetCatalog(self, request: catalog_pb2.GetCatalogRequest, context: Call) -> catalog_pb2.GetCatalogResponse:
        """Return the catalog, unless the caller already has this version."""
        response = self.encode(await self._master.read(request.consistency, context))
        if request.known_version == response.version:
            return catalog_pb2.GetCatalogResponse(version=response.version, digest=response.digest)
        return response

    def encode(self, state: State) -> catalog_pb2.GetCatalogResponse:
        """Return the catalog, which is built once per change."""
        sources = (state.nodes, *(table.of(state) for table in catalog.PART.tables))
        if not all(map(operator.is_, sources, self._sources)):
            # The version is a Raft index at which this catalog was current, so it is comparable between masters.
            self._response = catalog_pb2.GetCatalogResponse(catalog=catalog.build_catalog(state), version=state.index)
            content = self._response.catalog.SerializeToString(deterministic=True)
            self._response.digest, self._sources = hashlib.sha256(content).digest(), sources
        return self._response

    async def RegisterApp(
        self, request: catalog_pb2.RegisterAppRequest, context: Call
    ) -> catalog_pb2.RegisterAppResponse:
        """Record what an instance offers."""
        catalog.check_registration(request)  # Keeps oversized requests out of the log.
        if (caller := caller_of(context)) and caller.id != request.instance.id:
            raise Forbidden(f"{caller.uri} may not register an app for instance {request.instance.id!r}")
        partitions = {name: self._master.config.tasks.pool(name).partitions for name in catalog.pool_names(request)}
        command = command_pb2.Command(register_app=catalog_pb2.RegisterApp(app=request, partitions=partitions))
        await self._master.submit(command, request.request_id, context)
        return catalog_pb2.RegisterAppResponse()


def _fill_status(response: cluster_pb2.GetStatusResponse, state: State) -> None:
    response.pools = len(catalog.POOLS.of(state))


PART = ServerPart(
    services=[Service("coordinator.api.v1.CatalogService", CatalogService, add_CatalogServiceServicer_to_server)],
    cache_digests={digests.CATALOG: lambda master, state: master.shared(CatalogService).encode(state).digest},
    fill_status=_fill_status,
)
