"""The turn as an update of a Temporal workflow per user, served at `POST /USER`. It runs in its own environment.

The workflow holds the user's state and runs one turn at a time. Steps are activities, because a local activity's result
is not durable before the next one starts. The workflow sandbox is off, which saves Temporal time.
"""

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import cache
from typing import Any

from temporalio import activity, workflow
from temporalio.client import Client, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from tools.benchmarks.turn.work import call_tool

QUEUE = "bench"

tool = activity.defn(call_tool)
workers: list[asyncio.Task[None]] = []


@workflow.defn
class Agent:
    """One user."""

    @workflow.init
    def __init__(self, turns: int) -> None:
        self.turns = turns
        self.lock = asyncio.Lock()

    @workflow.run
    async def run(self, turns: int) -> None:
        """Live for ever, with a history of limited length."""
        await workflow.wait_condition(
            lambda: workflow.info().is_continue_as_new_suggested() and workflow.all_handlers_finished()
        )
        workflow.continue_as_new(self.turns)

    @workflow.update
    async def turn(self, steps: int) -> int:
        """Run the steps, and count the user's turns."""
        async with self.lock:
            for index in range(steps):
                await workflow.execute_activity(tool, index, start_to_close_timeout=timedelta(minutes=1))
            self.turns += 1
            return self.turns


async def start_worker() -> Client:
    """Connect, and run a worker in this process."""
    client = await Client.connect(os.environ["TURN_BENCH_TEMPORAL"])
    runner = UnsandboxedWorkflowRunner()
    worker = Worker(client, task_queue=QUEUE, workflows=[Agent], activities=[tool], workflow_runner=runner)
    workers.append(asyncio.create_task(worker.run()))
    return client


@cache
def connected() -> asyncio.Task[Client]:
    """Start the worker on first use."""
    return asyncio.create_task(start_worker())


async def app(scope: Any, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]) -> None:
    """Answer one ASGI request."""
    user, steps = scope["path"][1:], json.loads((await receive())["body"])["steps"]
    start = WithStartWorkflowOperation(
        Agent.run, 0, id=user, task_queue=QUEUE, id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING
    )
    client = await connected()
    turns = await client.execute_update_with_start_workflow(Agent.turn, steps, start_workflow_operation=start)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": str(turns).encode()})
