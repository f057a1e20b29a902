"""The same work as a command, a Python function and a task, for tests of cron jobs.

A run appends `begin` to a file that is named after its job, waits until the file `open` exists beside it, and then
appends `end`.
"""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any

from coordinator.api import records
from worker_agent import App, Context

KINDS = ("command", "python", "task")
SCRIPT = 'echo begin >> "$TRACE"; until [ -e "$(dirname "$TRACE")/open" ]; do sleep 0.05; done; echo end >> "$TRACE"'

app = App()


def gated_job(kind: str, trace: Path, **fields: Any) -> records.CronJobSpec:
    """Return a job of one of the KINDS that is named after `trace`. It is due only on 29 February."""
    if kind == "command":
        fields |= {"command": ["/bin/sh", "-c", SCRIPT], "environment": {"TRACE": str(trace)}}
    elif kind == "python":
        fields |= {"python": f"{__name__}:as_function", "environment": {"TRACE": str(trace)}}
    else:
        fields |= {"task": "as_task", "task_arguments": json.dumps({"trace": str(trace)})}
    return records.CronJobSpec(id=trace.name, schedule="0 0 29 2 *", **fields)


async def as_function() -> None:
    """Do the work as a Python job."""
    await _work(Path(os.environ["TRACE"]))


@app.task
async def as_task(ctx: Context, trace: str) -> None:
    """Do the work as a task."""
    await _work(Path(trace))


@app.task(attempts_max=1)
async def broken(ctx: Context) -> None:
    """Fail."""
    raise RuntimeError("broken on purpose")


async def _work(trace: Path) -> None:
    _append(trace, "begin")
    while not await asyncio.to_thread(trace.with_name("open").exists):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    _append(trace, "end")


def _append(trace: Path, word: str) -> None:
    with trace.open("a") as file:
        file.write(f"{word}\n")
