"""The file in which the handlers of every benchmarked system record their runs."""

from __future__ import annotations

import asyncio
import functools
import os
import struct
import time
from pathlib import Path
from typing import NamedTuple

SINK_VARIABLE = "TASKS_BENCH_SINK"
SLOTS_VARIABLE = "TASKS_BENCH_SLOTS"
TIMEOUT_S = 30.0
_RECORD = struct.Struct("qqdd")


class HandlerCall(NamedTuple):
    """One call of a handler. Times come from the monotonic clock, which all processes share."""

    number: int
    process_id: int
    start_s: float
    finish_s: float


@functools.cache
def _descriptor() -> int:
    return os.open(os.environ[SINK_VARIABLE], os.O_WRONLY | os.O_APPEND)


def record(number: int, start_s: float = 0.0) -> int:
    """Record a run that ends now, and return its number as the task's result."""
    now_s = time.monotonic()
    os.write(_descriptor(), _RECORD.pack(number, os.getpid(), start_s or now_s, now_s))
    return number


async def record_async(number: int) -> int:
    """Call `record`, for systems with async handlers."""
    return record(number)


class Sink:
    """The reader. Processes started after its creation write to it."""

    def __init__(self, path: Path) -> None:
        path.touch()
        os.environ[SINK_VARIABLE] = str(path)
        self._path = path

    def __len__(self) -> int:
        return self._path.stat().st_size // _RECORD.size

    async def wait(self, count: int) -> None:
        """Wait until `count` runs are recorded, or give up after TIMEOUT_S."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while len(self) < count and time.monotonic() < deadline_s:  # noqa: ASYNC110 (other processes write)
            await asyncio.sleep(0.01)

    async def take(self, count: int) -> list[HandlerCall]:
        """Wait for `count` runs, then return the recorded runs and clear the file."""
        await self.wait(count)
        runs = [HandlerCall(*fields) for fields in _RECORD.iter_unpack(self._path.read_bytes())]
        os.truncate(self._path, 0)
        return runs
