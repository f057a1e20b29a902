"""`ctx.blobs`: the user's named files, of any size."""

from __future__ import annotations

import builtins
import json
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from functools import partial

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import NAME_PREFIX, BlobInfo, Reference, name_key, parse_reference
from worker_agent.common.protocol.requests import ListBlobs, ReadState, Runtime
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.changes import add_write
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.blobs import TaskBlobs


@must_be_awaited("ctx.blobs")
class Blobs:
    """The user's named blobs, which are streamed. Changes commit together with those of `ctx.state`."""

    def __init__(self, user: str, runtime: Runtime, replay: Replay) -> None:
        if not user:
            raise InvalidRequest("ctx.blobs needs a user; submit the task with one")
        self._runtime = runtime
        self._replay = replay
        self._store = TaskBlobs(runtime, is_temporary=True)
        self._puts = Counter[str]()

    async def put(self, name: str, source: transfer.Source) -> BlobInfo:
        """Store a blob. Others see it once the task commits.

        Args:
            name: The blob's name, such as "photos/cat.jpg".
            source: Bytes, a binary file, or a plain or async iterable of bytes.

        Raises:
            PayloadTooLarge: The user's blobs would exceed `blobs.user_bytes_max`.
        """
        key = self._writable_key(name)
        self._puts[name] += 1
        label = f"blob {self._puts[name]} {name}"
        if self._replay.is_behind and (reference := parse_reference(await self._replay.recall(label) or "")):
            await transfer.drain(source)  # It was stored before a wait, but the handler may rely on reading it.
        else:
            reference = await transfer.upload(self._store, source)
            self._replay.copies[label] = str(reference)
        add_write(self._replay.changes, key, str(reference))
        return BlobInfo(name, reference.size_bytes)

    async def delete(self, name: str) -> None:
        """Delete a blob. A missing name is not an error.

        Args:
            name: The blob's name, such as "photos/cat.jpg".
        """
        add_write(self._replay.changes, self._writable_key(name), None)

    async def stream(self, name: str) -> AsyncGenerator[bytes]:
        """Yield a blob's content in pieces.

        Args:
            name: The blob's name, such as "photos/cat.jpg".

        Raises:
            FileNotFoundError: The blob does not exist.
        """
        if not (reference := await self._find(name)):
            raise FileNotFoundError(f"the user has no blob {name!r}")
        async with aclosing(transfer.download(self._store, reference)) as parts:
            async for part in parts:
                yield part

    async def get(self, name: str) -> bytes:
        """Return a blob's whole content.

        Args:
            name: The blob's name, such as "photos/cat.jpg".

        Raises:
            FileNotFoundError: The blob does not exist.
        """
        return b"".join([part async for part in self.stream(name)])

    async def size(self, name: str) -> int | None:
        """Return a blob's size in bytes, or None if it does not exist.

        Args:
            name: The blob's name, such as "photos/cat.jpg".
        """
        reference = await self._find(name)
        return reference.size_bytes if reference else None

    async def list(self, prefix: str = "") -> builtins.list[BlobInfo]:
        """Return the blobs in order, including this task's own changes.

        Args:
            prefix: Only names that begin with this.
        """

        async def fetch() -> str:
            sizes, from_name = await self._runtime.call(ListBlobs(None, prefix, ""))
            while from_name:
                page, from_name = await self._runtime.call(ListBlobs(None, prefix, from_name))
                sizes |= page
            return json.dumps(sizes)

        start = name_key(prefix) if prefix != "" else NAME_PREFIX
        sizes = json.loads(await self._replay.read("ctx.blobs.list", fetch, prefix) or "")
        for key, text in self._replay.changes.writes.items():
            if key.startswith(start):
                reference = parse_reference(text or "")
                sizes[key.removeprefix(NAME_PREFIX)] = reference and reference.size_bytes
        return [BlobInfo(name, size_bytes) for name, size_bytes in sorted(sizes.items()) if size_bytes is not None]

    async def _find(self, name: str) -> Reference | None:
        if (key := name_key(name)) in (writes := self._replay.changes.writes):
            return parse_reference(writes[key] or "")
        return parse_reference(await self._replay.read(key, partial(self._runtime.call, ReadState(key))) or "")

    def _writable_key(self, name: str) -> str:
        self._replay.refuse_in_step("changes ctx.blobs", "write outside the step")
        return name_key(name)


class BlockingBlobs(BlockingView[Blobs]):
    """The blocking form of `Blobs`."""

    def stream(self, name: str) -> Iterator[bytes]:
        """See `Blobs.stream`."""

        async def next_part() -> bytes:
            return await anext(parts, b"")

        parts = self._target.stream(name)  # If it is abandoned, the event loop closes it.
        while part := self._wait(next_part()):
            yield part

    put = blocking(Blobs.put)
    delete = blocking(Blobs.delete)
    get = blocking(Blobs.get)
    size = blocking(Blobs.size)
    list = blocking(Blobs.list)
