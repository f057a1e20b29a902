"""An attempt is not blamed for a step of the cluster's time."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import GrantExpired, TaskCancelled
from coordinator.fleet.tasks.model import DEFAULT_PRIORITY
from worker_agent.common.protocol.requests import CacheInvalidate, Now
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.owners.holder import Held
from worker_agent.tasks.executor.waiting import Deadline


async def test_an_expired_grant_stops_the_attempt() -> None:
    """The handler gets no error that it could record as a step's failure, and can cause nothing more."""
    services = MagicMock(settings=TaskSettings(), clock=ManualClock())
    services.cache.invalidate = AsyncMock(side_effect=GrantExpired("the grant has expired"))
    assignment = TaskAssignment(task_id="a", attempt=1, priority=DEFAULT_PRIORITY)
    attempt = ExecutorAttempt(Held(1, assignment, 0, 0), services)
    with pytest.raises((TaskCancelled, asyncio.CancelledError)):
        await asyncio.create_task(attempt.serve(CacheInvalidate("key")))
    with pytest.raises(TaskCancelled, match="the grant has expired"):
        await attempt.serve(Now())


def test_a_deadline_ignores_steps() -> None:
    """Only real time counts."""
    clock = ManualClock()
    deadline = Deadline(TaskAssignment(deadline_unix_ms=clock.wall_ms() + 60_000), clock)
    clock.step_wall(600)
    clock.advance(10)
    assert deadline.left_s() == 50
