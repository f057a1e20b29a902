"""Delete finished tasks: after their time to live, or earlier while their shard is over its budget. Pure.

A task that is due for deletion is kept longer if it is still needed: its caller can run again, a child has not ended,
or a message that it has taken still shows its result. Some of those have other owners, so `Jobs.sweep` fetches their
statuses between `select` and `delete_unneeded`. The stages of a pipeline item are deleted together with the last one.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.dispatch_pb2 import TaskStatus
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.model.keys import JOURNAL_PREFIX, TIMER_PREFIX
from coordinator.features.tasks.model import FINAL_STATES, NEVER_MS, REDRIVABLE_STATES
from worker_agent.data.state.limits import journal_bytes
from worker_agent.tasks.owner.rows import INDEX, LOG, PAGE_ROWS, RELATIVES, TASK, Home, index_key, log_prefix, token_of

if TYPE_CHECKING:
    from worker_agent.tasks.owner.machine import Owner

KINDS = ("done", "expired", "failed")
"""The indexes of finished tasks. Dead letters ("failed") are never deleted early to meet the budget."""
TRIMMED_SHARE = 0.9
"""A shard that is over its budget shrinks to this share of it."""
YOUNG_LEASES = 3
"""No task is deleted early within this many leases of its end, so that its caller can fetch the result."""
SETTLED_STATES = {0} | (FINAL_STATES - REDRIVABLE_STATES)
"""A task in one of these states does not run again. 0 stands for one that does not exist."""


class ExpiredTasks(NamedTuple):
    """Tasks of one home that are due for deletion."""

    task_ids: list[str]
    relatives: set[str]
    """The tasks whose states decide whether they are needed."""
    size_bytes: int
    after: str
    """Where the next page starts; empty at the end."""


def ttl_ms(home: Home, kind: str) -> int:
    """Return how long the tasks in an index are kept."""
    settings = home.owner.settings
    return round(1000 * (settings.dead_letter_ttl_s if kind == "failed" else settings.result_ttl_s))


def add_to_index(home: Home, row: TaskRow, size_bytes: int) -> None:
    """Add a task that has left memory to its index. A finished task's entry has its retention start and its size."""
    is_finished = row.task.state in FINAL_STATES
    since_ms = NEVER_MS if row.task.next_task_id else row.task.finished_unix_ms
    home.put(index_key(row), b"%d %d" % (since_ms, size_bytes) if is_finished else b"")
    if home.newest_sequence is not None:
        home.newest_sequence = max(home.newest_sequence, row.task.sequence)
    if is_finished:
        home.sweep_ms = min(home.sweep_ms, since_ms + ttl_ms(home, row.index))
        set_stored_bytes(home, home.stored_bytes + size_bytes)
        if home.owner.stored_bytes > home.owner.settings.history_bytes_max:
            home.owner.on_over_budget()


def set_stored_bytes(home: Home, size_bytes: int) -> None:
    """Replace the estimate of a home's size."""
    home.owner.stored_bytes += size_bytes - home.stored_bytes
    home.stored_bytes = size_bytes


def measure(home: Home) -> None:
    """Correct the estimate of a home's size from its applied rows."""
    set_stored_bytes(home, home.read(lambda reader: journal_bytes(reader, home.name)))


