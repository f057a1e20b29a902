"""BlobService: authorize each call, and keep transfers from crowding out small requests."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol

from coordinator.api.v1 import blob_pb2, blob_pb2_grpc
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.state_pb2 import Item, Mutation
from coordinator.api.v1.task_pb2 import TaskCredential
from coordinator.common.model.blob_layout import HEAD, RELEASES_KEY, USAGE, owner_of
from coordinator.common.model.errors import Forbidden, InvalidRequest, Overloaded
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.fingerprints import request_fingerprint
from coordinator.common.runtime.grpc.handlers import Context
from coordinator.common.runtime.token_bucket import TokenBucket
from coordinator.common.tls.certificates import Identity, Role
from coordinator.common.tls.interceptor import caller_of, constraints_of_caller
from coordinator.features.blobs.reference import (
    LINKS_MAX,
    NAME_PREFIX,
    PART_BYTES,
    Reference,
    name_key,
    parse_reference,
)
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.state.writes import check_user
from worker_agent.common.fair_lock import FairLock
from worker_agent.tasks.blobs.rights import check_may_name

DATA_BYTES_MAX = PART_BYTES + (2 << 10)
"""A part that does not compress grows slightly."""
PARTS_MAX = 1 << 31
OWNER_CALLS_MAX = 32
CALLS_MAX = 256
"""Calls in progress in each direction. Their parts take 64 MiB."""
CALL_COST_BYTES = PART_BYTES // 4
"""What a call with little or no data counts against the rate."""
LINK_COST_BYTES = 1 << 10
CATCH_UP_S = 0.005
"""How much of a late start the next call may make up for."""
BUSY_WRITE_SHARE = 1 / 4
"""The share of the transfer rate that uploads get while the worker serves other writes, which wait behind them at the
disks of all replicas. A download occupies no replica, and no write waits for it."""


class Caller(Protocol):
    """On whose behalf a call is made; see `Caller` in tasks/rpc/callers.py."""

    @property
    def kind(self) -> str: ...
    @property
    def scope(self) -> Scope: ...
    @property
    def task_id(self) -> str: ...
    def generation_of(self, user: str) -> int | None: ...


Identify = Callable[[Identity | None, TaskCredential, str, WorkerConstraints | None], Awaitable[Caller]]


class _TransferLimit:
    """Limits the calls of one direction, and spaces them evenly. Owners take turns."""

    def __init__(self, rows: BlobRows, busy_share: float = 1) -> None:
        self._rows = rows
        self._busy_share = busy_share
        self._fair_lock = FairLock()
        self._bucket = TokenBucket()
        self._calls = Counter[str]()

    async def run(self, owner: str, work: Callable[[], Awaitable[Any]], size_bytes: int = 0) -> Any:
        """Return the result of `work` after waiting in the queue. Raises Overloaded."""
        # An owner's first call may exceed the total, so that a few owners cannot lock the others out.
        limit = CALLS_MAX if self._calls[owner] else 2 * CALLS_MAX
        if self._calls[owner] >= OWNER_CALLS_MAX or self._calls.total() >= limit:
            raise Overloaded("too many blob transfers are waiting; try again later", retry_after_s=0.2)
        loop = asyncio.get_running_loop()
        self._calls[owner] += 1
        try:
            async with self._fair_lock.hold(owner):
                await asyncio.sleep(self._bucket.delay_s(loop.time()))
                bytes_per_s = self._rows.settings.bytes_per_s * (self._busy_share if self._rows.is_worker_busy else 1)
                # A timer that fires late on a busy event loop must not lower the rate further.
                self._bucket.set_rate(loop.time(), bytes_per_s, burst=CATCH_UP_S * bytes_per_s)
                self._bucket.take(loop.time(), max(size_bytes, CALL_COST_BYTES))
            return await work()
        finally:
            self._calls -= Counter([owner])


class BlobService(blob_pb2_grpc.BlobServiceServicer):
    """The methods are documented in blob.proto. `check_access` raises if a caller may not reach a user now."""

    def __init__(self, rows: BlobRows, identify: Identify, check_access: Callable[[Any, str], Awaitable[None]]) -> None:
        self._check_access = check_access
        self._rows = rows
        self._identify = identify
        self._writes = _TransferLimit(rows, BUSY_WRITE_SHARE)
        self._reads = _TransferLimit(rows)

    async def OpenBlob(self, request: blob_pb2.OpenBlobRequest, context: Context) -> blob_pb2.OpenBlobResponse:
        caller = await self._authorize(request, context, is_write=True)
        holder, owner = request.holder if request.HasField("holder") else None, _owner(request)
        if holder is not None and (
            holder.key or not holder.task_id or (caller.kind != "shard worker" and holder.task_id != caller.task_id)
        ):
            raise Forbidden("only a task may hold a blob, and only for itself; leave `holder` unset")
        size_bytes = request.size_bytes if request.HasField("size_bytes") else None
        # Only this call needs the generation. The others change a blob that it has created.
        if (generation := caller.generation_of(request.user)) is None and request.HasField("generation"):
            generation = request.generation
        open_blob = partial(self._rows.open, owner, request.id, holder, size_bytes, generation)
        is_complete = await self._writes.run(owner, open_blob)
        return blob_pb2.OpenBlobResponse(is_complete=is_complete)

    async def WriteBlobPart(
        self, request: blob_pb2.WriteBlobPartRequest, context: Context
    ) -> blob_pb2.WriteBlobPartResponse:
        await self._authorize(request, context, is_write=True)
        owner, data = _owner(request), request.data
        if not 0 < len(data) <= DATA_BYTES_MAX or request.index >= PARTS_MAX:
            raise InvalidRequest(f"part {request.index} has {len(data)} bytes; send 1 to {DATA_BYTES_MAX}")
        await self._writes.run(owner, lambda: self._rows.write_part(owner, request.id, request.index, data), len(data))
        return blob_pb2.WriteBlobPartResponse()

    async def FinishBlob(self, request: blob_pb2.FinishBlobRequest, context: Context) -> blob_pb2.FinishBlobResponse:
        await self._authorize(request, context, is_write=True)
        owner = _owner(request)
        links = [found for each in request.links[:LINKS_MAX] if (found := parse_reference(each))]
        if len(links) < len(request.links):
            raise InvalidRequest(f"blob {request.id} has invalid links; pass at most {LINKS_MAX} references")
        finish = partial(self._rows.finish, owner, Reference(request.id, request.size_bytes), links)
        await self._writes.run(owner, finish, len(links) * LINK_COST_BYTES)
        return blob_pb2.FinishBlobResponse()

    async def ReadBlobPart(
        self, request: blob_pb2.ReadBlobPartRequest, context: Context
    ) -> blob_pb2.ReadBlobPartResponse:
        await self._authorize(request, context, is_write=False)
        owner = _owner(request)
        data = await self._reads.run(owner, lambda: self._rows.read_part(owner, request.id, request.index), PART_BYTES)
        return blob_pb2.ReadBlobPartResponse(data=data)

    async def NameBlob(self, request: blob_pb2.NameBlobRequest, context: Context) -> blob_pb2.NameBlobResponse:
        caller = await self._authorize_names(request, context)
        if caller.kind == "grant":
            raise Forbidden("a running task changes names only with its commit; use ctx.blobs")
        mutation = Mutation(key=name_key(request.name), delete=True)
        if request.reference:
            if not parse_reference(request.reference):
                raise InvalidRequest(f"invalid reference {request.reference[:100]!r}; use that of a finished upload")
            mutation.put = request.reference.encode()
        fingerprint = request_fingerprint(request, without="credential")
        write = partial(self._rows.write, request.user, [mutation], request.request_id, fingerprint=fingerprint)
        await self._writes.run(request.user, write)
        return blob_pb2.NameBlobResponse()

    async def ListBlobs(self, request: blob_pb2.ListBlobsRequest, context: Context) -> blob_pb2.ListBlobsResponse:
        await self._authorize_names(request, context)
        keys = NAME_PREFIX + request.prefix, NAME_PREFIX + request.from_name
        page = await self._reads.run(request.user, lambda: self._rows.scan(request.user, *keys, request.limit))
        response = blob_pb2.ListBlobsResponse(next_name=page.next_key.removeprefix(NAME_PREFIX))
        for item in page.items:
            if reference := parse_reference(item.value):
                response.blobs.add(name=item.key.removeprefix(NAME_PREFIX), reference=str(reference))
        return response

    async def ListStoredBlobs(
        self, request: blob_pb2.ListStoredBlobsRequest, context: Context
    ) -> blob_pb2.ListStoredBlobsResponse:
        check_user(request.user)
        page = await self._rows.scan(request.user, HEAD, HEAD + request.from_id)
        usage = blob_pb2.BlobUsage.FromString((await self._rows.read(request.user, [USAGE])).get(USAGE, Item()).value)
        heads = {item.key.removeprefix(HEAD): blob_pb2.BlobHead.FromString(item.value) for item in page.items}
        return blob_pb2.ListStoredBlobsResponse(
            references=[
                str(Reference(blob_id, head.size_bytes))
                for blob_id, head in heads.items()
                if head.HasField("size_bytes") and not head.is_deleted
            ],
            next_id=page.next_key.removeprefix(HEAD),
            used_bytes=usage.used_bytes,
            bytes_max=self._rows.settings.user_bytes_max,
        )

    async def _authorize(self, request: Any, context: Context, *, is_write: bool) -> Caller:
        """Allow whoever may submit tasks for the user or, for a read, see them."""
        method = "SubmitTasks" if is_write else "GetTask"
        caller = await self._identify(caller_of(context), request.credential, method, constraints_of_caller(context))
        if request.user and not _may_use_releases(request, context):
            check_user(request.user)
        if is_write or caller.scope.user is not None:
            caller.scope.check(request.user)
        await self._check_access(caller, request.user)
        return caller

    async def _authorize_names(self, request: Any, context: Context) -> Caller:
        caller = await self._authorize(request, context, is_write=True)
        if not _may_use_releases(request, context):
            check_user(request.user)
        check_may_name(caller.scope)
        return caller


def _may_use_releases(request: Any, context: Context) -> bool:
    """Return whether a call is for the archives of releases, by an operator or a shard worker on its own behalf."""
    if request.user != RELEASES_KEY or request.HasField("credential"):
        return False
    peer = caller_of(context)
    return peer is None or peer.role in (Role.OPERATOR, Role.WORKER)


def _owner(request: Any) -> str:
    if not re.fullmatch("[0-9a-f]{32}", request.id):
        raise InvalidRequest(f"invalid blob id {request.id[:100]!r}; use 32 hexadecimal digits")
    return owner_of(request.user, request.id)
