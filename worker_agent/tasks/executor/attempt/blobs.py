"""Serve a handler's blob requests with its attempt's grant. The handler process does the costly work itself.

Invariant: a blob that an attempt has written or read is held for its task, so that a replay still finds it. Residents
are the exception, because they do not replay.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Protocol, assert_never

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.task_pb2 import TaskCredential
from coordinator.common.model.errors import CoordinatorError, UserErased
from coordinator.common.rpc.retry import may_retry
from coordinator.features.blobs.client import PAGE_NAMES
from coordinator.features.blobs.reference import Reference, split_reference
from coordinator.features.blobs.transfer import sha256
from worker_agent.common.protocol.requests import (
    BlobRequest,
    FinishBlob,
    ListBlobs,
    OpenBlob,
    ReadBlobPart,
    Response,
    WriteBlobPart,
)

RETRY_S = 0.2


class UserBlobs(Protocol):
    """The part of `RemoteBlobs` that an attempt uses."""

    async def open_as(self, blob_id: str, holder: BlobHolder | None, generation: int | None) -> bool: ...

    async def hold(self, reference: Reference, holder: BlobHolder | None) -> None: ...

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None: ...

    async def finish(self, reference: Reference, links: Iterable[str]) -> None: ...

    async def read_part(self, blob_id: str, index: int) -> bytes: ...

    async def list_page(self, prefix: str, from_name: str, limit: int) -> tuple[dict[str, Reference], str]: ...


class BlobRouter(Protocol):
    """The part of `TaskRouter` that an attempt uses."""

    def on_behalf_of(self, credential: Callable[[], TaskCredential]) -> BlobRouter: ...

    def blobs(self, user: str) -> UserBlobs: ...


class AttemptBlobs:
    """The blob access of one attempt. Calls are retried through cluster outages until the attempt ends."""

    def __init__(self, blobs_of: Callable[[str], UserBlobs], task_id: str, user: str, *, holds: bool) -> None:
        """Create an attempt's blob access.

        With `holds`, the blobs that it uses are protected from garbage collection for its task. Otherwise something
        else must refer to them soon. Residents pass False, or their task would retain every old checkpoint.
        """
        self._holds = holds
        self._blobs_of = blobs_of
        self._task_id = task_id
        self._user = user

    async def serve(self, request: BlobRequest) -> Response:
        """Serve a request to open, write, finish, read or list blobs."""
        store = self._blobs_of(self._user if request.user is None else request.user)
        match request:
            case OpenBlob():
                return request.respond(await self._open(store, request))
            case WriteBlobPart(_, blob_id, index, data):
                await _retry(partial(store.write_part, blob_id, index, base64.b64decode(data)))
                return request.respond(None)
            case FinishBlob(_, blob_id, size_bytes, links):
                await _retry(partial(store.finish, Reference(blob_id, size_bytes), links))
                return request.respond(None)
            case ReadBlobPart(_, blob_id, index):
                part = await _retry(partial(store.read_part, blob_id, index))
                return request.respond(base64.b64encode(part).decode())
            case ListBlobs(_, prefix, from_name):
                page, next_name = await _retry(partial(store.list_page, prefix, from_name, PAGE_NAMES))
                return request.respond(({name: each.size_bytes for name, each in page.items()}, next_name))
            case _:
                assert_never(request)

    async def keep[Stored: (str, str | None)](self, stored: Stored) -> Stored:
        """Return a stored value unchanged. If it refers to a blob, keep that blob for as long as the task can run."""
        found = split_reference(stored) if stored else None
        if found:
            _before, reference, _after = found
            store = self._blobs_of(self._user)
            await _retry(partial(store.hold, reference, self._holder(is_temporary=True)))
        return stored

    async def _open(self, store: UserBlobs, request: OpenBlob) -> tuple[str, bool]:
        """Return the id of the blob to write, and whether it is already complete."""
        if request.digest:  # A retry or a replay finds what this task has uploaded before.
            blob_id = sha256(f"{self._task_id}/{request.digest}".encode())[:32]
        else:
            blob_id = secrets.token_hex(16)
        holder = self._holder(request.is_temporary)
        try:
            is_complete = await _retry(partial(store.open_as, blob_id, holder, request.generation))
        except UserErased:
            if request.generation is None:
                raise
            # These are the arguments of a child whose user was erased. Submitting it again is refused.
            is_complete = True
        return blob_id, is_complete

    def _holder(self, is_temporary: bool) -> BlobHolder | None:
        return BlobHolder(task_id=self._task_id, is_temporary=is_temporary) if self._holds else None


async def _retry[T](call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except CoordinatorError as error:
            if not may_retry(error):
                raise
        await asyncio.sleep(RETRY_S)
