"""Read and change the blob rows of users whose primary is this worker. common/model/blob_layout.py lists them.

1. A chunk counts the parts that use it, and changes in the same write as they do. Each such write is conditional on
   the user's usage row, so it is exact even across a failover.
2. An object in the bucket is always named by a chunk row or a trash row. The trash row is written before the object,
   so an upload that is cut off leaks nothing.
3. Opening a blob rewrites its head, and the collector marks or deletes only the head that it has examined.
4. A blob can begin to link only to blobs that are not marked.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from coordinator.api.v1.blob_pb2 import BlobChunk, BlobHead, BlobHolder, BlobUsage
from coordinator.api.v1.state_pb2 import Item, Mutation, ReadRequest, ScanRequest, ScanResponse, WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.model import Clock, blob_layout
from coordinator.common.model.blob_layout import CHUNK, HEAD, HOLDER, PART, TRASH, USAGE
from coordinator.common.model.errors import (
    CorruptData,
    InvalidRequest,
    Overloaded,
    PayloadTooLarge,
    RefusalReason,
    Refused,
    UserErased,
    VersionConflict,
)
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.features.blobs.reference import Reference
from coordinator.features.blobs.transfer import in_bulk_thread, sha256
from worker_agent.cluster.blobs.bucket import Bucket
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.operations import request_deadline_s
from worker_agent.cluster.state.routing import Routing

BLOB_COST_BYTES = 16 << 10
PART_COST_BYTES = 4 << 10
"""Charged per blob and per part besides the data, to limit the rows of blobs that are empty or compress to nothing."""
PART_ROW_BYTES = 256
LINK_ROW_BYTES = 64
BUSY_S = 0.25
PAGE_ROWS = 200
PARTS_DELETED_TOGETHER = 4


@dataclass
class _Edit:
    """One atomic change of a blob."""

    usage: BlobUsage
    head: BlobHead
    head_version: int
    """0 if the blob does not exist."""
    rows: dict[str, bytes | None] = field(default_factory=dict)
    expected_versions: dict[str, int] = field(default_factory=dict)

    @property
    def is_live(self) -> bool:
        return bool(self.head_version) and not self.head.is_deleted


class BlobRows:
    """The blobs on this worker. `owner` is a user or a system key. Methods raise the errors of `StateCore`."""

    def __init__(self, core: StateCore, bucket: Bucket | None, settings: BlobSettings, clock: Clock) -> None:
        self.bucket = bucket
        self.settings = settings
        self.clock = clock
        self._core = core
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._exports = 0

    @property
    def is_worker_busy(self) -> bool:
        """Whether the worker has just served other writes."""
        return asyncio.get_running_loop().time() - self._core.ordinary_write_at_s < BUSY_S

    def take_written_users(self) -> set[str]:
        """Return the users of whom any row has changed since the last call."""
        users = self._core.written_users
        self._core.written_users = set()
        return users

    # Uploads and downloads

    async def open(
        self, owner: str, blob_id: str, holder: BlobHolder | None, size_bytes: int | None, generation: int | None = None
    ) -> bool:
        """Create or touch a blob, add a holder, and return whether it is complete. See OpenBlobRequest."""

        async def change(edit: _Edit) -> bool:
            head = edit.head
            if size_bytes is not None and not (edit.is_live and _size(head) == size_bytes):
                row = (await self.read(owner, [GENERATION_KEY])).get(GENERATION_KEY, Item())
                is_erased = generation is not None and generation < UserGeneration.FromString(row.value).number
                raise UserErased.of(owner) if is_erased else _missing(blob_id)
            if head.is_deleted:
                raise Overloaded(f"an earlier copy of blob {blob_id} is being deleted; try again later")
            if not edit.head_version:
                self._charge(edit.usage, BLOB_COST_BYTES)
            if holder is not None:
                edit.rows.update([blob_layout.holder_row(blob_id, holder, self.clock.wall_ms())])
            self._touch(edit, blob_id)
            return head.HasField("size_bytes")

        return await self._edit(owner, blob_id, change, generation)

    async def write_part(self, owner: str, blob_id: str, index: int, data: bytes) -> None:
        """Store a part, unless it exists. Raises PayloadTooLarge if the owner's blobs are full."""
        chunk_hash = await in_bulk_thread(sha256, data)
        part_key, chunk_key, object_name = blob_layout.part_key(blob_id, index), CHUNK + chunk_hash, ""

        async def change(edit: _Edit) -> bool:
            """Return False if the chunk must go to the bucket first."""
            if not edit.is_live:
                raise _missing(blob_id)
            found = await self.read(owner, [part_key, chunk_key])
            if part_key in found:
                return True
            if edit.head.HasField("size_bytes"):
                raise InvalidRequest(f"blob {blob_id} is complete; upload other content under a new id")
            chunk = BlobChunk.FromString(found.get(chunk_key, Item()).value)
            self._charge(edit.usage, PART_COST_BYTES + (0 if chunk.references else len(data)))
            if not chunk.references:
                chunk.size_bytes, chunk.object = len(data), object_name
                if object_name:
                    edit.rows[TRASH + object_name], edit.expected_versions[TRASH + object_name] = None, trash_version
                elif self.bucket:
                    return False
                else:
                    edit.rows.update(blob_layout.piece_rows(chunk_hash, data))
                    edit.usage.row_bytes += len(data)
            chunk.references += 1
            edit.usage.row_bytes += PART_ROW_BYTES
            edit.head.parts, edit.head.parts_end = edit.head.parts + 1, max(edit.head.parts_end, index + 1)
            edit.rows.update({part_key: chunk_hash.encode(), chunk_key: chunk.SerializeToString()})
            self._touch(edit, blob_id)
            return True

        if not await self._edit(owner, blob_id, change):
            assert self.bucket is not None
            object_name = self.bucket.name(owner, chunk_hash, secrets.token_hex(8))
            due_ms = self.clock.wall_ms() + round(1000 * max(60.0, self.settings.grace_s))
            trash_version = await self.write(owner, [Mutation(key=TRASH + object_name, put=b"%d" % due_ms)])
            await self.bucket.put(object_name, data)
            await self._edit(owner, blob_id, change)

    async def finish(self, owner: str, reference: Reference, links: Sequence[Reference] = ()) -> None:
        """Complete a blob. Raises InvalidRequest unless it has exactly the parts that its size needs."""
        for link in await self._marked_links(owner, links):
            await self.open(owner, link.id, None, link.size_bytes)

        async def change(edit: _Edit) -> None:
            head = edit.head
            if not edit.is_live:
                raise _missing(reference.id)
            if not head.parts == head.parts_end == reference.parts or _size(head) not in (None, reference.size_bytes):
                raise InvalidRequest(f"{reference} needs {reference.parts} parts but has {head.parts}; upload it again")
            if links and _size(head) is None:
                if await self._marked_links(owner, links):
                    raise Overloaded(f"a link of blob {reference.id} was marked for collection meanwhile; try again")
                head.links.extend(map(str, links))
                self._charge(edit.usage, len(links) * LINK_ROW_BYTES)
                edit.usage.row_bytes += len(links) * LINK_ROW_BYTES
            head.size_bytes = reference.size_bytes
            self._touch(edit, reference.id)

        await self._edit(owner, reference.id, change)

    async def _marked_links(self, owner: str, links: Sequence[Reference]) -> list[Reference]:
        """Return the blobs that must be opened before another can link to them. Raises Refused if none can."""
        marked = []
        for start in range(0, len(links), PAGE_ROWS):
            page = list(dict.fromkeys(links[start : start + PAGE_ROWS]))
            found = await self.read(owner, [HEAD + link.id for link in page])
            for link in page:
                head = BlobHead.FromString(found.get(HEAD + link.id, Item()).value)
                if _size(head) != link.size_bytes or head.is_deleted or head.links:
                    raise _missing(link.id)
                marked += [link] * head.is_marked
            await asyncio.sleep(0)
        return marked

    async def read_part(self, owner: str, blob_id: str, index: int) -> bytes:
        """Return a compressed part. Raises Refused unless the blob is complete, or CorruptData."""
        found = await self.read(owner, [HEAD + blob_id, part_key := blob_layout.part_key(blob_id, index)])
        head = BlobHead.FromString(found.get(HEAD + blob_id, Item()).value)
        if part_key in found and head.HasField("size_bytes") and not head.is_deleted:
            chunk_hash = found[part_key].value.decode()
            for item in (await self.read(owner, [CHUNK + chunk_hash])).values():
                if (chunk := BlobChunk.FromString(item.value)).object:
                    return await self.read_object(chunk_hash, chunk.object)
                if pieces := await self.read(owner, blob_layout.piece_keys(chunk_hash, chunk.size_bytes)):
                    return b"".join(piece.value for piece in pieces.values())
        raise _missing(blob_id)

    async def read_object(self, chunk_hash: str, name: str) -> bytes:
        """Return a chunk from the bucket. Raises CorruptData if it is missing or changed."""
        if self.bucket is None:
            raise Refused(RefusalReason.PRECONDITION, "the blob is in a bucket; set blobs.url on every shard worker")
        if await in_bulk_thread(sha256, data := await self.bucket.get(name)) != chunk_hash:
            raise CorruptData(
                f"object {name} in the bucket is missing or corrupt; check blobs.url, or restore a backup"
            )
        return data

    # Collection

    async def set_marked(self, owner: str, blob_id: str, version: int, is_marked: bool) -> None:
        """Mark or unmark a blob, unless its head has changed since `version`."""

        async def change(edit: _Edit) -> None:
            if edit.head_version == version:
                self._touch(edit, blob_id, is_marked)

        await self._edit(owner, blob_id, change)

    async def delete_some(self, owner: str, blob_id: str, version: int | None) -> bool:
        """Delete a few parts of a blob, and return whether more remain. A live blob must have `version`, if given."""

        async def change(edit: _Edit) -> bool:
            if not edit.head_version or (edit.is_live and version not in (None, edit.head_version)):
                return False
            parts = (await self.scan(owner, f"{PART}{blob_id}/", limit=PARTS_DELETED_TOGETHER)).items
            holders = (await self.scan(owner, f"{HOLDER}{blob_id}/")).items
            edit.rows.update({item.key: None for item in (*parts, *holders)})
            links_bytes = len(edit.head.links) * LINK_ROW_BYTES
            edit.head.ClearField("links")
            edit.usage.used_bytes -= len(parts) * PART_COST_BYTES + links_bytes
            edit.usage.row_bytes -= min(edit.usage.row_bytes, len(parts) * PART_ROW_BYTES + links_bytes)
            uses = Counter(CHUNK + part.value.decode() for part in parts)
            for key, item in (await self.read(owner, list(uses))).items() if uses else ():
                _release_chunk(edit, key, BlobChunk.FromString(item.value), uses[key])
            edit.head.is_deleted, has_more = True, bool(parts or holders)
            edit.rows[HEAD + blob_id] = edit.head.SerializeToString() if has_more else None
            edit.usage.used_bytes -= 0 if has_more else BLOB_COST_BYTES
            return has_more

        return await self._edit(owner, blob_id, change)

    async def delete_object(self, owner: str, trash: Item) -> bool:
        """Delete the object of a trash row and then the row. Return False if that is not possible now."""
        if self.bucket is None or self._exports:
            return False
        with suppress(VersionConflict):  # An upload has just given it to a chunk.
            if trash.value != b"0":  # From here on, no upload can.
                await self.write(owner, [Mutation(key=trash.key, put=b"0", expected_version=trash.version)])
            await self.bucket.delete(trash.key.removeprefix(TRASH))
            await self.write(owner, [Mutation(key=trash.key, delete=True)])
        return True

    @contextmanager
    def keeping_objects(self) -> Iterator[None]:
        """Delete nothing from the bucket within the block, because a snapshot may still name it."""
        self._exports += 1
        try:
            yield
        finally:
            self._exports -= 1

    # Rows

    async def read(self, owner: str, keys: Sequence[str]) -> dict[str, Item]:
        """Return the rows that exist, in the order of `keys`."""
        response = await self._core.read(ReadRequest(user=owner, keys=keys, include_hidden=True), _scope())
        return {item.key: item for item in response.items}

    async def scan(self, owner: str, prefix: str, from_key: str = "", limit: int = PAGE_ROWS) -> ScanResponse:
        """Return a page of rows."""
        request = ScanRequest(user=owner, prefix=prefix, from_key=from_key, limit=limit, include_hidden=True)
        return await self._core.scan(request, _scope())

    async def pages(self, owner: str, prefix: str) -> AsyncIterator[Sequence[Item]]:
        """Yield all rows with a prefix, and let other work run between the pages."""
        from_key = prefix
        while from_key:
            page = await self.scan(owner, prefix, from_key)
            if page.items:
                yield page.items
                await asyncio.sleep(0)
            from_key = page.next_key

    async def write(
        self,
        owner: str,
        mutations: Sequence[Mutation],
        request_id: str = "",
        generation: int | None = None,
        *,
        fingerprint: bytes = b"",
    ) -> int:
        """Change rows atomically, and return their version."""
        request = WriteRequest(
            user=owner,
            mutations=mutations,
            request_id=request_id,
            include_hidden=True,
            generation=generation,
            fingerprint=fingerprint,
        )
        return (await self._core.write(request, _scope(request.ByteSize(), bool(request_id)))).version

    async def _edit[T](
        self, owner: str, blob_id: str, change: Callable[[_Edit], Awaitable[T]], generation: int | None = None
    ) -> T:
        async with self._locks.setdefault(owner, asyncio.Lock()):
            found = await self.read(owner, [USAGE, HEAD + blob_id])
            usage, head = found.get(USAGE, Item()), found.get(HEAD + blob_id, Item())
            edit = _Edit(BlobUsage.FromString(usage.value), BlobHead.FromString(head.value), head.version)
            result = await change(edit)
            if edit.rows:
                edit.rows[USAGE] = edit.usage.SerializeToString() if edit.usage.used_bytes else None
                mutations = _mutations(edit.rows, edit.expected_versions | {USAGE: usage.version})
                try:
                    await self.write(owner, mutations, generation=generation)
                except VersionConflict:  # A write whose caller gave up was still in flight.
                    raise Overloaded(f"blob {blob_id} changed meanwhile; try again") from None
            return result

    def _touch(self, edit: _Edit, blob_id: str, is_marked: bool = False) -> None:
        edit.head.changed_unix_ms, edit.head.is_marked = self.clock.wall_ms(), is_marked
        edit.rows[HEAD + blob_id] = edit.head.SerializeToString()

    def _charge(self, usage: BlobUsage, size_bytes: int) -> None:
        usage.used_bytes += size_bytes
        if usage.used_bytes > self.settings.user_bytes_max:
            raise PayloadTooLarge(
                f"the user's blobs and large values would exceed blobs.user_bytes_max ({self.settings.user_bytes_max} "
                "bytes); delete some and wait for their collection, or raise the limit"
            )


