"""Predict whether a task can finish before its deadline. Pure.

Under overload, a queue in arrival order starts every task just before its deadline, so the slots are busy and nothing
finishes. The dispatcher prevents that twice. It refuses a submission whose predicted wait is too long, and it expires a
task without starting it if too little time is left and another task can use the slot.

A task that awaits children or is suspended needs a slot several times. If it queued each time, new tasks would take the
slots and none would finish. So these *continuations* go first, and their slot time counts as that task's own.

A prediction can be wrong, so these rules limit the harm:

- A task that would not wait is never refused, and no slot is left free for a prediction. New run times keep arriving.
- Run times are forgotten. Without any, every task is accepted.
- A handler's typical run time is the median over users, and another user's much longer backlog is not counted.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from coordinator.features.tasks.model import Priority
from worker_agent.tasks.dispatcher.queues import QueueEntry, RunTiming

MARGIN = 0.25
"""Without a margin, accepted tasks would finish at their deadline on average, and half of them would miss it."""
RUNS_KEPT = 5
USERS_KEPT = 64
MEMORY_S = 30.0
"""A user's run times count for this long, or for twice their median if that is longer."""
LINE_COUNTED_MAX = 256
CONTINUATIONS_MAX = 16
"""The limit per run, including its descendants. Further ones queue as usual, so a loop or fan-out starves nobody."""


def continue_run(entry: QueueEntry) -> RunTiming | None:
    """Count a continuation of a task and return its run, or return None if the task must queue as usual."""
    run = entry.continues or entry.run
    if run is None or not entry.has_deadline or run.continuations == CONTINUATIONS_MAX:
        return None
    run.continuations += 1
    return run


class _Runs(NamedTuple):
    times_s: tuple[float, ...]
    median_s: float
    forget_at_s: float
    were_stopped: bool


class _Times:
    """Recent measurements of one handler, by user: either slot times or total durations."""

    def __init__(self) -> None:
        self._users: dict[str, _Runs] = {}
        """The least recently updated user comes first."""

    def add(self, user: str, time_s: float, now_s: float, was_stopped: bool) -> None:
        times_s: tuple[float, ...] = (time_s,)
        if (old := self._users.pop(user, None)) and now_s < old.forget_at_s:
            times_s, was_stopped = (*old.times_s, time_s)[-RUNS_KEPT:], was_stopped and old.were_stopped
        median_s = median_low(times_s)
        self._users[user] = _Runs(times_s, median_s, now_s + max(MEMORY_S, 2 * median_s), was_stopped)
        if len(self._users) > USERS_KEPT:
            del self._users[next(iter(self._users))]

    def predict_s(self, user: str, now_s: float) -> float:
        own = self._users.get(user)
        return own.median_s if own and now_s < own.forget_at_s else self.typical_s(now_s)

    def typical_s(self, now_s: float) -> float:
        runs = [each for each in self._users.values() if now_s < each.forget_at_s]
        # A run that was stopped at its deadline gives only a lower bound. Use the latest bounds, because older, shorter
        # ones would keep the prediction too low for a long time.
        bounds_s = [each.median_s for each in runs if each.were_stopped]
        votes = [each.median_s for each in runs if not each.were_stopped]
        votes += [median_low(bounds_s[-RUNS_KEPT:])] * len(bounds_s) if bounds_s else []
        return median_low(votes) if len(votes) > 1 else 0.0


@dataclass(slots=True)
class _Backlog:
    """The runnable tasks of one class and handler."""

    sizes: Counter[str] = field(default_factory=Counter)
    """The number of tasks of each user."""
    users: Counter[int] = field(default_factory=Counter)
    """The number of users with each backlog size. 100,000 tasks have fewer than 450 different sizes."""

    def count_others(self, user: str, rounds: int) -> int:
        """Count the tasks that other users start in `rounds` passes of the round robin.

        The largest backlog is left out if it is over twice as long as that of `user`.
        """
        own, largest = self.sizes[user], max(self.users)
        count = sum(min(size, rounds) * users for size, users in self.users.items()) - min(own, rounds)
        return count - min(largest, rounds) if largest > 2 * own else count


class Forecast:
    """The run times and backlogs of one pool."""

    def __init__(self) -> None:
        self.merging: set[str] = set()
        """Handlers that have used `ctx.take_pending`. The length of their lines says little about the wait."""
        self._slot_times: defaultdict[str, _Times] = defaultdict(_Times)
        self._durations: defaultdict[str, _Times] = defaultdict(_Times)
        self._backlogs: defaultdict[tuple[Priority, str], _Backlog] = defaultdict(_Backlog)

    def count(self, entry: QueueEntry, change: int) -> None:
        """Add a task to the ready backlog (`change` is 1), or remove it (-1)."""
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

    def record(self, entry: QueueEntry, slot_s: float, duration_s: float, now_s: float, *, was_stopped: bool) -> None:
        """Record a run's slot time and duration. If it `was_stopped` at its deadline, they are lower bounds."""
        for times, time_s in ((self._slot_times[entry.name], slot_s), (self._durations[entry.name], duration_s)):
            if not was_stopped or time_s > times.predict_s(entry.user, now_s):
                times.add(entry.user, time_s, now_s, was_stopped)

    def queue_wait_s(
        self, entry: QueueEntry, names: Collection[str], slots: float, free: int, weight: float, now_s: float
    ) -> float:
        """Predict a new task's wait for one of `slots`, which also serve the handlers in `names`."""
        rounds = math.ceil((self._backlogs[entry.priority, entry.name].sizes[entry.user] + 1) / weight)
        ahead, work_s = 0, 0.0
        for (priority, name), backlog in self._backlogs.items():
            if priority <= entry.priority and name in names and backlog.sizes:
                own, others = backlog.sizes[entry.user], backlog.count_others(entry.user, rounds)
                ahead += own + others
                times = self._slot_times[name]
                work_s += own * times.predict_s(entry.user, now_s) + others * times.typical_s(now_s)
        return work_s * (ahead - free + 1) / (ahead + 1) / slots if ahead >= free and slots else 0.0

    def line_wait_s(self, line: Iterable[QueueEntry], user: str, now_s: float) -> float:
        """Predict how long a user's serial tasks take."""
        names = Counter(each.name for each in line if each.name not in self.merging)
        # Use the smaller measure: parallel children inflate the slot time, and sleeps, which do not block the line,
        # inflate the duration.
        return sum(
            count * min(times[name].predict_s(user, now_s) for times in (self._slot_times, self._durations))
            for name, count in names.items()
        )

    def needed_s(self, entry: QueueEntry, now_s: float) -> float:
        """Predict a task's run time, or return 0 if that is unknown or more than the deadline ever allowed.

        A caller who allows less time than usual may know that this task is short.
        """
        run_s = self._durations[entry.name].predict_s(entry.user, now_s)
        return run_s if 1000 * run_s < entry.expires_ms - entry.due_ms else 0.0

    def is_too_late(self, entry: QueueEntry, now_s: float, now_ms: int) -> bool:
        """Return whether a task has waited so long that it would probably be stopped at its deadline."""
        run_s, waited_s = self.needed_s(entry, now_s), (now_ms - entry.due_ms) / 1000
        return (entry.expires_ms - now_ms) / 1000 < run_s + MARGIN * min(run_s, waited_s)
