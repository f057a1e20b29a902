"""Kill or freeze a worker, and time the tasks that were running."""

from __future__ import annotations

import asyncio
import signal
import time
from typing import Any

import psutil

from coordinator.api.v1 import task_pb2
from tools.benchmarks.resume.fleet import POLL_S, Fleet

TIMEOUT_S = 120.0
BATCH_TASKS = 15
FOREVER_S = 3_600.0
LEAD_S = 4.0
"""Time for tasks to start before their owner freezes."""


async def fail_holder(fleet: Fleet, worker_id: str, fault: signal.Signals) -> tuple[float, list[task_pb2.TaskInfo]]:
    """Signal a worker. Return the seconds until a client has the results of all its tasks, and their records."""
    async with asyncio.timeout(TIMEOUT_S):
        held: list[str] = []
        while not held:
            holders = await _start_tasks(fleet, worker_id, time.time() + FOREVER_S)
            held = [task_id for task_id, holder in holders.items() if holder == worker_id]
            await asyncio.gather(*map(fleet.client.task_router.cancel, holders.keys() - held))
        return await _time_results(fleet, held, worker_id, fault, time.time() + 2 * POLL_S)


async def freeze_owner(fleet: Fleet) -> tuple[float, list[task_pb2.TaskInfo]]:
    """Freeze a worker just before its users' tasks end on all the others. Return like `fail_holder`."""
    async with asyncio.timeout(TIMEOUT_S):
        worker_id, until_s = await fleet.find("owner"), time.time() + LEAD_S
        holders = await _start_tasks(fleet, worker_id, until_s)
        others = [task_id for task_id, holder in holders.items() if holder != worker_id]
        return await _time_results(fleet, others, worker_id, signal.SIGSTOP, until_s - 0.05)


async def _start_tasks(fleet: Fleet, worker_id: str, until_unix_s: float) -> dict[str, str]:
    """Start a turn for each of some new users of a worker, and return the holders by task id."""

    async def start(user: str) -> tuple[str, str]:
        arguments: dict[str, Any] = {"until_unix_s": until_unix_s}
        handle = await fleet.client.tasks.submit("turn", arguments, user=user, priority="P3")
        while not (task := await fleet.client.task_router.get(handle.id)).started_unix_ms:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return task.id, task.attempts[-1].instance_id

    return dict(await asyncio.gather(*map(start, await fleet.new_users(BATCH_TASKS, worker_id))))


async def _time_results(
    fleet: Fleet, task_ids: list[str], worker_id: str, fault: signal.Signals, at_unix_s: float
) -> tuple[float, list[task_pb2.TaskInfo]]:
    results = asyncio.gather(*map(fleet.client.task_router.wait, task_ids))
    await asyncio.sleep(at_unix_s - time.time())
    psutil.Process(fleet.cluster.process(worker_id).process_id).send_signal(fault)
    begun_s = time.monotonic()
    try:
        tasks = await results
        elapsed_s = time.monotonic() - begun_s
    finally:
        await asyncio.to_thread(fleet.cluster.kill, worker_id)
    if wrong := [task for task in tasks if task.result != "1"]:
        raise AssertionError(f"a turn did not commit exactly once: {wrong[0]}")
    return elapsed_s, tasks
