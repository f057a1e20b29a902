"""Choose tasks so that each path through the app's code is tried, however rare it is. Pure.

Reading every journal would take too long. So tasks are first grouped by what a list shows of them, and a few of each
group have their journals read. Those are then grouped by their steps.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import JournalEntry, TaskInfo

_CALL_KINDS = ("step", "failure", "wait", "wake", "commit")


class _Kind(NamedTuple):
    """What a list shows about the path that a task has taken."""

    name: str
    versions: frozenset[str]
    difference_id: str
    is_running_code: bool
    waits_for_signal: bool
    waits_for_child: bool


def is_running_code(task: TaskInfo) -> bool:
    """Return whether a handler is at work on a task. A short wait also counts as running in its state."""
    has_open_attempt = bool(task.attempts) and not task.attempts[-1].finished_unix_ms
    return has_open_attempt and not task.HasField("wait")


def find_candidates(tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
    """Return the tasks that have started, and one of each other name, to check that it still has a handler."""
    started = [task for task in tasks if task.attempts]
    started_names = {task.name for task in started}
    others_by_name = {task.name: task for task in tasks if task.name not in started_names}
    return [*started, *others_by_name.values()]


def choose_to_read(tasks: Sequence[TaskInfo], count: int) -> list[TaskInfo]:
    """Return the tasks whose journals are worth reading."""
    kinds = _group(tasks, _kind)
    return _take_turns(map(_spread_over_time, kinds))[:count]


def choose_to_replay(
    tasks: Sequence[TaskInfo], journals: Mapping[str, Sequence[JournalEntry]], count: int
) -> list[TaskInfo]:
    """Return the tasks to replay, the most informative first. `journals` has the start of each step log, by task id."""

    def steps_of(task: TaskInfo) -> tuple[str, ...]:
        return tuple(entry.name for entry in journals[task.id] if entry.kind in _CALL_KINDS)

    # Two levels, so that a handler with an id in its steps' names does not crowd out the others.
    kinds = [_take_turns(_group(kind, steps_of)) for kind in _group(tasks, _kind)]
    return _take_turns(kinds)[:count]


def _kind(task: TaskInfo) -> _Kind:
    return _Kind(
        name=task.name,
        versions=frozenset(attempt.app_version for attempt in task.attempts),
        difference_id=task.difference.id,
        is_running_code=is_running_code(task),
        waits_for_signal=bool(task.wait.signals),
        waits_for_child=bool(task.wait.children),
    )


def _group(tasks: Iterable[TaskInfo], key: Callable[[TaskInfo], Hashable]) -> list[list[TaskInfo]]:
    groups: dict[Hashable, list[TaskInfo]] = {}
    for task in tasks:
        groups.setdefault(key(task), []).append(task)
    return list(groups.values())


def _take_turns(groups: Iterable[list[TaskInfo]]) -> list[TaskInfo]:
    """Return the first task of each group, then the second of each, and so on."""
    return [task for turn in zip_longest(*groups) for task in turn if task is not None]


def _spread_over_time(tasks: list[TaskInfo]) -> list[TaskInfo]:
    """Order tasks so that any first few are evenly spread: the oldest, the middle one, the quarters, and so on."""
    by_age = sorted(tasks, key=lambda task: task.sequence)
    width = len(by_age).bit_length()
    positions = sorted(range(len(by_age)), key=lambda position: f"{position:0{width}b}"[::-1])
    return [by_age[position] for position in positions]
