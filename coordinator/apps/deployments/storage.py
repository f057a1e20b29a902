"""Store and fetch archives.

They are blobs of one system key, so they are replicated and backed up. Every shard worker also keeps a copy of the
current ones (worker_agent/tasks/releases/), so that an instance can start while that key's shard is unavailable.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from coordinator.api.v1.app_pb2 import GetArchiveRequest
from coordinator.api.v1.app_pb2_grpc import AppServiceStub
from coordinator.apps.deployments.archive import hash_of
from coordinator.apps.deployments.history import SHORT_HASH_CHARS
from coordinator.common.model.blob_layout import RELEASES_KEY
from coordinator.common.model.errors import CoordinatorError, CorruptData, RefusalReason, Refused, Unreachable
from coordinator.common.rpc.outcomes import single_attempt
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.features.blobs import transfer
from coordinator.features.blobs.remote import RemoteBlobs

CONNECT_TIMEOUT_S = 3.0
TRANSFER_TIMEOUT_S = 300.0
PAGE_NAMES = 1_000


class _BlobName(NamedTuple):
    """Each deployment names its archive anew, so that another's cleanup cannot remove it before it is current."""

    archive_hash: str
    app: str
    number: int

    @classmethod
    def parse(cls, name: str) -> _BlobName:
        archive_hash, app, number = name.split("/")
        return cls(archive_hash, app, int(number))

    def __str__(self) -> str:
        return f"{self.archive_hash}/{self.app}/{self.number}"


class ArchiveStorage:
    """The cluster's archives. Methods raise CoordinatorError, and an instance may only `fetch`."""

    def __init__(self, calls: StateCalls) -> None:
        self._calls = calls
        self._blobs = RemoteBlobs(calls, RELEASES_KEY)

    async def store(self, content: bytes, *, app: str, number: int) -> None:
        """Store the archive of the release that is to get this number."""
        reference = await transfer.upload(self._blobs, content)
        await self._blobs.set_name(str(_BlobName(hash_of(content), app, number)), reference)

    async def prune(self, app: str, hashes_by_number: dict[int, str]) -> None:
        """Delete an app's archives, except those of its history and of deployments that may be under way.

        One that the current release has overtaken still needs its archive, or its trial would fail for a wrong reason.
        """
        names, _ = await self._blobs.list_page("", "", PAGE_NAMES)
        for name in map(_BlobName.parse, names):
            is_needed = name.number >= max(hashes_by_number) or hashes_by_number.get(name.number) == name.archive_hash
            if name.app == app and not is_needed:
                await self._blobs.set_name(str(name), None)

    async def read_shard(self, archive_hash: str) -> bytes:
        """Return an archive from the shard that stores it."""
        names, _ = await self._blobs.list_page(f"{archive_hash}/", "", 1)
        if not names:
            problem = f"the cluster has no archive {archive_hash[:SHORT_HASH_CHARS]}"
            raise Refused(RefusalReason.NOT_FOUND, f"{problem}; run `clusterctl deploy` in the app's directory")
        (reference,) = names.values()
        parts = [part async for part in transfer.download(self._blobs, reference)]
        return await transfer.in_bulk_thread(_join_and_verify, parts, archive_hash)

    async def fetch(self, archive_hash: str) -> bytes:
        """Return an archive from any shard worker that has a copy, or else from its shard."""
        with suppress(CoordinatorError):  # Without masters, the last map will do.
            await self._calls.map.poll(CONNECT_TIMEOUT_S)
        table = await self._calls.map.table(CONNECT_TIMEOUT_S)
        # Only the primaries, because a worker that is down soon ceases to be one.
        addresses = list({target.address for _, _, target in table.targets() if target.address})
        random.shuffle(addresses)
        error: CoordinatorError = Unreachable("no shard worker is serving")
        for reads_shard in (False, True):
            request = GetArchiveRequest(archive_hash=archive_hash, reads_shard=reads_shard)
            for address in addresses:
                try:
                    return await self._fetch_from(address, request)
                except CoordinatorError as failure:
                    error = failure
        raise error

    async def _fetch_from(self, address: str, request: GetArchiveRequest) -> bytes:
        link = await self._calls.connect(address, self._calls.clock(CONNECT_TIMEOUT_S))
        stream = AppServiceStub(link.channel).GetArchive(request, timeout=TRANSFER_TIMEOUT_S)
        link.streams += 1
        try:
            with single_attempt(address, request):
                parts = [part.data async for part in stream]
        finally:
            link.streams -= 1
            stream.cancel()
        return await transfer.in_bulk_thread(_join_and_verify, parts, request.archive_hash)


def _join_and_verify(parts: Collection[bytes], archive_hash: str) -> bytes:
    content = b"".join(parts)
    if hash_of(content) != archive_hash:
        raise CorruptData(f"archive {archive_hash[:SHORT_HASH_CHARS]} is corrupt; deploy its directory again")
    return content
