"""Predict whether a task can finish before its deadline. Pure.

Under overload, a queue in arrival order starts every task just before its deadline, so the slots are busy and nothing
finishes. The dispatcher prevents that twice. It refuses a submission whose predicted wait is too long, and it expires a
task without starting it if too little time is left and another task can use the slot.

A prediction can be wrong, so these rules limit the harm:

- A task that would not wait is never refused, and no slot is left free for a prediction. New run times keep arriving.
- Run times are forgotten. Without any, every task is accepted.
- Each user has one vote on a handler's run time, and another user's much longer backlog is not counted.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from coordinator.features.tasks.model import Priority
from worker_agent.tasks.dispatcher.decisions.queues import Entry

MARGIN = 0.25
"""Without a margin, accepted tasks would finish at their deadline on average, and half of them would miss it."""
RUNS_KEPT = 5
USERS_KEPT = 64
MEMORY_S = 30.0
"""A user's run times count for this long, or for twice their median if that is longer."""
LINE_COUNTED_MAX = 256


class _Runs(NamedTuple):
    times_s: tuple[float, ...]
    median_s: float
    forget_at_s: float


@dataclass(slots=True)
class _Backlog:
    """The runnable tasks of one class and handler."""

    sizes: Counter[str] = field(default_factory=Counter)
    """By user."""
    users: Counter[int] = field(default_factory=Counter)
    """By size. 100,000 tasks have fewer than 450 different sizes."""

    def count_others(self, user: str, turns: int) -> int:
        """Count the tasks that other users start in so many turns each, except for one much longer backlog."""
        own, largest = self.sizes[user], max(self.users)
        count = sum(min(size, turns) * users for size, users in self.users.items()) - min(own, turns)
        return count - min(largest, turns) if largest > 2 * own else count


class Forecast:
    """The run times and backlogs of one partition."""

    def __init__(self) -> None:
        self.merging: set[str] = set()
        """Handlers that take several messages in one turn, so that the length of a line says little."""
        self._runs: defaultdict[str, dict[str, _Runs]] = defaultdict(dict)
        """By handler and user, oldest first."""
        self._backlogs: defaultdict[tuple[Priority, str], _Backlog] = defaultdict(_Backlog)

    def count(self, entry: Entry, change: int) -> None:
        """Add a task to those that only lack a slot, or remove it."""
        backlog = self._backlogs[entry.priority, entry.name]
        size = backlog.sizes[entry.user]
        backlog.sizes[entry.user] = size + change
        if size:
            backlog.users[size] -= 1
            if not backlog.users[size]:
                del backlog.users[size]
        if size + change:
            backlog.users[size + change] += 1
        else:
            del backlog.sizes[entry.user]

    def record(self, entry: Entry, run_s: float, now_s: float, *, was_stopped: bool) -> None:
        """Note for how long an attempt used a slot. One that was stopped only shows that it needed longer."""
        if was_stopped and run_s <= self._run_s(entry.name, entry.user, now_s):
            return
        users = self._runs[entry.name]
        old = users.pop(entry.user, None)
        times_s = (*(old.times_s if old and now_s < old.forget_at_s else ()), run_s)[-RUNS_KEPT:]
        median_s = median_low(times_s)
        users[entry.user] = _Runs(times_s, median_s, now_s + max(MEMORY_S, 2 * median_s))
        if len(users) > USERS_KEPT:
            del users[next(iter(users))]

    def queue_wait_s(
        self, entry: Entry, names: Collection[str], slots: int, free: int, weight: float, now_s: float
    ) -> float:
        """Predict a new task's wait for one of `slots`, which also serve the handlers in `names`."""
        turns = math.ceil((self._backlogs[entry.priority, entry.name].sizes[entry.user] + 1) / weight)
        ahead, work_s = 0, 0.0
        for (priority, name), backlog in self._backlogs.items():
            if priority <= entry.priority and name in names and backlog.sizes:
                own, others = backlog.sizes[entry.user], backlog.count_others(entry.user, turns)
                ahead += own + others
                work_s += own * self._run_s(name, entry.user, now_s) + others * self._typical_s(name, now_s)
        return work_s * (ahead - free + 1) / (ahead + 1) / slots if ahead >= free and slots else 0.0

    def line_wait_s(self, line: Iterable[Entry], user: str, now_s: float) -> float:
        """Predict how long a user's serial tasks take."""
        names = Counter(each.name for each in line if each.name not in self.merging)
        return sum(count * self._run_s(name, user, now_s) for name, count in names.items())

    def needed_s(self, entry: Entry, now_s: float) -> float:
        """Predict a task's run time, or return 0. A caller who allows less than usual may know better."""
        run_s = self._run_s(entry.name, entry.user, now_s)
        return run_s if 1000 * run_s < entry.expires_ms - entry.due_ms else 0.0

    def is_too_late(self, entry: Entry, now_s: float, now_ms: int) -> bool:
        """Return whether a task has waited so long that it would probably be stopped at its deadline."""
        run_s, waited_s = self.needed_s(entry, now_s), (now_ms - entry.due_ms) / 1000
        return (entry.expires_ms - now_ms) / 1000 < run_s + MARGIN * min(run_s, waited_s)

    def _run_s(self, name: str, user: str, now_s: float) -> float:
        own = self._runs[name].get(user)
        return own.median_s if own and now_s < own.forget_at_s else self._typical_s(name, now_s)

    def _typical_s(self, name: str, now_s: float) -> float:
        votes = [each.median_s for each in self._runs[name].values() if now_s < each.forget_at_s]
        return median_low(votes) if len(votes) > 1 else 0.0