def excess_bytes(owner: Owner) -> dict[Home, int]:
    """Return how many bytes each home must free to meet the shard's budget. The largest are cut to an equal size."""
    total = round(TRIMMED_SHARE * owner.settings.history_bytes_max)
    if owner.stored_bytes <= owner.settings.history_bytes_max:
        return {}
    homes = sorted(owner.homes.values(), key=lambda home: home.stored_bytes)
    for index, home in enumerate(homes):
        if home.stored_bytes > (share := total // (len(homes) - index)):
            return {each: each.stored_bytes - share for each in homes[index:]}
        total -= home.stored_bytes
    return {}


def select(home: Home, kind: str, after: str, excess: int) -> ExpiredTasks:
    """Return the next tasks of an index that are too old, and further ones until they add up to `excess` bytes.

    Lowers `home.sweep_ms` to the time at which any other task that it sees is due.
    """
    owner, now_ms, keep_ms = home.owner, home.owner.clock.wall_ms(), ttl_ms(home, kind)
    young_ms = min(keep_ms, round(1000 * YOUNG_LEASES * owner.settings.lease_s))
    task_ids, relatives, freed_bytes = list[str](), set[str](), 0
    rows = home.scan(f"{INDEX}{kind}/", after)
    for key, value in rows:
        since_ms, size_bytes = map(int, value.split())
        _, sequence, token = key.rsplit("/", 2)
        age_ms = young_ms if freed_bytes < excess and kind != "failed" else keep_ms
        if (submitted_ms := int(sequence, 16) // 1000) + age_ms > now_ms:  # All later ones are younger still.
            home.sweep_ms = min(home.sweep_ms, submitted_ms + keep_ms)
            return ExpiredTasks(task_ids, relatives, freed_bytes, "")
        if since_ms + age_ms > now_ms:
            home.sweep_ms = min(home.sweep_ms, since_ms + keep_ms)
        elif row := owner.row(home, f"{home.hash:016x}-{token}"):
            task_ids.append(row.task.id)
            relatives.update(each for stage in _stages(home, row) for each, _ in _relatives(home, stage))
            relatives.update(filter(None, [row.task.caller_id]))
            freed_bytes += size_bytes
    return ExpiredTasks(task_ids, relatives, freed_bytes, rows[-1][0] if len(rows) == PAGE_ROWS else "")


def delete_unneeded(home: Home, task_ids: Iterable[str], statuses: Mapping[str, TaskStatus]) -> None:
    """Delete those of some selected tasks that nobody needs. A relative without a status may need its task."""
    owner, now_ms = home.owner, home.owner.clock.wall_ms()
    for task_id in task_ids:
        if (row := owner.row(home, task_id)) is None or row.task.state not in FINAL_STATES:
            continue
        caller = statuses.get(row.task.caller_id)
        is_needed = bool(row.task.caller_id) and (caller is None or caller.state not in SETTLED_STATES)
        has_more = False
        for stage in _stages(home, row):
            has_more |= len(relatives := _relatives(home, stage)) == PAGE_ROWS
            is_needed |= stage.HasField("told_until")
            for relative_id, kind in relatives if not is_needed else ():
                status = statuses.get(relative_id)
                if status and (not status.state or (kind != b"taken" and status.state in FINAL_STATES)):
                    home.put(log_prefix(stage) + RELATIVES + relative_id, None)
                else:
                    is_needed = True
        if is_needed and row.index != "failed":
            # Check again when it has been overdue for twice as long, and at least once per retention period.
            keep_ms, finished_ms = ttl_ms(home, row.index), row.task.finished_unix_ms
            due_ms = max(finished_ms + keep_ms, now_ms + min(keep_ms, now_ms - finished_ms - keep_ms))
            home.put(index_key(row), b"%d %d" % (due_ms - keep_ms, row.ByteSize() + row.log_bytes))
            home.sweep_ms = min(home.sweep_ms, due_ms)
        elif has_more and not is_needed:
            home.sweep_ms = 0
        else:
            delete(home, row)
        home.cut()


def delete(home: Home, row: TaskRow) -> None:
    """Delete a finished task, and the earlier stages of a pipeline item."""
    for stage in _stages(home, row):
        home.owner.uncount(home, stage)
        home.owner.discard(home, stage)
        home.put(TASK + token_of(stage.task.id), None)
        home.put(index_key(stage), None)
        if stage.log_bytes or stage.has_relatives:
            delete_rows(home, log_prefix(stage).removeprefix(LOG))


def delete_rows(home: Home, name: str) -> int:
    """Delete a page of the other rows of a deleted task, and leave a timer for the rest. Return how many."""
    keys, timer = home.keys(LOG + name), f"{TIMER_PREFIX}{0:014d}/d{name}"
    for key in keys:
        home.put(key, None)
    if len(keys) == PAGE_ROWS:
        home.put(timer, b"")
        home.owner.arm(home, 0)
    elif home.get(timer) is not None:
        home.put(timer, None)
    return len(keys)


async def released_holders(
    statuses: Callable[[Iterable[str]], Awaitable[Mapping[str, TaskStatus]]], holders: Sequence[BlobHolder]
) -> list[int]:
    """Return the indexes of the `holders` that no longer need their blob. One whose owner is silent is left out."""
    found = await statuses(holder.task_id for holder in holders)
    return [
        index
        for index, holder in enumerate(holders)
        if (status := found.get(holder.task_id)) and status.state in (SETTLED_STATES if holder.is_temporary else {0})
    ]


def is_unused(home: Home) -> bool:
    """Return whether a home that has just been measured can leave memory."""
    is_busy = home.is_writing or home.followers or home.visits or home.destinations or home.generation.is_erasing
    # Check the rows too: the size is only an estimate, and a home that has left memory is never swept.
    return not (is_busy or home.stored_bytes or home.timer_ms < math.inf or home.keys(JOURNAL_PREFIX, 1))


def _stages(home: Home, row: TaskRow) -> list[TaskRow]:
    stages = [row]
    while stages[-1].task.pipeline.stage and (earlier := home.owner.row(home, stages[-1].task.parent_id)):
        stages.append(earlier)
    return stages


def _relatives(home: Home, row: TaskRow) -> list[tuple[str, bytes]]:
    prefix = log_prefix(row) + RELATIVES
    return [(key.removeprefix(prefix), kind) for key, kind in home.scan(prefix)] if row.has_relatives else []
