"""These tests start no process and no server."""

from collections.abc import Iterator

import pytest

from tests.support.isolation import no_processes_or_servers  # noqa: F401


@pytest.fixture(autouse=True, scope="module")
def fake_workers_are_no_app() -> Iterator[None]:
    """A fake worker's request that is still in flight would count as an asyncio task that the handler has left."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("worker_agent.handler.runner.describe_leftovers", lambda tasks: [])
        yield
