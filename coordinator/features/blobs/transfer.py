"""Upload and download blobs part by part, and turn possibly large values into references and back.

The client, the gateway, handler processes and `AppTester` all use these functions, each with its own `BlobStore`.
Compression and hashing run in threads, and a transfer holds at most `WINDOW` parts in memory.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Iterator
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, contextmanager
from functools import partial
from typing import IO, Any, Protocol, TypeAlias

from coordinator.common.model.errors import CorruptData, InvalidRequest
from coordinator.common.model.unset_lists import LIST_INLINE_BYTES_MAX, MARK, join_unset, split_unset
from coordinator.features.blobs.reference import (
    PART_BYTES,
    ROW_INLINE_BYTES_MAX,
    Reference,
    check_value_size,
    split_reference,
)

Source: TypeAlias = bytes | bytearray | memoryview | IO[bytes] | Iterable[bytes] | AsyncIterable[bytes]

WINDOW = 4
WIDE_TRANSFERS_MAX = 16
"""How many transfers of one process may each have `WINDOW` parts in flight at the same time.

Any further transfer handles one part at a time, so that a busy gateway needs little memory.
"""

_pool = ThreadPoolExecutor(2, thread_name_prefix="blobs")
_wide_transfers = threading.Semaphore(WIDE_TRANSFERS_MAX)


class BlobStore(Protocol):
    """The storage interface through which one user's blobs are uploaded and downloaded. See blob.proto."""

    async def open(self, digest: str) -> tuple[str, bool]:
        """Return the id for an upload, and whether it is already complete. `digest` of the content may be empty."""

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None: ...

    async def finish(self, reference: Reference) -> None: ...

    async def read_part(self, blob_id: str, index: int) -> bytes: ...


async def store_value(store: BlobStore, text: str, inline_bytes_max: int = ROW_INLINE_BYTES_MAX) -> str:
    """Return JSON text unchanged if it is small. Otherwise upload it and return its reference.

    If the text is joined with a list of unset fields, that is done for each of the two.

    Raises:
        PayloadTooLarge: It exceeds VALUE_BYTES_MAX, or the user's blobs are full.
    """
    if not is_large(text, inline_bytes_max):
        return text
    value, unset = split_unset(text)
    if unset:
        stored_list = await store_value(store, unset, LIST_INLINE_BYTES_MAX)
        return join_unset(await store_value(store, value, inline_bytes_max), stored_list)
    data = text.encode()
    check_value_size(len(data), "the value")
    return str(await upload(store, data))


async def load_value(store: BlobStore, stored: str) -> str:
    """Return the JSON text for a result of `store_value`. Raises Refused if its blob no longer exists."""
    if stored.startswith(MARK):
        value, unset = split_unset(stored)
        return join_unset(await _load_text(store, value), await _load_text(store, unset))
    return await _load_text(store, stored)


async def _load_text(store: BlobStore, stored: str) -> str:
    if not (found := split_reference(stored)):
        return stored
    before, reference, after = found
    return before + (await download_value(store, reference)).decode(errors="surrogateescape") + after


def is_large(text: str, inline_bytes_max: int) -> bool:
    """Return whether `store_value` would upload a text."""
    if text.startswith(MARK):
        value, unset = split_unset(text)
        return is_large(value, inline_bytes_max) or is_large(unset, LIST_INLINE_BYTES_MAX)
    return 4 * len(text) > inline_bytes_max and (len(text) > inline_bytes_max or len(text.encode()) > inline_bytes_max)


