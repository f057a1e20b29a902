"""Calls that only the cluster's own programs make. They use protobuf messages, and may change in any release."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from coordinator.api import records
from coordinator.api.v1 import catalog_pb2, state_pb2, token_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceStub
from coordinator.api.v1.token_pb2_grpc import TokenServiceStub
from coordinator.common.model.errors import CoordinatorError, Expired, OutcomeUnknown
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.workers import WorkerLink


class AsyncInternalClient(Namespace):
    """`cluster.internal`: for workers, the dashboard and `clusterctl backup`."""

    async def send_state(self, request: state_pb2.ReadRequest | state_pb2.WriteRequest | state_pb2.ScanRequest) -> Any:
        """Send a protobuf request with the usual routing and retries, and return the protobuf response."""
        return await self._connection.state_calls.call(request, self._masters.timeout_s)

    async def export_shard(self, from_hash: int) -> AsyncGenerator[state_pb2.ExportUsersResponse]:
        """Yield a snapshot of the users from a key hash to the end of its shard. The time limit applies to each batch.

        Raises:
            OutcomeUnknown: The export was interrupted. Discard its batches and start it again.
        """
        request = state_pb2.ExportUsersRequest(from_hash=from_hash, accepts_gaps=True)

        async def start(link: WorkerLink, attempt_s: float) -> tuple[str, Any, state_pb2.ExportUsersResponse]:
            stream = link.state.ExportUsers(request)
            return link.address, stream, await _read_export(link.address, request, stream, attempt_s)

        timeout_s = self._masters.timeout_s
        address, stream, batch = await self._connection.state_calls.call_primary(
            from_hash, start, timeout_s, request=request
        )
        try:
            while batch:
                yield batch
                batch = await _read_export(address, request, stream, timeout_s)
        except CoordinatorError as error:
            if may_retry(error):
                raise OutcomeUnknown(f"export interrupted: {error}") from None
            raise
        finally:
            stream.cancel()

    async def import_users(
        self, shard: records.Shard, users: Sequence[state_pb2.UserItems], *, timeout_s: float | None = None
    ) -> None:
        """Load one exported batch into a shard. Raises Refused unless the shard is still being restored."""
        request = state_pb2.ImportUsersRequest(
            shard_id=shard.id, from_hash=shard.lo, backup_id=shard.restoring_from, users=users
        )
        await self._connection.state_calls.call_primary(
            shard.lo,
            lambda link, attempt_s: link.state.ImportUsers(request, timeout=attempt_s),
            timeout_s or self._masters.timeout_s,
            request=request,
        )

    async def register_app(self, request: catalog_pb2.RegisterAppRequest) -> None:
        """Record what an instance offers. Workers call this at start-up. Raises Refused for an invalid definition."""
        unique = catalog_pb2.RegisterAppRequest(request_id=new_request_id())
        unique.MergeFrom(request)
        await self._masters.call(lambda link: link.stub(CatalogServiceStub).RegisterApp, unique)

    async def sync_tokens(self, known_digest: bytes = b"") -> token_pb2.SyncTokensResponse:
        """Fetch the tokens with their hashes, unless the digest is unchanged. Used by `TokenVerifier`."""
        request = token_pb2.SyncTokensRequest(known_digest=known_digest)
        return await self._masters.call(lambda link: link.stub(TokenServiceStub).SyncTokens, request)


class InternalClient(BlockingNamespace[AsyncInternalClient]):
    """The blocking form of `AsyncInternalClient`."""

    _ASYNC = AsyncInternalClient

    export_shard = blocking_iterator(AsyncInternalClient.export_shard, reads_ahead=False)
    import_users = blocking(AsyncInternalClient.import_users)
    send_state = blocking(AsyncInternalClient.send_state)
    register_app = blocking(AsyncInternalClient.register_app)
    sync_tokens = blocking(AsyncInternalClient.sync_tokens)


async def _read_export(address: str, request: state_pb2.ExportUsersRequest, stream: Any, timeout_s: float) -> Any:
    """Return the next batch, or gRPC's falsy EOF at the end. A timeout cancels the stream."""
    try:
        with single_attempt(address, request):
            async with asyncio.timeout(timeout_s):
                return await stream.read()
    except TimeoutError:
        raise Expired(f"worker at {address} sent nothing for {timeout_s:.1f} s") from None
