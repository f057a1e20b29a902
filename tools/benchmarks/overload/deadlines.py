"""Offer submitted tasks with a deadline, which mostly compute, beside the P0 turns."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

from coordinator.common.model.errors import CoordinatorError, TaskExpired, WouldMissDeadline
from coordinator.fleet.tasks.client import AsyncTaskHandle
from tools.benchmarks.overload.load import Load, Trial, offer, sleep_until
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.servers import Server
from tools.benchmarks.overload.turn import arrival_times

DEADLINE_S = 5.0
ONLY_P0 = Load(0)
CALLERS = 24
CAPACITY_TRIAL_S = 10.0


class _Tasks:
    """Submits tasks, and counts what becomes of them."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.timely_s: list[float] = []
        """When each result arrived that came before its deadline."""
        self.others = Counter[str]()

    async def run_one(self, report: Report) -> None:
        user = next(self._server.users).name
        try:
            async with asyncio.timeout(DEADLINE_S):
                handle: AsyncTaskHandle[object]
                handle = await self._server.cluster.tasks.submit("compute", user=user, deadline_s=DEADLINE_S)
                await handle.result()
        except WouldMissDeadline:
            self.others["refused"] += 1
        except TimeoutError, TaskExpired:
            self.others["late"] += 1
        except CoordinatorError as error:
            report.own_failures.append(repr(error))
        else:
            self.timely_s.append(time.monotonic())

    def goodput_per_s(self, report: Report) -> float:
        """Leave out what the queue held at the end, which was served without competition."""
        end_s = report.begun_s + report.duration_s
        return sum(each < end_s for each in self.timely_s) / report.duration_s


async def measure_capacity(server: Server, *, p0_per_s: float) -> float:
    """Return the goodput per second of callers who each wait for their result."""
    tasks = _Tasks(server)

    async def repeat(report: Report) -> None:
        while time.monotonic() < report.begun_s + report.duration_s:
            await tasks.run_one(report)

    async def call(report: Report) -> None:
        await asyncio.gather(*(repeat(report) for _ in range(CALLERS)))

    trial = Trial(server, capacity_per_s=1, duration_s=CAPACITY_TRIAL_S, p0_per_s=p0_per_s)
    report = await offer(ONLY_P0, trial, beside=call)
    return tasks.goodput_per_s(report)


async def overload(multiple: float, trial: Trial) -> Report:
    """Submit tasks when they are due, at a multiple of their capacity."""
    tasks = _Tasks(trial.server)

    async def submit(report: Report) -> None:
        rate_per_s = trial.rate_per_s(multiple, report)
        async with asyncio.TaskGroup() as group:
            for due_s in arrival_times(rate_per_s, begun_s=report.begun_s, duration_s=report.duration_s):
                await sleep_until(due_s)
                group.create_task(tasks.run_one(report))

    report = await offer(ONLY_P0, trial, beside=submit)
    report.own_values["goodput"] = Quantity(tasks.goodput_per_s(report) / trial.capacity_per_s, "C")
    report.own_values["timely_tasks"] = Quantity(len(tasks.timely_s), "tasks")
    report.own_values["refused_tasks"] = Quantity(tasks.others["refused"], "tasks")
    report.own_values["late_tasks"] = Quantity(tasks.others["late"], "tasks")
    return report
