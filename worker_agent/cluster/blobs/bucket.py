"""The S3-compatible store. Only workers that hold shards have its credentials."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from coordinator.common.model.errors import ConfigError, Overloaded
from coordinator.features.blobs.bucket import describe_failure, open_bucket, secrets_of
from coordinator.features.blobs.transfer import sha256

TIMEOUT_S = 8.0
"""Below the time limit of the caller's attempt. The caller retries."""

_log = logging.getLogger(__name__)


class Bucket(Protocol):
    """Immutable objects. Methods raise Overloaded while the store is unavailable, which makes callers retry."""

    def name(self, owner: str, chunk_hash: str, nonce: str) -> str:
        """Return the name for a new object. The nonce keeps a late deletion from removing a chunk's next copy."""

    async def put(self, name: str, data: bytes) -> None: ...

    async def get(self, name: str) -> bytes:
        """Return an object; empty if it does not exist."""

    async def delete(self, name: str) -> None: ...


async def check_writable(bucket: Bucket) -> None:
    """Raise Overloaded unless the bucket takes an object."""
    name = bucket.name(owner="", chunk_hash="probe", nonce="0")  # A fixed name, so crashes leave at most one behind.
    await bucket.put(name, b"probe")
    with suppress(Overloaded):
        await bucket.delete(name)


class S3Bucket:
    """The `Bucket` at `blobs.url`. Its objects are named CLUSTER_ID/USER_HASH/CHUNK_HASH-NONCE."""

    def __init__(self, url: str, cluster_id: Callable[[], str]) -> None:
        """Make no connection yet. Raises ConfigError."""
        self._store = open_bucket(url, "blobs.url", TIMEOUT_S)
        if not secrets_of(url) and "AWS_SECRET_ACCESS_KEY" in os.environ:
            raise ConfigError(
                ["blobs.url has no key, and handlers would inherit AWS_SECRET_ACCESS_KEY; put the key in blobs.url"]
            )
        self._cluster_id = cluster_id
        self._problem = ""
        self._url = url

    def name(self, owner: str, chunk_hash: str, nonce: str) -> str:
        """See `Bucket`."""
        return f"{self._cluster_id()}/{sha256(owner.encode())[:32]}/{chunk_hash}-{nonce}"

    async def put(self, name: str, data: bytes) -> None:
        """See `Bucket`."""
        with self._reporting("write to"):
            await self._store.put_async(name, data, use_multipart=False)

    async def get(self, name: str) -> bytes:
        """See `Bucket`."""
        with self._reporting("read from"), suppress(FileNotFoundError):
            return bytes(await (await self._store.get_async(name)).bytes_async())
        return b""

    async def delete(self, name: str) -> None:
        """See `Bucket`."""
        with self._reporting("delete from"), suppress(FileNotFoundError):
            await self._store.delete_async(name)

    @contextmanager
    def _reporting(self, action: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if (kind := type(error).__name__) != self._problem:
                self._problem = kind
                _log.warning("cannot %s the bucket: %s", action, describe_failure(error, self._url))
            message = f"cannot {action} the bucket at blobs.url ({kind}); see the worker's log"
            raise Overloaded(message, retry_after_s=1.0) from None
        self._problem = ""
