"""These tests start no process and no server."""

import os
import sys
from collections.abc import AsyncIterator

import pytest

from tests.support.isolation import no_processes_or_servers  # noqa: F401
from tests.support.virtual_time import skipping_waits

# NumPy's threads spin while they wait for each other. On busy cores, that takes five times the CPU time.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


@pytest.fixture
async def virtual_time() -> AsyncIterator[None]:
    """Make the test's event loop jump to its next timer instead of sleeping. The test must not wait for threads."""
    with skipping_waits():
        yield


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make standard output count as a terminal, for which tables wrap."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
