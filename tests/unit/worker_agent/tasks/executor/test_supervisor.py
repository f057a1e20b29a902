"""The replacement of handler processes."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.common.model.errors import ConfigError
from worker_agent.tasks.executor.processes import supervisor
from worker_agent.tasks.executor.processes.process import ProcessLimits


def make_supervisor() -> supervisor.Supervisor:
    return supervisor.Supervisor(settings=Mock(), recorded=Mock(), on_change=Mock(), confinement=Mock(), isolated_max=4)


async def test_replacement_continues_after_any_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is reported as the pool's problem, and the failed process is retired."""
    process = Mock(load=AsyncMock(side_effect=KeyError("odd")), attempts={})
    monkeypatch.setattr(supervisor, "HandlerProcess", Mock(return_value=process))
    owner = make_supervisor()
    owner._environment = Mock()
    owner.start({"default": 0})
    await owner._changed.wait()
    with pytest.raises(ConfigError, match="KeyError: 'odd'"):
        await owner.pick("default")
    (keeper,) = owner._keepers
    assert process.retire.called
    assert keeper.cancel(), "it has ended"


@pytest.mark.usefixtures("virtual_time")
async def test_a_replacement_already_has_the_limits_of_the_instance(monkeypatch: pytest.MonkeyPatch) -> None:

    def spawn(**_: object) -> AsyncMock:
        retired = asyncio.Event()
        ended = asyncio.create_task(retired.wait())
        return AsyncMock(
            attempts={},
            retired=retired,
            ended=ended,
            confine=Mock(),
            lower_priority=Mock(),
            retire=lambda *_: retired.set(),
        )

    monkeypatch.setattr(supervisor, "HandlerProcess", spawn)
    monkeypatch.setattr(supervisor, "Watchdog", lambda **_: Mock(stop=AsyncMock()))
    owner = make_supervisor()
    await owner.load(Mock())
    owner.start({"default": 0})
    owner.confine(ProcessLimits(1, 2))
    await asyncio.sleep(1)
    (old,) = await owner.serving()
    old.retire()
    new: Any = await owner.pick("default")
    assert new is not old
    new.confine.assert_called_with(ProcessLimits(1, 2))
    await owner.close()


@pytest.mark.usefixtures("virtual_time")
async def test_shared_processes_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    """An added one is replaced like any other, a dismissed one is not, and a failure to add one harms nothing."""
    start = AsyncMock()

    def spawn(**_: object) -> AsyncMock:
        retired = asyncio.Event()
        ended = asyncio.create_task(retired.wait())
        return AsyncMock(
            attempts={},
            retired=retired,
            ended=ended,
            confine=Mock(),
            lower_priority=Mock(),
            retire=retired.set,
            start=start,
        )

    async def count_settled() -> int:
        await asyncio.sleep(60)
        return len(owner.shared)

    monkeypatch.setattr(supervisor, "HandlerProcess", spawn)
    monkeypatch.setattr(supervisor, "Watchdog", lambda **_: Mock(stop=AsyncMock()))
    owner = make_supervisor()
    await owner.load(Mock())
    owner.start({"default": 0})
    owner.add_shared()
    assert await count_settled() == 2
    owner.shared[1].retire()
    assert await count_settled() == 2
    owner.dismiss(owner.shared[0])
    assert await count_settled() == 1

    start.side_effect = ConfigError(["a startup hook failed: OSError"])
    owner.add_shared()
    assert await count_settled() == 1
    assert not owner.can_grow
    assert not owner.problem
    await owner.close()
