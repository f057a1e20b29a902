"""Store run output on disk, with limits per run and in total. It can be read while it grows and survives restarts.

Each run that prints anything gets one file in `runs/`, named after its token. Half of the per-run limit holds the start
of the output and half holds the end:

    header | head: the first bytes, in order | ring: byte N is at (N - head size) % ring size

Crash safety: the ring is SLACK_BYTES larger than the part that readers see, one write adds at most SLACK_BYTES, and the
header, which holds the total length, is written after the data. An interrupted write therefore overwrites only bytes
that the last header no longer exposes. Nothing is fsynced, so a power failure can lose the last few seconds.

All disk I/O runs on one thread, in submission order. If the disk falls behind, the agent stops reading the run's pipe
(`RunOutput.on_full`), which blocks the run. A full disk loses output but never fails the run.

Above the total limit, the files of the oldest finished runs are deleted first. Sizes are rounded up to whole blocks.
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
import urllib.parse
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from coordinator.common.runtime.files import PRIVATE_FILE_MODE

DIRECTORY_NAME = "runs"
BLOCK_BYTES = 4_096
CHUNK_BYTES_MAX = 65_536
"""Maximum size of one read."""
PENDING_BYTES_MAX = 262_144
"""Unwritten output per run at which backpressure starts."""
SLACK_BYTES = 65_536
_HEADER = struct.Struct("<8sQQQ")
_MAGIC = b"runout1\n"

_log = logging.getLogger(__name__)


class LaunchKey(NamedTuple):
    """The fencing token of a run."""

    job_id: str
    scheduled_at_ms: int
    attempt: int

    @property
    def token(self) -> str:
        """The value of LAUNCH_TOKEN."""
        return f"{self.job_id}/{self.scheduled_at_ms}/{self.attempt}"

    @property
    def file_name(self) -> str:
        """The name of the output file."""
        return f"{urllib.parse.quote(self.job_id, safe='')}@{self.scheduled_at_ms}@{self.attempt}"

    @classmethod
    def from_file_name(cls, name: str) -> LaunchKey | None:
        """Parse the name of an output file. Return None for any other name."""
        job_id, *numbers = name.split("@")
        if len(numbers) != 2 or not all(number.isdecimal() for number in numbers):
            return None
        return cls(urllib.parse.unquote(job_id), int(numbers[0]), int(numbers[1]))


class Chunk(NamedTuple):
    """Part of a run's output. `offset_bytes` is relative to the start of the output."""

    offset_bytes: int
    data: bytes


class OutputFile:
    """The output file of one run. Its methods block."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        self._path = path
        self._head = bytes_max // 2
        self._ring = bytes_max - self._head + SLACK_BYTES
        self._total = 0
        self._file: BinaryIO | None = None

    def append(self, data: bytes) -> int:
        """Append output and return the file's size in bytes. Raises OSError."""
        if self._file is None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.touch(PRIVATE_FILE_MODE)
            self._file = self._path.open("w+b", buffering=0)
        for start in range(0, len(data), SLACK_BYTES):
            self._append(self._file, memoryview(data)[start : start + SLACK_BYTES])
        return _HEADER.size + min(self._total, self._head + self._ring)

    def close(self) -> None:
        """Close the file if it is open."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _append(self, file: BinaryIO, data: memoryview) -> None:
        total = self._total + len(data)
        header = _HEADER.pack(_MAGIC, self._head, self._ring, total)
        if self._total == 0 and len(data) <= self._head:
            _write_at(file, 0, header + data)
        else:
            offset = self._total
            while data:
                if offset < self._head:
                    position, room = offset, self._head - offset
                else:
                    in_ring = (offset - self._head) % self._ring
                    position, room = self._head + in_ring, self._ring - in_ring
                _write_at(file, _HEADER.size + position, data[:room])
                offset += min(room, len(data))
                data = data[room:]
            _write_at(file, 0, header)
        self._total = total


def _write_at(file: BinaryIO, position: int, data: bytes | memoryview) -> None:
    file.seek(position)
    while data:
        written = file.write(data)
        data = data[written:]


def read_output(path: Path, offset: int, bytes_max: int = CHUNK_BYTES_MAX) -> Chunk | None:
    """Return the first stored chunk at or after `offset`, or None. Blocks. Raises OSError."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return None
    with file:
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size:
            return None
        magic, head, ring, total = _HEADER.unpack(header)
        if magic != _MAGIC or ring <= SLACK_BYTES:
            return None
        if offset >= min(head, total):
            offset = max(offset, head, total - (ring - SLACK_BYTES))
            position = (offset - head) % ring
            end = min(total, offset + ring - position)
            position += head
        else:
            position, end = offset, min(head, total)
        if offset >= end:
            return None
        file.seek(_HEADER.size + position)
        data = file.read(min(end - offset, bytes_max))
        return Chunk(offset, data) if data else None


