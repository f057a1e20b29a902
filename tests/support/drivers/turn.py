"""Run one handler as the task "turn" in AppTester."""

from collections.abc import Callable
from typing import Any

from coordinator.api.v1.task_pb2 import JournalEntry
from worker_agent import App, Context
from worker_agent.testing import AppTester


async def approve_later(ctx: Context, _request: object) -> bool:
    await ctx.sleep(3600)
    return True


def make_tester(handler: Callable[..., Any]) -> AppTester:
    app = App()
    app.task(name="turn")(handler)
    return AppTester(app)


async def run_turn(handler: Callable[..., Any]) -> Any:
    async with make_tester(handler) as tester:
        return await tester.run("turn", user="ann")


def journal(tester: AppTester, task_id: str, log: str = "steps") -> list[JournalEntry]:
    """Return one of a task's logs, without the records of model calls, which only people read."""
    entries: list[JournalEntry] = []
    queries = tester._cluster.owner.queries
    while page := queries.read_journal(*tester._find(task_id), log=log, after=len(entries)).entries:
        entries += page
    return [entry for entry in entries if entry.kind != "call"]


def attempts(tester: AppTester, task_id: str) -> int:
    """Return how often a task has been started."""
    return tester._find(task_id)[1].task.attempts[-1].number
