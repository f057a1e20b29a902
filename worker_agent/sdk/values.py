"""Large values in a handler process: store them as blobs before anything refers to them, and load them again.

A value crosses the channel in compressed parts, so the worker's event loop never handles it as a whole. To let
something new hold a large value, use the pair

    stored = await store_value(TaskBlobs(runtime), text)
    text = await load_value(TaskBlobs(runtime), stored)

The blob then lasts as long as the task's record or journal, and as long as any row of the user has `stored` as its
whole value.
"""

from __future__ import annotations

import base64
from typing import NamedTuple

from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, Reference
from coordinator.features.blobs.transfer import is_large, store_value
from worker_agent.sdk.runtime import Changes, FinishBlob, OpenBlob, ReadBlobPart, Runtime, WriteBlobPart


class TaskBlobs(NamedTuple):
    """Implements `BlobStore` with requests."""

    runtime: Runtime
    user: str | None = None
    """None for the task's own user."""
    is_temporary: bool = False
    """Whether the task keeps its uploads only while it can run, because a row will keep them afterwards."""
    generation: int | None = None
    """See `Submission`."""

    async def open(self, digest: str) -> tuple[str, bool]:
        """See `BlobStore`."""
        return await self.runtime.call(OpenBlob(self.user, digest, self.is_temporary, self.generation))

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        """See `BlobStore`."""
        await self.runtime.call(WriteBlobPart(self.user, blob_id, index, base64.b64encode(data).decode()))

    async def finish(self, reference: Reference) -> None:
        """See `BlobStore`."""
        await self.runtime.call(FinishBlob(self.user, *reference))

    async def read_part(self, blob_id: str, index: int) -> bytes:
        """See `BlobStore`."""
        text = await self.runtime.call(ReadBlobPart(self.user, blob_id, index))
        return base64.b64decode(text)


async def store_changes(runtime: Runtime, changes: Changes) -> None:
    """Replace the large values among changes with references. Call it before they are sent for a commit."""
    for key, text in list(changes.writes.items()):
        if text and is_large(text, ROW_INLINE_BYTES_MAX):
            stored = await store_value(TaskBlobs(runtime, is_temporary=True), text)
            if changes.writes[key] is text:
                changes.writes[key] = stored
