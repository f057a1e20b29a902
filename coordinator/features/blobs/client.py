"""The client namespace for blobs."""

from __future__ import annotations

import builtins
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from coordinator.api.v1 import blob_pb2
from coordinator.common.model.keys import check_key
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import BlobInfo, Reference, name_key, parse_reference
from coordinator.features.blobs.remote import RemoteBlobs

PAGE_NAMES = 1_000


class BlobUsage(NamedTuple):
    """The bytes that a user's blobs and large values take, and their limit, `blobs.user_bytes_max`."""

    used_bytes: int
    bytes_max: int


class AsyncBlobsClient(Namespace):
    """`cluster.blobs`: each user's named blobs, which handlers see as `ctx.blobs`."""

    async def put(self, user: str, name: str, source: transfer.Source) -> BlobInfo:
        """Store a blob. The name refers to the new content only once the upload is complete.

        Args:
            user: The user's id.
            name: The blob's name, such as "photos/cat.jpg".
            source: Bytes, a binary file or an iterable of bytes.

        Raises:
            PayloadTooLarge: The user's blobs would exceed `blobs.user_bytes_max`.
        """
        name_key(name)
        store = self._of(user)
        await store.set_name(name, reference := await transfer.upload(store, source))
        return BlobInfo(name, reference.size_bytes)

    async def stream(self, user: str, name: str) -> AsyncGenerator[bytes]:
        """Yield a blob's content in pieces.

        Args:
            user: The user's id.
            name: The blob's name, such as "photos/cat.jpg".

        Raises:
            Refused: The blob does not exist.
        """
        store = self._of(user)
        async with aclosing(transfer.download(store, await store.find(name))) as parts:
            async for part in parts:
                yield part

    async def get(self, user: str, name: str) -> bytes:
        """Return a blob's whole content.

        Args:
            user: The user's id.
            name: The blob's name, such as "photos/cat.jpg".

        Raises:
            Refused: The blob does not exist.
        """
        return b"".join([part async for part in self.stream(user, name)])

    async def delete(self, user: str, name: str) -> None:
        """Delete a blob. A missing name is not an error.

        Args:
            user: The user's id.
            name: The blob's name, such as "photos/cat.jpg".
        """
        await self._of(user).set_name(name, None)

    async def list(self, user: str, *, prefix: str = "") -> builtins.list[BlobInfo]:
        """Return a user's named blobs, in byte order of their names.

        Args:
            user: The user's id.
            prefix: Only names that begin with this.
        """
        return [BlobInfo(name, reference.size_bytes) for name, reference in (await self._names(user, prefix)).items()]

    async def usage(self, user: str) -> BlobUsage:
        """Return the space that a user's blobs and large values take, and its limit.

        Args:
            user: The user's id.
        """
        page = await self._of(user).call("ListStoredBlobs", blob_pb2.ListStoredBlobsRequest())
        return BlobUsage(page.used_bytes, page.bytes_max)

    async def stored(self, user: str) -> AsyncGenerator[Reference]:
        """Yield all complete blobs of a user: named ones, large values, and those that await collection.

        Args:
            user: The user's id.
        """
        request = blob_pb2.ListStoredBlobsRequest()
        while True:
            page = await self._of(user).call("ListStoredBlobs", request)
            for reference in filter(None, map(parse_reference, page.references)):
                yield reference
            if not page.next_id:
                return
            request.from_id = page.next_id

    async def _names(self, user: str, prefix: str) -> dict[str, Reference]:
        names, from_name = await self._of(user).list_page(prefix, "", PAGE_NAMES)
        while from_name:
            page, from_name = await self._of(user).list_page(prefix, from_name, PAGE_NAMES)
            names |= page
        return names

    def _of(self, user: str) -> RemoteBlobs:
        check_key(user, "user")
        return RemoteBlobs(self._connection.state_calls, user)


class BlobsClient(BlockingNamespace[AsyncBlobsClient]):
    """The blocking form of `AsyncBlobsClient`."""

    _ASYNC = AsyncBlobsClient

    put = blocking(AsyncBlobsClient.put)
    stream = blocking_iterator(AsyncBlobsClient.stream, reads_ahead=False)
    get = blocking(AsyncBlobsClient.get)
    delete = blocking(AsyncBlobsClient.delete)
    list = blocking(AsyncBlobsClient.list)
    usage = blocking(AsyncBlobsClient.usage)
    stored = blocking_iterator(AsyncBlobsClient.stored)
