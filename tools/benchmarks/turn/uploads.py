"""The bulk load of `tools/bench turn`: tasks with 32 MiB of arguments."""

from __future__ import annotations

import asyncio
import base64
import itertools
import os
import time
from collections.abc import AsyncIterator

from tools.benchmarks.turn.systems import RunTask, TurnError

UPLOAD_BYTES = 32 << 20
PIECE_BYTES = 48 << 10
"""A multiple of 3, so that the pieces can be encoded one by one."""

_users = itertools.count()


async def keep_uploading(run_task: RunTask, stop: asyncio.Event) -> list[float]:
    """Run tasks with large arguments, one after the other, until `stop` is set. Return their times in seconds."""
    times_s: list[float] = []
    for number in itertools.count():
        if stop.is_set():
            break
        begun_s = time.perf_counter()
        if (size_bytes := await run_task(number, f"uploader{next(_users)}", "receive", _body())) != UPLOAD_BYTES:
            raise TurnError(f"an upload of {UPLOAD_BYTES} bytes arrived as {size_bytes}")
        times_s.append(time.perf_counter() - begun_s)
    return times_s


async def _body() -> AsyncIterator[bytes]:
    """Yield random bytes as JSON. This loop also times the turns, so it does little at once."""
    yield b'{"recording":"'
    for start in range(0, UPLOAD_BYTES, PIECE_BYTES):
        yield base64.b64encode(os.urandom(min(PIECE_BYTES, UPLOAD_BYTES - start)))
        await asyncio.sleep(0)
    yield b'"}'
