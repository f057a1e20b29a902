"""An application with one pool per balancer. A file named FAULT.WORKER_PID injects a fault into one instance."""

import asyncio
import os
import time
from pathlib import Path

from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS
from tests.support.handlers import own_worker
from worker_agent import App

FAULTS_VARIABLE = "ROUTING_APP_FAULTS"
SECRET = "hunter2"

app = App()
_background: list[asyncio.Task[None]] = []


def _has(fault: str) -> bool:
    return Path(os.environ[FAULTS_VARIABLE], f"{fault}.{own_worker().pid}").exists()


def _block_while(fault: str) -> None:
    while _has(fault):
        time.sleep(0.02)


async def _hang_on_request() -> None:
    while True:
        _block_while("hang")
        await asyncio.sleep(0.05)


@app.on_startup
async def load_model() -> None:
    _block_while("loading")
    _background.append(asyncio.create_task(_hang_on_request()))


@app.health_check
def gmail_api() -> None:
    if _has("outage"):
        raise ConnectionError(f"cannot reach https://mail.example/?key={SECRET}")


def work(sleep_s: float = 0, hold: bool = False) -> int:
    if _has("errors"):
        raise RuntimeError("injected failure")
    if hold:
        _block_while("hold")
    time.sleep(sleep_s)
    return own_worker().pid


for name in (*ALGORITHMS, "ejection"):
    app.task(work, name=name, pool=name)
