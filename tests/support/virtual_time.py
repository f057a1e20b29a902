"""An event loop that never sleeps."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


@contextmanager
def skipping_waits() -> Iterator[None]:
    """Make the running event loop jump to its next timer instead of sleeping. Nothing may wait for a thread."""
    loop: Any = asyncio.get_running_loop()
    now_s = 1_000.0
    select = loop._selector.select

    def skip(timeout_s: float | None) -> Any:
        nonlocal now_s
        now_s += timeout_s or 0
        return select(timeout_s and 0)

    with patch.object(loop, "time", lambda: now_s), patch.object(loop._selector, "select", skip):
        yield
