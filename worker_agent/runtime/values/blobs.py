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

from coordinator.common.model.unset_lists import split_unset
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, Reference, parse_reference
from coordinator.features.blobs.transfer import is_large, load_value, store_value
from coordinator.fleet.tasks.unset_spacing import without_spacing
from worker_agent.common.protocol.requests import Changes, FinishBlob, OpenBlob, ReadBlobPart, Runtime, WriteBlobPart


class TaskBlobs(NamedTuple):
    """Implements `BlobStore` with requests."""

    runtime: Runtime
    user: str | None = None
    """None for the task's own user."""
    is_temporary: bool = False
    """Whether the task keeps its uploads only while it can run, because a row will keep them afterwards."""
    generation: int | None = None
    """See `Submission`."""
    links: tuple[Reference, ...] = ()
    """The blobs that an upload keeps for as long as it lasts itself."""

    async def open(self, digest: str) -> tuple[str, bool]:
        """See `BlobStore`."""
        return await self.runtime.call(OpenBlob(self.user, digest, self.is_temporary, self.generation))

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        """See `BlobStore`."""
        await self.runtime.call(WriteBlobPart(self.user, blob_id, index, base64.b64encode(data).decode()))

    async def finish(self, reference: Reference) -> None:
        """See `BlobStore`."""
        await self.runtime.call(FinishBlob(self.user, *reference, list(map(str, self.links))))

    async def read_part(self, blob_id: str, index: int) -> bytes:
        """See `BlobStore`."""
        text = await self.runtime.call(ReadBlobPart(self.user, blob_id, index))
        return base64.b64decode(text)


async def store_changes(runtime: Runtime, changes: Changes) -> bool:
    """Replace the large values among changes with references, before a commit. Return whether there were any."""
    large = {key: text for key, text in changes.writes.items() if text and is_large(text, ROW_INLINE_BYTES_MAX)}
    for key, text in large.items():
        stored = await store_value(TaskBlobs(runtime, is_temporary=True), text)
        if changes.writes[key] is text:  # Otherwise another branch has written the key meanwhile.
            changes.writes[key] = stored
    return bool(large)


async def is_same_value(runtime: Runtime, first: str | None, second: str | None) -> bool:
    """Return whether two state values are equal. A replay has the text of a write that was committed as a reference."""
    if first == second:
        return True
    if not first or not second:
        return False
    if _references_in(first) == _references_in(second):
        return False  # Only a text and a reference can differ and still be the same value.
    return await load_value(TaskBlobs(runtime), first) == await load_value(TaskBlobs(runtime), second)


def _references_in(stored: str) -> list[bool]:
    """Return whether a value is a reference, and whether its list of unset fields is."""
    return [parse_reference(part) is not None for part in split_unset(stored)]


async def has_same_json(runtime: Runtime, first: str | None, second: str | None) -> bool:
    """Like `is_same_value`, whichever fields are unset."""
    if not first or not second:
        return first == second
    texts = [await load_value(TaskBlobs(runtime), split_unset(each)[0]) for each in (first, second)]
    return without_spacing(texts[0]) == without_spacing(texts[1])
