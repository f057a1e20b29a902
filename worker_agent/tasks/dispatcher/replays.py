"""Replay dead letters and expired tasks. A run of a schedule is first claimed there, so that it overlaps no other."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.features.schedules.status import REPLAY_WITHIN_MS
from coordinator.features.tasks.model import REPLAYABLE_STATES
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.records import PAGE_ROWS
from worker_agent.tasks.timers.scheduler import Queues, claim_replay


async def replay(dispatcher: Dispatcher, queues: Queues, task_ids: Sequence[str]) -> int:
    """Replay the tasks and return how many. Raises Refused, after the others, if one's schedule has an open run."""
    count, runs = 0, dict[str, Task]()
    for start in range(0, len(task_ids), PAGE_ROWS):
        page = task_ids[start : start + PAGE_ROWS]
        found = await dispatcher.read(dispatcher.records.find(page))
        dead = [found[each] for each in page if each in found and found[each].state in REPLAYABLE_STATES]
        runs |= {task.id: task for task in dead if task.schedule}
        count += await dispatcher.resolve_dead([task.id for task in dead if not task.schedule], drop=False)
    busy, refused = set[tuple[str, str]](), list[Task]()
    for task in runs.values():
        until_ms = dispatcher.clock.wall_ms() + REPLAY_WITHIN_MS
        if (task.user, task.schedule) not in busy and await claim_replay(dispatcher.journals, queues, task):
            count += await dispatcher.replay_claimed(task.id, until_ms)
        else:
            refused.append(task)
        busy.add((task.user, task.schedule))
    if refused:
        first, others = refused[0], f" and {len(refused) - 1} more" if len(refused) > 1 else ""
        raise Refused(
            RefusalReason.PRECONDITION,
            f"did not replay task {first.id}{others}, because schedule {first.schedule!r} of user {first.user!r} has "
            "an unfinished run; any other tasks were replayed. Try again when that run has ended, or drop the task",
        )
    return count
