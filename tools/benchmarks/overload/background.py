"""Offer chat that a server could easily serve, beside other tasks that get in its way."""

from __future__ import annotations

import asyncio
import math
import time

from coordinator.api.records import TaskInfo
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.tasks.client import AsyncTaskHandle, TaskRequest
from tools.benchmarks.overload.load import DRAIN_S, Load, Trial, offer, sleep_until
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.servers import Server

CHAT = Load(0.5)
BATCH_TASKS = 250
SUBMISSIONS_PER_S = 600
"""A low estimate. On a slower server, the first tasks start before the last are stored."""
STALL_INTERVAL_S_MAX = 34.0
"""So a longer scenario has more stalls, and does not hide one among more turns."""


async def backlog(trial: Trial, *, task: str, count: int) -> Report:
    """Make many tasks due as the chat begins. Cancel those that are left after it."""
    handles = await _make_due_together(trial.server, task, count)
    report = await offer(CHAT, trial)

    records: list[TaskInfo] = []
    handles.reverse()  # Cancelling the running tasks first would only start the next ones.
    for start in range(0, count, BATCH_TASKS):
        records += await asyncio.gather(*(each.cancel() for each in handles[start : start + BATCH_TASKS]))

    begun_unix_s = time.time() - (time.monotonic() - report.begun_s)
    finished_s = [(each.finished_unix_ms or 0) / 1_000 - begun_unix_s for each in records if each.state == "succeeded"]
    finished = sum(0 <= each < trial.duration_s for each in finished_s)
    report.own_values["background_per_s"] = Quantity(finished / trial.duration_s, "1/s")
    report.own_failures += [
        f"{task} {each.state}: {each.error}" for each in records if each.state in ("failed", "expired")
    ]
    return report


async def stall(trial: Trial) -> Report:
    """Have a task block its loop at regular intervals."""
    count = math.ceil(trial.duration_s / STALL_INTERVAL_S_MAX)
    interval_s = trial.duration_s / count

    async def block(report: Report) -> None:
        for number in range(count):
            await sleep_until(report.begun_s + (number + 0.25) * interval_s)
            handle: AsyncTaskHandle[object] = await trial.server.cluster.tasks.submit("stall", user="staller")
            await handle.result(DRAIN_S)

    return await offer(CHAT, trial, beside=block)


async def _make_due_together(server: Server, task: str, count: int) -> list[AsyncTaskHandle[object]]:
    """Submit a task for each of many users, and return when they are due. Raises CoordinatorError."""
    due_s = time.monotonic() + count / SUBMISSIONS_PER_S
    users = [f"absent{number}" for number in range(count)]
    handles = []
    for start in range(0, count, BATCH_TASKS):
        delay_s = max(0, due_s - time.monotonic())
        requests: list[TaskRequest[object]] = [
            TaskRequest(name=task, user=user, delay_s=delay_s) for user in users[start : start + BATCH_TASKS]
        ]
        for outcome in await server.cluster.tasks.submit_many(requests):
            if isinstance(outcome, CoordinatorError):
                raise outcome
            handles.append(outcome)
    await sleep_until(due_s)
    return handles
