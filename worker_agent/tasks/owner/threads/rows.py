"""Read the rows of a thread: its head, which lists the unfinished turns, and its events. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import Task
from coordinator.api.v1.thread_pb2 import RewindsRow, Thread, ThreadEvent, ThreadRow, ThreadTotals, TurnRow
from coordinator.apps.threads import model
from coordinator.apps.threads.spans import Coverage
from coordinator.common.model.keys import THREAD_TOTALS_KEY
from worker_agent.tasks.owner.store.rows import PAGE_BYTES
from worker_agent.tasks.owner.store.tenant import Tenant

ROWS_PER_THREAD = 2
"""The number of rows that a thread has besides its events: its `ThreadRow`, and its entry among the recent threads."""
SCAN_ROWS_MAX = 64


class OpenTurn(NamedTuple):
    """An unfinished turn. `turn` is a part of `head`, so storing the head stores it too."""

    head: ThreadRow
    turn: TurnRow


def subscriber_key(thread: str) -> str:
    """Return the key under which `Subscribers` registers a thread's subscribers. It never equals a task id."""
    return f"/{thread}"


def read_head(tenant: Tenant, thread: str) -> ThreadRow | None:
    """Return a thread's row, even if it is being deleted."""
    if tenant.generation.is_erasing:
        return None
    value = tenant.get(model.HEAD + thread)
    return ThreadRow.FromString(value) if value else None


def read_totals(tenant: Tenant) -> ThreadTotals:
    """Return the number and the size of the rows of all of a tenant's threads."""
    return ThreadTotals.FromString(tenant.get(THREAD_TOTALS_KEY) or b"")


def read_event(tenant: Tenant, thread: str, position: int) -> ThreadEvent:
    """Return one event, which is empty if there is none."""
    return ThreadEvent.FromString(tenant.get(model.event_key(thread, position)) or b"")


def scan_events_back(tenant: Tenant, thread: str, positions: Iterable[int]) -> Iterator[tuple[int, ThreadEvent]]:
    """Yield descending positions with what `read_event` would return, but read many rows with one statement."""
    prefix = f"{model.EVENTS}{thread}/"
    scanned: dict[str, bytes] = {}
    count = 1
    for position in positions:
        key = model.event_key(thread, position)
        if key not in scanned:
            # Start small, because the caller may want only one event, or a few large ones may fill its page.
            count = min(2 * count, SCAN_ROWS_MAX)
            scanned = dict(tenant.scan_back(prefix, model.event_key(thread, position + 1), count))
        yield position, ThreadEvent.FromString(scanned.get(key, b""))


def read_rewinds(tenant: Tenant, thread: Thread) -> Sequence[ThreadEvent]:
    """Return the index of a thread's rewinds and resets, oldest first."""
    if not thread.last_rewind:
        return []
    return RewindsRow.FromString(tenant.get(model.REWINDS + thread.id) or b"").events


def read_refusals(tenant: Tenant, thread: Thread) -> Mapping[int, int]:
    """Return a map from the position of each refused turn in a thread to the position of its `refusal` event."""
    if not thread.last_refusal:
        return {}
    return RewindsRow.FromString(tenant.get(model.REWINDS + thread.id) or b"").refusals


def read_events(tenant: Tenant, thread: str, positions: Iterable[int]) -> list[ThreadEvent]:
    """Return the events at some positions, in that order, until they fill a page."""
    events = []
    size_bytes = 0
    for position in positions:
        event = read_event(tenant, thread, position)
        events.append(event)
        size_bytes += event.ByteSize()
        if size_bytes >= PAGE_BYTES:
            break
    return events


def find_turn(tenant: Tenant, task: Task) -> OpenTurn | None:
    """Return the row of a task's thread and the task's entry in it, or None if the task ended or the thread is gone."""
    head = read_head(tenant, task.thread)
    if head is None:
        return None
    for turn in head.turns:
        if turn.id == task.id:
            return OpenTurn(head, turn)
    return None


def checked_title(head: ThreadRow) -> str:
    """Return a thread's title, unless it quotes a message that has not passed its guard yet."""
    is_unchecked = any(each.is_unchecked and each.position == head.title_position for each in head.turns)
    return "" if is_unchecked else head.thread.title


def has_turn(tenant: Tenant, task: Task) -> bool:
    """Return False if a task's thread has been deleted since it was accepted."""
    head = read_head(tenant, task.thread)
    # A thread with a higher sequence number is a new one with the same id.
    return head is not None and not head.is_deleting and head.sequence <= task.sequence


def is_superseded(tenant: Tenant, task: Task) -> bool:
    """Return whether a task is a turn whose message a rewind or a reset has superseded."""
    head = read_head(tenant, task.thread) if task.thread else None
    if head is None or not has_turn(tenant, task):
        return False
    return Coverage(read_rewinds(tenant, head.thread)).superseded_by(task.thread_position) > 0


def is_withdrawn(tenant: Tenant, task: Task) -> bool:
    """Return whether a later message has withdrawn the approval of a turn that has not stopped yet."""
    found = find_turn(tenant, task) if task.thread else None
    return found is not None and found.turn.is_withdrawn


def open_approval(tenant: Tenant, task: Task, signal: str) -> str:
    """Return the id of a task's open approval for a signal, or ""."""
    found = find_turn(tenant, task) if task.thread else None
    if found is None or signal not in found.turn.approvals:
        return ""
    return event_id(task.id, found.turn.approvals[signal])


def event_id(turn_id: str, position: int) -> str:
    """Return the id of an event that has none of its own."""
    return f"{turn_id}.{position}"


def draft_id(turn: TurnRow) -> str:
    """Return the id of a turn's next message."""
    return f"{turn.id}.m{turn.last_message}"


def describe_fullness(tenant: Tenant, shares: int) -> str:
    """Return an error message if a user's threads hold at least `shares` times state.user_bytes_max, or else ""."""
    used_bytes = read_totals(tenant).bytes
    bytes_max = tenant.shard.state.state_settings.user_bytes_max
    if used_bytes < shares * bytes_max:
        return ""
    return (
        f"the threads of user {tenant.user!r} hold {used_bytes} bytes, and the limit is {bytes_max} "
        "(state.user_bytes_max); delete some"
    )
