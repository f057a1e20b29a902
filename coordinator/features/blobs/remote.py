"""Send BlobService calls to the primary of a user's shard."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from coordinator.api.v1 import blob_pb2
from coordinator.api.v1.blob_pb2_grpc import BlobServiceStub
from coordinator.api.v1.task_pb2 import TaskCredential
from coordinator.common.model.blob_layout import owner_of
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.keys import check_key, key_hash
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLink
from coordinator.features.blobs.reference import Reference, name_key, parse_reference

TIMEOUT_S = 30.0
"""The timeout of one BlobService call, such as the upload of one part, including its retries.

It outlasts a failover, so that a long transfer need not start again.
"""
ATTEMPT_S_MAX = 10.0


@dataclass(frozen=True)
class RemoteBlobs:
    """One user's blobs, as a `BlobStore`. The user is empty for tasks without one. Methods raise CoordinatorError."""

    calls: StateCalls
    user: str
    credential: Callable[[], TaskCredential] | None = None
    timeout_s: float = TIMEOUT_S
    before_call: Callable[[], Awaitable[None]] | None = None
    """Counts each call, and may delay it."""

    def __post_init__(self) -> None:
        if self.user != "":
            check_key(self.user, "user")

    async def open(self, digest: str) -> tuple[str, bool]:
        """Start an upload under a random blob id. Return the id and whether it is complete. `digest` is not used."""
        blob_id = secrets.token_hex(16)
        return blob_id, await self.open_as(blob_id)

    async def open_as(
        self, blob_id: str, holder: blob_pb2.BlobHolder | None = None, generation: int | None = None
    ) -> bool:
        """Start or resume an upload, and return whether it is complete."""
        request = blob_pb2.OpenBlobRequest(id=blob_id, holder=holder, generation=generation)
        return bool((await self.call("OpenBlob", request)).is_complete)

    async def hold(
        self, reference: Reference, holder: blob_pb2.BlobHolder | None = None, generation: int | None = None
    ) -> None:
        """Protect a completely uploaded blob from garbage collection. Raises Refused if it is already gone.

        It is kept while `holder`, a state key or a task, needs it. Without one, it is kept for another `blobs.grace_s`.
        """
        request = blob_pb2.OpenBlobRequest(
            id=reference.id, holder=holder, size_bytes=reference.size_bytes, generation=generation
        )
        await self.call("OpenBlob", request)

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        """Store a compressed part."""
        await self.call("WriteBlobPart", blob_pb2.WriteBlobPartRequest(id=blob_id, index=index, data=data))

    async def finish(self, reference: Reference, links: Iterable[str] = ()) -> None:
        """Complete an upload. The blobs whose references are in `links` are kept for as long as this one."""
        request = blob_pb2.FinishBlobRequest(id=reference.id, size_bytes=reference.size_bytes, links=links)
        await self.call("FinishBlob", request)

    async def read_part(self, blob_id: str, index: int) -> bytes:
        """Return a compressed part."""
        return bytes((await self.call("ReadBlobPart", blob_pb2.ReadBlobPartRequest(id=blob_id, index=index))).data)

    async def set_name(self, name: str, reference: Reference | None) -> None:
        """Make `name` refer to an uploaded blob, or delete the name if `reference` is None."""
        name_key(name)
        request = blob_pb2.NameBlobRequest(name=name, reference=str(reference or ""), request_id=new_request_id())
        await self.call("NameBlob", request)

    async def list_page(self, prefix: str, from_name: str, limit: int) -> tuple[dict[str, Reference], str]:
        """Return a page of named blobs, and the first name of the next page or ""."""
        for name in filter(None, (prefix, from_name)):
            name_key(name)
        page = await self.call("ListBlobs", blob_pb2.ListBlobsRequest(prefix=prefix, from_name=from_name, limit=limit))
        return {each.name: found for each in page.blobs if (found := parse_reference(each.reference))}, page.next_name

    async def find(self, name: str) -> Reference:
        """Return the blob that has a name. Raises Refused if there is none."""
        name_key(name)
        if not (reference := (await self.list_page(name, "", 1))[0].get(name)):
            raise Refused(RefusalReason.NOT_FOUND, f"user {self.user[:100]!r} has no blob {name!r}; check the name")
        return reference

    async def call(self, method: str, request: Any) -> Any:
        """Set a request's user and credential, and call the BlobService `method` on the primary of the user's shard."""

        def attempt(link: WorkerLink, attempt_s: float) -> Any:
            if self.credential:
                request.credential.CopyFrom(self.credential())
            return getattr(BlobServiceStub(link.channel), method)(request, timeout=min(attempt_s, ATTEMPT_S_MAX))

        request.user = self.user
        owner = owner_of(self.user, request.id) if hasattr(request, "id") else self.user
        check_key(owner, "user")
        if self.before_call:
            await self.before_call()
        return await self.calls.call_primary(key_hash(owner), attempt, self.timeout_s, request=request)
