"""Which handler process gets an attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.common.model.errors import ConfigError
from worker_agent.tasks.executor.processes.candidate import URGENT
from worker_agent.tasks.executor.processes.supervisor import Supervisor

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def hooks() -> AsyncMock:
    return AsyncMock()


@pytest.fixture
async def supervisor(monkeypatch: pytest.MonkeyPatch, hooks: AsyncMock) -> AsyncIterator[Supervisor]:
    def spawn(*_: object, **__: object) -> AsyncMock:
        retired = asyncio.Event()
        usage = Mock(busy_share=0)
        return AsyncMock(
            attempts={},
            retired=retired,
            retire=retired.set,
            confine=Mock(),
            lower_priority=Mock(),
            restore_priority=Mock(),
            stop_batching=Mock(),
            start=hooks,
            usage=usage,
        )

    monkeypatch.setattr(Supervisor, "_spawn", spawn)
    monkeypatch.setattr(f"{Supervisor.__module__}.Watchdog", lambda **_: Mock(stop=AsyncMock()))
    created = Supervisor(settings=Mock(), recorded=Mock(), on_change=Mock(), confinement=Mock(), isolated_max=4)
    await created.load(Mock())
    yield created
    await created.close()


async def start(supervisor: Supervisor) -> tuple[Any, Any]:
    """Return the processes that an ordinary and an urgent attempt get."""
    supervisor.start({"default": 0, "gpu": 1, URGENT: 1})
    await asyncio.sleep(1)
    return await supervisor.pick("default"), await supervisor.pick("default", is_urgent=True)


async def test_p0_has_its_own_process(supervisor: Supervisor) -> None:
    """Other classes never get it, and a pool's own processes run all classes."""
    shared, urgent = await start(supervisor)
    shared.attempts = {1: Mock()}
    assert await supervisor.pick("default") is not urgent
    assert await supervisor.pick("gpu", is_urgent=True) is await supervisor.pick("gpu")


async def test_p0_can_use_more_than_one_core(supervisor: Supervisor) -> None:
    """It overflows into a shared process only once its own is busy."""
    shared, urgent = await start(supervisor)
    urgent.attempts = {1: Mock()}
    assert await supervisor.pick("default", is_urgent=True) is urgent
    urgent.usage = Mock(busy_share=1)
    assert await supervisor.pick("default", is_urgent=True) is shared


async def test_p0_does_not_wait_for_a_replacement(supervisor: Supervisor) -> None:
    """It uses a shared process meanwhile."""
    shared, urgent = await start(supervisor)
    urgent.retire()
    assert await supervisor.pick("default", is_urgent=True) is shared
    await asyncio.sleep(1)
    assert await supervisor.pick("default", is_urgent=True) not in (shared, urgent)


async def test_an_app_that_cannot_start_again_still_serves_p0(supervisor: Supervisor, hooks: AsyncMock) -> None:
    """A startup hook that fails only in the process for P0 leaves the instance healthy, and is tried again."""
    hooks.side_effect = [None, None, ConfigError(["a startup hook failed: OSError"]), None]
    shared, urgent = await start(supervisor)
    assert urgent is shared
    assert not supervisor.problem
    assert shared in await supervisor.serving()
    await asyncio.sleep(10)
    assert await supervisor.pick("default", is_urgent=True) is not shared


async def test_a_blocked_process_gets_no_attempt(supervisor: Supervisor) -> None:
    """The attempt goes to another process, or waits for the replacement."""
    shared, urgent = await start(supervisor)
    urgent.is_responsive = False
    assert await supervisor.pick("default", is_urgent=True) is shared
    cast(Any, shared).is_responsive = False
    picking = asyncio.create_task(supervisor.pick("default"))
    await asyncio.sleep(5)
    shared.retire()
    assert await picking not in (shared, urgent)
