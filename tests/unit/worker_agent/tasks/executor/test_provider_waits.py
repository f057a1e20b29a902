"""How many attempts of an elastic pool may wait in place for a model provider."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, patch

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.clock import ManualClock
from coordinator.fleet.tasks.model import DEFAULT_PRIORITY
from worker_agent.common.protocol.commands import PoolNeeds
from worker_agent.common.protocol.requests import AwaitProvider, EndProviderWait
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.owners.holder import Held
from worker_agent.tasks.executor.permits import Permits
from worker_agent.tasks.quotas.attempt import AttemptQuotas

WAIT = AwaitProvider(call=1, fault="503", delay_s=0, failed_s=0)


async def start_attempt(capacity: Capacity) -> ExecutorAttempt:
    """Return an attempt whose handler has started, and never returns."""
    started = asyncio.Event()

    async def run(*_: object) -> None:
        started.set()
        await asyncio.Event().wait()

    services = MagicMock(settings=TaskSettings(), clock=ManualClock(), capacity=capacity)
    services.residents.reservations = {}
    services.supervisor.pick = AsyncMock(return_value=MagicMock(run=run, app_version="1"))
    assignment = TaskAssignment(name="work", pool="default", attempt=1, priority=DEFAULT_PRIORITY, timeout_s=3_600)
    with patch.object(AttemptQuotas, "allocate"):
        attempt = ExecutorAttempt(Held(1, assignment, 0, 0), services)
        attempt.start()
        await started.wait()
    return attempt


async def test_an_outage_leaves_half_of_the_sandboxes_to_other_tasks() -> None:
    """An attempt without a sandbox may still wait."""
    capacity = Capacity(WorkerSettings(), 8 << 30)
    capacity.adopt({"default": PoolNeeds(slots=10, processes=0, is_sized=False, batch_slots=0)})
    capacity.sandboxes = Permits(2)
    first = await start_attempt(capacity)
    second = await start_attempt(capacity)
    without_sandbox = await start_attempt(capacity)
    for attempt in (first, second):
        assert attempt._permits
        await attempt._permits.take_sandbox()

    assert await first.serve(WAIT) == WAIT.respond(True)
    assert await second.serve(WAIT) == WAIT.respond(False)
    assert await without_sandbox.serve(WAIT) == WAIT.respond(True)
    await first.serve(EndProviderWait(WAIT.call))
    assert await second.serve(WAIT) == WAIT.respond(True)

    for attempt in (first, second, without_sandbox):
        attempt.task.cancel()
        await asyncio.wait([attempt.task])
