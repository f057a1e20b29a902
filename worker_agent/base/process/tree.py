"""The descendants of this process, without a scan of the machine's other processes where that can be avoided.

Not every Linux kernel lists a process's children. Finding them then means reading the parent of every process, so each
of a hundred instances on one machine would read the processes of all the others. Instead, whatever starts a long-lived
process records it here. A scan is needed only while one of those may have children, as a cron run or a sandbox does.

The state belongs to the process, as its children do. Any thread may call these functions.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass

import psutil


@dataclass
class _Started:
    process: psutil.Process
    may_have_children: bool


_started: dict[int, _Started] = {}
"""By pid. An entry is removed some time after its process has ended."""
_parent_ids: dict[int, int] = {}
"""The parent of every process at the last scan, so that the next one reads only new processes."""


def add(process_id: int, *, may_have_children: bool) -> None:
    """Record a process that this one has started, or that a recorded one has forked for it."""
    with suppress(psutil.Error):
        _started[process_id] = _Started(psutil.Process(process_id), may_have_children)


def note_children(process_id: int, *, has_children: bool) -> None:
    """Record whether an added process has children that have not been added."""
    started = _started.get(process_id)
    if started is not None:
        started.may_have_children = has_children


def descendants() -> list[psutil.Process]:
    """Return the live descendants of this process. Blocks, and raises psutil.Error."""
    running = []
    for process_id, started in _started.copy().items():
        if started.process.is_running():
            running.append(started)
        else:
            _started.pop(process_id, None)
    if not psutil.LINUX:
        return psutil.Process().children(recursive=True)
    if any(each.may_have_children for each in running):
        return _scan()
    _parent_ids.clear()  # A pid may be reused before the next scan.
    return [each.process for each in running]


def _scan() -> list[psutil.Process]:
    known = _parent_ids.copy()
    _parent_ids.clear()
    children: defaultdict[int, list[int]] = defaultdict(list)
    for process_id in psutil.pids():
        with suppress(psutil.Error):
            parent_id = known[process_id] if process_id in known else psutil.Process(process_id).ppid()
            _parent_ids[process_id] = parent_id
            children[parent_id].append(process_id)

    found = []
    waiting = children.pop(psutil.Process().pid, [])
    while waiting:
        process_id = waiting.pop()
        waiting += children.pop(process_id, [])
        with suppress(psutil.Error):
            found.append(psutil.Process(process_id))
    return found
