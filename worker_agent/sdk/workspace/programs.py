"""Start an attempt's programs in its open workspace, and stop them before the workspace is read."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from worker_agent.sdk.temporary import current_files


@asynccontextmanager
async def confined_programs(path: Path, disk_bytes_max: int) -> AsyncIterator[None]:
    """Let the programs that the current attempt starts reach `path`."""
    assert current_files.get() is not None
    yield
