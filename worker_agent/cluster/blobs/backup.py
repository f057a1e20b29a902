"""Back up and restore the chunks that are stored in the bucket.

A backup therefore needs no bucket, and a restored cluster shares no object with the original one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager

from coordinator.api.v1.blob_pb2 import BlobChunk
from coordinator.api.v1.state_pb2 import ExportGap, ExportUsersResponse, ImportUsersRequest, Item, UserItems
from coordinator.common.model import blob_layout
from coordinator.common.model.blob_layout import CHUNK, TRASH
from coordinator.common.model.errors import CorruptData
from coordinator.features.blobs.transfer import WINDOW, sha256
from worker_agent.cluster.blobs.store import BlobRows


class BlobBackups:
    """Implements the state service's `ExternalData`."""

    def __init__(self, rows: BlobRows) -> None:
        self._rows = rows

    def exporting(self) -> AbstractContextManager[None]:
        """Keep the objects that an export's snapshot names."""
        return self._rows.keeping_objects()

    async def export(self, batch: ExportUsersResponse) -> AsyncIterator[ExportUsersResponse]:
        """Yield a batch with the content of its objects, and without its trash. Raises Overloaded."""
        if not any(_object_of(item) or item.key.startswith(TRASH) for page in batch.users for item in page.items):
            yield batch
            return
        for page in batch.users:
            for items in _runs([item for item in page.items if not item.key.startswith(TRASH)]):
                filled = await asyncio.gather(*map(self._with_content, items))
                intact = [each for each in filled if each is not None]
                lost = [item.key for item, each in zip(items, filled, strict=True) if each is None]
                gaps = [ExportGap(user=page.user, key=key) for key in lost]
                yield ExportUsersResponse(users=[UserItems(user=page.user, items=intact)], gaps=gaps)
        if batch.gaps:
            yield ExportUsersResponse(gaps=batch.gaps)
        if batch.HasField("through_hash"):
            yield ExportUsersResponse(through_hash=batch.through_hash)

    async def restore(self, request: ImportUsersRequest) -> None:
        """Move the content that `export` added to this cluster's bucket, or else to rows. Idempotent."""
        for page in request.users:
            chunks = [item for item in page.items if item.key.startswith(CHUNK)]
            await asyncio.gather(*(self._restore_chunk(page, item, request.backup_id) for item in chunks))

    async def _with_content(self, item: Item) -> Item | None:
        """Return a row with the content of its object, or None if that is missing or corrupt."""
        if not (name := _object_of(item)):
            return item
        chunk = BlobChunk.FromString(item.value)
        chunk.object = ""
        try:
            chunk.data = await self._rows.read_object(item.key.removeprefix(CHUNK), name)
        except CorruptData:
            return None
        return Item(key=item.key, value=chunk.SerializeToString(), version=item.version)

    async def _restore_chunk(self, page: UserItems, item: Item, backup_id: str) -> None:
        chunk, chunk_hash = BlobChunk.FromString(item.value), item.key.removeprefix(CHUNK)
        if not (data := chunk.data):
            return
        if bucket := self._rows.bucket:
            chunk.object = bucket.name(page.user, chunk_hash, sha256(backup_id.encode())[:16])
            await bucket.put(chunk.object, data)
        else:
            page.items.extend(
                Item(key=key, value=value) for key, value in blob_layout.piece_rows(chunk_hash, data).items()
            )
        chunk.data = b""
        item.value = chunk.SerializeToString()


def _object_of(item: Item) -> str:
    return BlobChunk.FromString(item.value).object if item.key.startswith(CHUNK) else ""


def _runs(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split items so that each run names at most WINDOW objects."""
    start = objects = 0
    for index, item in enumerate(items, 1):
        objects += bool(_object_of(item))
        if objects == WINDOW or index == len(items):
            yield items[start:index]
            start, objects = index, 0