async def upload(store: BlobStore, source: Source) -> Reference:
    """Store bytes, a binary file, or an iterable of bytes. Raises InvalidRequest for anything else."""

    async def write(index: int, part: bytes) -> None:
        await store.write_part(blob_id, index, await in_bulk_thread(_compress, part))

    if isinstance(source, str) or not (isinstance(source, Iterable | AsyncIterable) or hasattr(source, "read")):
        raise _not_bytes(source)
    blob_id, is_complete = await store.open(await in_bulk_thread(sha256, source) if isinstance(source, bytes) else "")
    if is_complete and isinstance(source, bytes):
        return Reference(blob_id, len(source))
    size_bytes, writes = 0, deque[asyncio.Task[None]]()
    with _window(writes) as window:
        async with aclosing(_parts(source)) as parts:
            async for part in parts:
                writes.append(asyncio.create_task(write(size_bytes // PART_BYTES, part)))
                size_bytes += len(part)
                if len(writes) == window:
                    await writes.popleft()
        while writes:
            await writes.popleft()
    await store.finish(reference := Reference(blob_id, size_bytes))
    return reference


async def drain(source: Source) -> None:
    """Read a source to its end, as `upload` would, and discard the data."""
    async for _ in _pieces(source):
        pass


async def download(
    store: BlobStore, reference: Reference, indexes: Iterable[int] | None = None
) -> AsyncGenerator[bytes]:
    """Yield a blob's content, or some of its parts. Raises CorruptData, or Refused if it no longer exists."""

    async def read(index: int) -> bytes:
        return await in_bulk_thread(decompress, reference, index, await store.read_part(reference.id, index))

    reads = deque[asyncio.Task[bytes]]()
    with _window(reads) as window:
        for index in range(reference.parts) if indexes is None else indexes:
            reads.append(asyncio.create_task(read(index)))
            if len(reads) == window:
                yield await reads.popleft()
        while reads:
            yield await reads.popleft()


async def download_value(store: BlobStore, reference: Reference) -> bytes:
    """Return a whole blob. Raises like `download`, or PayloadTooLarge above VALUE_BYTES_MAX."""
    check_value_size(reference.size_bytes, "the value")
    return await in_bulk_thread(b"".join, [part async for part in download(store, reference)])


def decompress(reference: Reference, index: int, data: bytes) -> bytes:
    """Return the content of one part. Raises CorruptData, and never allocates more than a part."""
    size_bytes = min(PART_BYTES, reference.size_bytes - index * PART_BYTES)
    try:
        if zstd.get_frame_info(data).decompressed_size == size_bytes:
            content = (frame := zstd.ZstdDecompressor()).decompress(data, size_bytes + 1)
            if frame.eof:
                return content
    except zstd.ZstdError:
        pass
    raise CorruptData(f"part {index} of {reference} is corrupt; upload the blob again")


def sha256(data: bytes) -> str:
    """Return a hash in hexadecimal."""
    return hashlib.sha256(data).hexdigest()


async def in_bulk_thread[T](function: Callable[..., T], *args: Any) -> T:
    """Run CPU-bound work that releases the GIL in a separate thread pool, which no urgent work uses."""
    return await asyncio.get_running_loop().run_in_executor(_pool, function, *args)


def _compress(part: bytes) -> bytes:
    parameter = zstd.CompressionParameter
    return zstd.compress(part, options={parameter.compression_level: 1, parameter.checksum_flag: 1})


async def _parts(source: Source) -> AsyncGenerator[bytes]:
    buffer = bytearray()
    async with aclosing(_pieces(source)) as pieces:
        async for piece in pieces:
            if not isinstance(piece, bytes | bytearray | memoryview):
                raise _not_bytes(piece)
            rest = memoryview(piece).cast("B")
            while len(rest) >= (room := PART_BYTES - len(buffer)):
                yield bytes(buffer) + rest[:room]
                buffer.clear()
                rest = rest[room:]
            buffer += rest
            rest.release()  # The source may reuse and resize its buffer.
    if buffer:
        yield bytes(buffer)


async def _pieces(source: Any) -> AsyncGenerator[object]:
    if isinstance(source, bytes | bytearray | memoryview):
        yield source
    elif isinstance(source, AsyncIterable):
        async for piece in source:
            yield piece
    else:
        pieces, end = iter(partial(source.read, PART_BYTES), b"") if hasattr(source, "read") else iter(source), object()
        while (piece := await asyncio.to_thread(next, pieces, end)) is not end:  # A file or a generator may block.
            yield piece


def _not_bytes(value: object) -> InvalidRequest:
    return InvalidRequest(
        f"cannot store {type(value).__name__} in a blob; pass bytes, a binary file, or an iterable of bytes"
    )


@contextmanager
def _window(tasks: Iterable[asyncio.Task[Any]]) -> Iterator[int]:
    """Yield how many parts a transfer may have in flight. On exit, cancel whatever is still in `tasks`."""
    is_wide = _wide_transfers.acquire(blocking=False)
    try:
        yield WINDOW if is_wide else 1
    finally:
        if is_wide:
            _wide_transfers.release()
        for task in tasks:
            task.cancel()
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
