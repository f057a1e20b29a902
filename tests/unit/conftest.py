"""These tests start no process and no server."""

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.isolation import no_processes_or_servers  # noqa: F401

# NumPy's threads spin while they wait for each other. On busy cores, that takes five times the CPU time.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


@pytest.fixture
async def virtual_time() -> AsyncIterator[None]:
    """Make the test's event loop jump to its next timer instead of sleeping. The test must not wait for threads."""
    loop: Any = asyncio.get_running_loop()
    now_s, select = 1_000.0, loop._selector.select

    def skip(timeout_s: float | None) -> Any:
        nonlocal now_s
        now_s += timeout_s or 0
        return select(timeout_s and 0)

    with patch.object(loop, "time", lambda: now_s), patch.object(loop._selector, "select", skip):
        yield