def _release_chunk(edit: _Edit, key: str, chunk: BlobChunk, uses: int) -> None:
    chunk.references -= uses
    edit.rows[key] = chunk.SerializeToString() if chunk.references else None
    if not chunk.references:
        edit.usage.used_bytes -= chunk.size_bytes
        if chunk.object:
            edit.rows[TRASH + chunk.object] = b"0"
        else:
            edit.rows.update(dict.fromkeys(blob_layout.piece_keys(key.removeprefix(CHUNK), chunk.size_bytes)))
            edit.usage.row_bytes -= min(edit.usage.row_bytes, chunk.size_bytes)


def _mutations(rows: Mapping[str, bytes | None], expected_versions: Mapping[str, int]) -> list[Mutation]:
    return [
        Mutation(key=key, delete=True, expected_version=expected_versions.get(key))
        if value is None
        else Mutation(key=key, put=value, expected_version=expected_versions.get(key))
        for key, value in rows.items()
    ]


def _scope(size_bytes: int = 0, is_idempotent: bool = True) -> Routing:
    # Never forwarded: the locks and the pause for an export work only if the primary does all of this itself.
    return Routing(request_deadline_s(None), is_forwarded=True, size=size_bytes, is_idempotent=is_idempotent)


def _size(head: BlobHead) -> int | None:
    return head.size_bytes if head.HasField("size_bytes") else None


def _missing(blob_id: str) -> Refused:
    return Refused(RefusalReason.NOT_FOUND, f"blob {blob_id} is incomplete or was deleted; upload it again")
