"""Blobs in memory, for a replay that may store nothing, and for `AppTester`."""

from __future__ import annotations

import base64
import secrets
from collections import defaultdict
from typing import assert_never

from coordinator.common.model.unset_lists import join_unset, split_unset
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import NAME_PREFIX, Reference, parse_reference
from worker_agent.common.protocol.requests import (
    FinishBlob,
    OpenBlob,
    Response,
    WriteBlobPart,
)


class MemoryBlobs:
    """A `BlobStore` for all users, which keeps everything."""

    def __init__(self) -> None:
        self.named: defaultdict[str, dict[str, bytes]] = defaultdict(dict)
        self._parts: dict[tuple[str, int], bytes] = {}
        self._complete: set[str] = set()

    async def open(self, digest: str) -> tuple[str, bool]:
        """See `BlobStore`."""
        blob_id = digest[:32] or secrets.token_hex(16)
        return blob_id, blob_id in self._complete

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        """See `BlobStore`."""
        self._parts[blob_id, index] = data

    async def finish(self, reference: Reference) -> None:
        """See `BlobStore`."""
        self._complete.add(reference.id)

    async def read_part(self, blob_id: str, index: int) -> bytes:
        """See `BlobStore`."""
        return self._parts[blob_id, index]

    async def serve(self, request: OpenBlob | WriteBlobPart | FinishBlob) -> Response:
        """Perform an upload of a replay, which has no executor."""
        match request:
            case OpenBlob(_, digest):
                return request.respond(await self.open(digest))
            case WriteBlobPart(_, blob_id, index, data):
                await self.write_part(blob_id, index, base64.b64decode(data))
                return request.respond(None)
            case FinishBlob(_, blob_id, size_bytes):
                await self.finish(Reference(blob_id, size_bytes))
                return request.respond(None)
            case _:
                assert_never(request)

    def write_name(self, user: str, key: str, stored: str | None) -> None:
        """Commit a change of a named blob's state key."""
        if reference := parse_reference(stored or ""):
            self.named[user][key.removeprefix(NAME_PREFIX)] = self._content(reference)
        else:
            self.named[user].pop(key.removeprefix(NAME_PREFIX), None)

    def load(self, stored: str) -> str:
        """Return the JSON text for a result of `store_value`."""
        text, unset = split_unset(stored)
        return join_unset(self._load_text(text), self._load_text(unset))

    def _load_text(self, stored: str) -> str:
        reference = parse_reference(stored)
        return self._content(reference).decode() if reference else stored

    def _content(self, reference: Reference) -> bytes:
        indexes = range(reference.parts)
        return b"".join(transfer.decompress(reference, index, self._parts[reference.id, index]) for index in indexes)
