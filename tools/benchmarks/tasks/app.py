"""The apps that our workers run in `tools/bench tasks`."""

import asyncio
import os
import time

import psutil

from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS
from tools.benchmarks.tasks.sink import SLOTS_VARIABLE, record, record_async
from worker_agent import App

SLOTS = int(os.environ.get(SLOTS_VARIABLE, 1))
ANCESTOR_PIDS = {each.pid for each in psutil.Process().parents()}
SLOWDOWN = 4

app = App()
app.pool("default", slots=SLOTS)
app.task(name="record")(record_async)


@app.task(priority="P6")
async def background() -> None:
    """Hold a slot briefly."""
    await asyncio.sleep(0.1)


@app.task()
async def nap(duration_s: float) -> None:
    """Wait as for a model call."""
    await asyncio.sleep(duration_s)


async def serve(number: int, service_s: float, slow_worker_pid: int) -> int:
    """Wait as for a model call, and longer on the slow instance."""
    start_s = time.monotonic()
    await asyncio.sleep(service_s * (SLOWDOWN if slow_worker_pid in ANCESTOR_PIDS else 1))
    return record(number, start_s)


trace_app = App()
for balancer in ALGORITHMS:
    trace_app.pool(balancer, slots=SLOTS)
    trace_app.task(name=balancer, pool=balancer)(serve)
