"""Replay dead letters and expired tasks. A run of a schedule is first claimed there, so that it overlaps no other."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import RefusalReason, Refused, UserErased
from coordinator.features.schedules.status import REPLAY_WITHIN_MS
from coordinator.features.tasks.model import REPLAYABLE_STATES
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.records import PAGE_ROWS
from worker_agent.tasks.timers.scheduler import Queues, claim_replay

CLAIMS_MAX = 100
"""Concurrent claims. An outage of a provider leaves a dead run in every user's heartbeat."""


async def replay(dispatcher: Dispatcher, queues: Queues, task_ids: Sequence[str]) -> int:
    """Replay the tasks and return how many. Raises Refused, after the others, if one's schedule has an open run."""
    count, runs = 0, dict[str, Task]()
    for start in range(0, len(task_ids), PAGE_ROWS):
        page = task_ids[start : start + PAGE_ROWS]
        found = await dispatcher.read(dispatcher.records.find(page))
        dead = [found[each] for each in page if each in found and found[each].state in REPLAYABLE_STATES]
        runs |= {task.id: task for task in dead if task.schedule}
        count += await dispatcher.resolve_dead([task.id for task in dead if not task.schedule], drop=False)
    # Only the first run of each schedule can get its claim.
    firsts = list({(task.user, task.schedule): task for task in reversed(runs.values())}.values())

    async def replay_run(task: Task) -> int:
        until_ms = dispatcher.clock.wall_ms() + REPLAY_WITHIN_MS
        try:
            if not await claim_replay(dispatcher.journals, queues, task):
                return 0
        except UserErased:  # The erasure has not deleted its record yet.
            del runs[task.id]
            return 0
        del runs[task.id]
        return await dispatcher.replay_claimed(task.id, until_ms)

    for start in range(0, len(firsts), CLAIMS_MAX):
        count += sum(await asyncio.gather(*map(replay_run, firsts[start : start + CLAIMS_MAX])))
    if refused := list(runs.values()):
        first, others = refused[0], f" and {len(refused) - 1} more" if len(refused) > 1 else ""
        raise Refused(
            RefusalReason.PRECONDITION,
            f"did not replay task {first.id}{others}, because schedule {first.schedule!r} of user {first.user!r} has "
            "an unfinished run; any other tasks were replayed. Try again when that run has ended, or drop the task",
        )
    return count
