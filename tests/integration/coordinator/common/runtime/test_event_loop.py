"""Bulk work yields the event loop, and stalls are logged with their cause."""

import asyncio
import socket
import time
from contextlib import ExitStack

import pytest

from coordinator.common.runtime.loop_budget import BUDGET_S, LoopBudget
from coordinator.common.runtime.sockets import LATE_S, accept_forever
from coordinator.common.runtime.stalls import StallMonitor


def block(seconds: float) -> None:
    time.sleep(seconds)


async def test_a_stall_names_the_blocking_code(caplog: pytest.LogCaptureFixture) -> None:
    """The warning separates fsync from other waiting and shows the stack."""
    sync_s = 0.0
    with StallMonitor(0.02, lambda: sync_s):
        block(0.3)
        sync_s = 0.1
        await asyncio.sleep(0.001)
    message = caplog.messages[0]
    assert "0.10 s in fsync" in message
    assert "waiting for a CPU or a blocking call" in message
    assert f"it was in {__name__}.block:" in message


async def test_timers_run_between_tasks_that_became_ready_together() -> None:
    """A due timer does not wait for the whole burst, and cancelled waiters block nobody."""
    budget, order = LoopBudget(), list[str]()

    async def work() -> None:
        await budget.wait()
        block(BUDGET_S)
        order.append("work")

    tasks = [asyncio.create_task(work()) for _ in range(200)]
    asyncio.get_running_loop().call_later(BUDGET_S / 2, order.append, "timer")
    await asyncio.sleep(0)
    for task in tasks[3:-1]:
        task.cancel()
    await asyncio.wait(tasks)
    assert order == ["work", "timer", "work", "work", "work"]


async def test_a_newcomer_does_not_overtake_tasks_that_wait_for_the_budget() -> None:
    """More of them wait than one iteration resumes, so it has time left when the newcomer arrives."""
    budget, order = LoopBudget(), list[int]()

    async def work(number: int) -> None:
        await budget.wait()
        order.append(number)
        if number == 0:
            block(BUDGET_S)
        if number == 1:
            tasks.append(asyncio.Task(work(len(tasks)), loop=asyncio.get_running_loop(), eager_start=True))

    tasks = [asyncio.create_task(work(number)) for number in range(200)]
    await asyncio.wait(tasks)
    await tasks[-1]
    assert order == list(range(201))


@pytest.mark.parametrize(("has_exemptions", "expected"), [(False, range(17, 32)), (True, range(64, 100))])
async def test_a_late_loop_accepts_few_connections_unless_exempt(has_exemptions: bool, expected: range) -> None:
    """A flood stays in the kernel's backlog while the process is short of CPU time. Known callers get whole batches."""
    accepted = list[socket.socket]()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=128))
        listener.setblocking(False)
        for _ in range(100):
            stack.enter_context(socket.create_connection(listener.getsockname()))
        accepting = accept_forever(
            listener,
            lambda each, _: accepted.append(stack.enter_context(each)),
            1_600,
            has_exemptions=lambda: has_exemptions,
        )
        task = asyncio.create_task(accepting)
        for _ in range(12):
            block(1.5 * LATE_S)
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    assert len(accepted) in expected
