"""Fixtures for the tests of the launcher."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.worker_agent.cluster.cron.test_launcher import Desk


@pytest.fixture
async def desk(tmp_path: Path) -> AsyncIterator[Desk]:
    """A launcher that runs, and is stopped at the end."""
    desk = Desk(tmp_path)
    await desk.launcher.start()
    yield desk
    await desk.launcher.stop(0.1)