class RunOutput:
    """Buffers and writes the output of one run. Use it only on the event loop."""

    def __init__(self, outputs: LaunchOutputs, key: LaunchKey, tail_bytes_max: int) -> None:
        self.key = key
        self.has_ended = False
        self.on_full: Callable[[bool], None] = lambda is_full: None
        """Called with True when the disk falls behind, and with False when it has caught up."""
        self._outputs = outputs
        self._file: OutputFile | None = None
        self._tail_bytes_max = tail_bytes_max
        self._tail = bytearray()
        self._pending = bytearray()
        self._is_writing = False
        self._is_full = False
        self._is_broken = False
        self._changed = asyncio.Event()

    @property
    def tail(self) -> bytes:
        """The last `tail_bytes_max` bytes of output."""
        return bytes(self._tail)

    @property
    def changed(self) -> asyncio.Event:
        """An event that is set at the next completed write, or when the run ends."""
        return self._changed

    def feed(self, data: bytes) -> None:
        """Add output to the tail and queue it for writing."""
        self._tail += data
        del self._tail[: max(0, len(self._tail) - self._tail_bytes_max)]
        if self._is_broken or self.has_ended:
            return
        # Backpressure stops when the main process exits, so the buffer also needs a hard limit.
        self._pending += data[: max(0, 4 * PENDING_BYTES_MAX - len(self._pending))]
        if not self._is_writing:
            self._write()
        elif len(self._pending) >= PENDING_BYTES_MAX and not self._is_full:
            self._is_full = True
            self.on_full(True)

    def end(self) -> None:
        """Mark the output complete, because the run has ended or will never start."""
        self.has_ended = True
        if not self._is_writing:
            self._close()

    def _write(self) -> None:
        data, self._pending = bytes(self._pending), bytearray()
        self._is_writing = True
        file = self._file = self._file or self._outputs.new_file(self.key)
        self._outputs.submit(lambda: file.append(data), self._on_written)

    def _on_written(self, size: int | None, error: Exception | None) -> None:
        self._is_writing = False
        if error is not None:
            self._is_broken = True
            self._pending.clear()
            _log.warning("launch %s: write failed, discarding further output: %s", self.key.token, error)
        else:
            assert size is not None
            self._outputs.record_size(self.key, size)
        if self._pending:
            self._write()
        elif self.has_ended:
            self._close()
        if self._is_full and len(self._pending) < PENDING_BYTES_MAX:
            self._is_full = False
            self.on_full(False)
        self._notify()

    def _close(self) -> None:
        if self._file is not None:
            self._outputs.submit(self._file.close, lambda result, error: None)
        self._outputs.mark_finished(self.key)
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class LaunchOutputs:
    """The stored output of one worker's runs. Use it only on the event loop; disk I/O runs on its own thread."""

    def __init__(self, directory: Path, *, run_bytes_max: int, all_bytes_max: int, tail_bytes_max: int) -> None:
        self._directory = directory / DIRECTORY_NAME
        self._run_bytes_max = run_bytes_max
        self._all_bytes_max = all_bytes_max
        self._tail_bytes_max = tail_bytes_max
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="launch-output")
        self._jobs: set[asyncio.Future[object]] = set()
        self._sizes: OrderedDict[LaunchKey, int] = OrderedDict()
        """Disk usage of each file in bytes, oldest first."""
        self._attempts: dict[tuple[str, int], set[int]] = {}
        self._bytes = 0
        self._live: dict[LaunchKey, RunOutput] = {}
        self._is_closed = False

    @property
    def stored_bytes(self) -> int:
        """Total disk usage in bytes."""
        return self._bytes

    async def start(self) -> None:
        """Index the files written before the agent restarted. Raises OSError."""
        found = await asyncio.get_running_loop().run_in_executor(self._pool, _scan, self._directory)
        for key, size in found:
            self.record_size(key, size)

    def begin(self, key: LaunchKey) -> RunOutput:
        """Register a dispatched run. The caller must eventually call `end()` on the result."""
        output = self._live[key] = RunOutput(self, key, self._tail_bytes_max)
        return output

    def attempts(self, job_id: str, scheduled_at_ms: int) -> set[int]:
        """Return the attempts of a launch that have stored output or may still produce some."""
        live = {key.attempt for key in self._live if key[:2] == (job_id, scheduled_at_ms)}
        return live | self._attempts.get((job_id, scheduled_at_ms), set())

    async def read(self, key: LaunchKey, offset: int, *, follow: bool) -> AsyncGenerator[Chunk]:
        """Yield stored output from `offset`. With `follow`, continue until the run ends. Raises OSError."""
        path = self._directory / key.file_name
        while not self._is_closed:
            live = self._live.get(key)
            changed = live.changed if live is not None else None  # Taken before the read, so no change is missed.
            chunk = await asyncio.get_running_loop().run_in_executor(self._pool, read_output, path, offset)
            if chunk is not None:
                yield chunk
                offset = chunk.offset_bytes + len(chunk.data)
            elif live is None or changed is None or not (follow or live.has_ended):
                return
            else:
                await changed.wait()

    async def close(self) -> None:
        """Flush pending writes and stop the I/O thread."""
        while self._jobs:
            await asyncio.wait(self._jobs)
        self._is_closed = True
        self._pool.shutdown(wait=False)

    # For RunOutput

    def new_file(self, key: LaunchKey) -> OutputFile:
        """Return a run's output file, which is created by its first write."""
        return OutputFile(self._directory / key.file_name, self._run_bytes_max)

    def submit(self, work: Callable[[], object], done: Callable[..., None]) -> None:
        """Run `work` on the I/O thread, then call `done(result, error)` on the event loop."""
        future: asyncio.Future[object] = asyncio.get_running_loop().run_in_executor(self._pool, work)
        self._jobs.add(future)

        def finish(future: asyncio.Future[object]) -> None:
            self._jobs.discard(future)
            if not future.cancelled():
                error = future.exception()
                done(None if error is not None else future.result(), error)

        future.add_done_callback(finish)

    def record_size(self, key: LaunchKey, size: int) -> None:
        """Record a file's size, and evict the oldest finished runs while the total exceeds the limit."""
        usage = -(-size // BLOCK_BYTES) * BLOCK_BYTES
        self._bytes += usage - self._sizes.get(key, 0)
        self._sizes[key] = usage
        self._attempts.setdefault(key[:2], set()).add(key.attempt)
        if self._bytes <= self._all_bytes_max:
            return
        for oldest in list(self._sizes):
            if self._bytes <= self._all_bytes_max:
                break
            if oldest not in self._live:
                self._evict(oldest)

    def mark_finished(self, key: LaunchKey) -> None:
        """Mark a run as finished, which allows its file to be evicted."""
        self._live.pop(key, None)

    def _evict(self, key: LaunchKey) -> None:
        self._bytes -= self._sizes.pop(key)
        attempts = self._attempts[key[:2]]
        attempts.discard(key.attempt)
        if not attempts:
            del self._attempts[key[:2]]
        path = self._directory / key.file_name
        self.submit(lambda: path.unlink(missing_ok=True), _log_failure)


def _log_failure(result: object, error: Exception | None) -> None:
    if error is not None:
        _log.warning("cannot delete old run output: %s", error)


def _scan(directory: Path) -> list[tuple[LaunchKey, int]]:
    """Return the key and size of each output file, oldest first."""
    found = []
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            key = LaunchKey.from_file_name(entry.name)
            if key is not None:
                status = entry.stat()
                found.append((status.st_mtime_ns, key, status.st_size))
    return [(key, size) for _, key, size in sorted(found)]
