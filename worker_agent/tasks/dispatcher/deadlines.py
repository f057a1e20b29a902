"""Predict whether a task can finish before its deadline. No I/O.

Under overload, a queue in arrival order starts every task just before its deadline, so the slots are busy and nothing
finishes. The dispatcher prevents that twice. It refuses a submission whose predicted wait is too long, and it expires a
task without starting it if too little time is left and another task can use the slot.

The wait is predicted from the limit that holds the tasks back: from the slots and run times, or, if the tasks wait for
the pacer, from how fast they have been starting.

A task that awaits children or is suspended needs a slot several times. If it queued each time, new tasks would take the
slots and none would finish. So these *continuations* go first, and their slot time counts as that task's own.

Invariant: a wrong prediction does limited harm, because of these rules:

- A task that would not wait is never refused, and no slot is left free for a prediction. New run times keep arriving.
- Run times are forgotten. Without any, no wait for a slot is predicted.
- A handler's typical run time is the median over users, and another user's much longer backlog is not counted.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from coordinator.api.v1 import task_pb2
from coordinator.fleet.tasks.model import Priority
from worker_agent.tasks.dispatcher.counts import add_count
from worker_agent.tasks.dispatcher.entries import QueueEntry, RunTiming

MARGIN = 0.25
"""The safety margin of a deadline prediction, as a fraction of the wait or of the run time.

Without a margin, accepted tasks would finish at their deadline on average, and half of them would miss it.
"""
RUNS_KEPT = 5
"""How many recent run times are kept for each handler and user."""
USERS_KEPT = 64
"""The maximum number of users whose run times are kept for each handler."""
MEMORY_S = 30.0
"""Seconds after a user's last run until their run times are forgotten, or twice their median if that is longer."""
LINE_COUNTED_MAX = 256
"""How many of a user's serial tasks a prediction looks at."""
STARTS_KEPT = 1_000
DRAIN_WINDOW_S_MAX = 5.0
"""The rate at which a paced queue drains is measured over the wait of its oldest task, but at most over this time."""
CONTINUATIONS_MAX = 16
"""How often one run and its descendants may go to the front of their class as continuations.

Further continuations queue as usual, so a loop or fan-out starves nobody.
"""


def continue_run(entry: QueueEntry) -> RunTiming | None:
    """Count a continuation of a task and return its run, or return None if the task must queue as usual."""
    run = entry.continues or entry.run
    if run is None or not entry.has_deadline or run.continuations == CONTINUATIONS_MAX:
        return None
    run.continuations += 1
    return run


class _Runs(NamedTuple):
    """One user's last measurements of a handler."""

    times_s: tuple[float, ...]
    median_s: float
    forget_at_s: float
    were_stopped: bool
    """Whether all measured runs were stopped at their deadlines, so that `times_s` are only lower bounds."""


class _Times:
    """Recent measurements of one handler, by user: either slot times or total durations."""

    def __init__(self) -> None:
        self._users: dict[str, _Runs] = {}
        """The recent measurements by user, least recently updated first."""

    def add(self, user: str, time_s: float, *, now_s: float, was_stopped: bool) -> None:
        """Record a measurement. A lower bound counts only if it raises the prediction."""
        if was_stopped and time_s <= self.predict_s(user, now_s):
            return
        times_s: tuple[float, ...] = (time_s,)
        were_stopped = was_stopped
        old = self._users.pop(user, None)
        if old and now_s < old.forget_at_s:
            times_s = (*old.times_s, time_s)[-RUNS_KEPT:]
            were_stopped = was_stopped and old.were_stopped
        median_s = median_low(times_s)
        forget_at_s = now_s + max(MEMORY_S, 2 * median_s)
        self._users[user] = _Runs(times_s, median_s, forget_at_s=forget_at_s, were_stopped=were_stopped)
        if len(self._users) > USERS_KEPT:
            del self._users[next(iter(self._users))]

    def predict_s(self, user: str, now_s: float) -> float:
        """Return a user's own recent time, or else the typical one."""
        own = self._users.get(user)
        return own.median_s if own and now_s < own.forget_at_s else self.typical_s(now_s)

    def typical_s(self, now_s: float) -> float:
        """Return the median over users, or 0 if only one is known. One user's slow runs must not refuse the others."""
        recent = [runs for runs in self._users.values() if now_s < runs.forget_at_s]
        times_s = [runs.median_s for runs in recent if not runs.were_stopped]
        bounds_s = [runs.median_s for runs in recent if runs.were_stopped]
        if bounds_s:
            # Let the latest bounds stand for all, because older, shorter ones would keep the prediction too low for a
            # long time.
            times_s += [median_low(bounds_s[-RUNS_KEPT:])] * len(bounds_s)
        return median_low(times_s) if len(times_s) > 1 else 0.0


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
        own = self.sizes[user]
        of_all_users = sum(min(size, rounds) * users for size, users in self.users.items())
        of_others = of_all_users - min(own, rounds)
        largest = max(self.users)
        if largest > 2 * own:
            return of_others - min(largest, rounds)
        return of_others


class _Ahead(NamedTuple):
    """The number of queued tasks of one class and handler that start before a new task, of its user and of others."""

    name: str
    own: int
    others: int


class Forecast:
    """Predicts the waits and run times of one pool's tasks, from recent run times and the current backlog."""

    def __init__(self) -> None:
        self.merging: set[str] = set()
        """The names of the handlers that have used `ctx.take_pending`.

        One run of such a handler can absorb many queued serial tasks, so their number says little about the wait.
        """
        self.starts_s = deque[float](maxlen=STARTS_KEPT)
        """When the latest queued tasks started, on the monotonic clock. Admitted turns have not queued."""
        self._slot_times: defaultdict[str, _Times] = defaultdict(_Times)
        self._durations: defaultdict[str, _Times] = defaultdict(_Times)
        self._backlogs: defaultdict[tuple[Priority, str], _Backlog] = defaultdict(_Backlog)

    def count(self, entry: QueueEntry, change: int) -> None:
        """Add a task to the ready backlog (`change` is 1), or remove it (-1)."""
        backlog = self._backlogs[entry.priority, entry.name]
        old_size = backlog.sizes.get(entry.user, 0)
        new_size = old_size + change
        add_count(backlog.sizes, entry.user, change)
        if old_size:
            add_count(backlog.users, old_size, -1)
        if new_size:
            add_count(backlog.users, new_size, 1)

    def on_attempt_end(
        self,
        entry: QueueEntry,
        outcome: task_pb2.AttemptOutcome.ValueType,
        *,
        busy_ms: int,
        was_stopped: bool,
        now_s: float,
        now_ms: int,
    ) -> None:
        """Add an attempt's time in a slot to its run, and learn from the run if that is over.

        `was_stopped` says that it timed out at its deadline, so that its times are lower bounds.
        """
        run = entry.run
        if run is None:  # It was adopted from another owner, so its time includes the failover.
            return
        run.slot_ms += busy_ms
        if entry.continues and entry.continues is not run:  # It works for an ancestor.
            entry.continues.slot_ms += busy_ms
        if outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED and entry.has_deadline:  # The run goes on.
            entry.continues = continue_run(entry)
            return

        entry.run = None
        entry.continues = None
        if outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED or was_stopped:
            # Without a deadline, count only busy time: the task's children may have queued behind the whole backlog.
            duration_ms = max(0, now_ms - run.started_ms) if entry.has_deadline else busy_ms
            self._slot_times[entry.name].add(entry.user, run.slot_ms / 1000, now_s=now_s, was_stopped=was_stopped)
            self._durations[entry.name].add(entry.user, duration_ms / 1000, now_s=now_s, was_stopped=was_stopped)

    def queue_wait_s(
        self, entry: QueueEntry, *, rivals: Collection[str], slots: float, free: int, weight: float, now_s: float
    ) -> float:
        """Predict a new task's wait for a slot.

        Args:
            rivals: The handlers that use the same slots.
            slots: This dispatcher's share of those slots.
            free: How many of them are free.
            weight: How many tasks its user starts in each pass of the round robin.
        """
        ahead = 0
        work_s = 0.0
        for each in self._ahead_of(entry, rivals, weight):
            ahead += each.own + each.others
            times = self._slot_times[each.name]
            work_s += each.own * times.predict_s(entry.user, now_s) + each.others * times.typical_s(now_s)
        if ahead < free or not slots:
            return 0.0
        # Of the tasks ahead and this one, `free` start at once. The others wait for the work to drain.
        return work_s * (ahead + 1 - free) / (ahead + 1) / slots

    def paced_wait_s(
        self, entry: QueueEntry, *, rivals: Collection[str], weight: float, queued_s: float, now_s: float
    ) -> float:
        """Predict a new task's wait for the pacer, which has held tasks back for `queued_s`. See `queue_wait_s`."""
        since_s = now_s - min(queued_s, DRAIN_WINDOW_S_MAX)
        started = len(self.starts_s) - bisect_left(self.starts_s, since_s)
        if started == STARTS_KEPT:
            since_s = self.starts_s[0]
        ahead = sum(each.own + each.others for each in self._ahead_of(entry, rivals, weight))
        return ahead * (now_s - since_s) / max(1, started)

    def _ahead_of(self, entry: QueueEntry, rivals: Collection[str], weight: float) -> Iterator[_Ahead]:
        own_backlog = self._backlogs[entry.priority, entry.name].sizes[entry.user]
        rounds = math.ceil((own_backlog + 1) / weight)
        for (priority, name), backlog in self._backlogs.items():
            if priority <= entry.priority and name in rivals and backlog.sizes:
                yield _Ahead(name, own=backlog.sizes[entry.user], others=backlog.count_others(entry.user, rounds))

    def line_wait_s(self, line: Iterable[QueueEntry], user: str, now_s: float) -> float:
        """Predict the seconds needed to run `line`, the serial tasks of a user that are ahead of a new task."""
        counts = Counter(entry.name for entry in line if entry.name not in self.merging)
        wait_s = 0.0
        for name, count in counts.items():
            slot_s = self._slot_times[name].predict_s(user, now_s)
            duration_s = self._durations[name].predict_s(user, now_s)
            # Use the smaller measure: parallel children inflate the slot time, and sleeps, which do not block the line,
            # inflate the duration.
            wait_s += count * min(slot_s, duration_s)
        return wait_s

    def needed_s(self, entry: QueueEntry, now_s: float) -> float:
        """Predict a task's run time, or return 0 if that is unknown or more than the deadline ever allowed.

        A caller who allows less time than usual may know that this task is short.
        """
        run_s = self._durations[entry.name].predict_s(entry.user, now_s)
        return run_s if 1000 * run_s < entry.expires_ms - entry.due_ms else 0.0

    def is_too_late(self, entry: QueueEntry, now_s: float, now_ms: int) -> bool:
        """Return whether a task has waited so long that it would probably be stopped at its deadline."""
        run_s = self.needed_s(entry, now_s)
        waited_s = (now_ms - entry.due_ms) / 1000
        left_s = (entry.expires_ms - now_ms) / 1000
        # The margin grows with the wait, so that a task that has not waited is never too late.
        return left_s < run_s + MARGIN * min(run_s, waited_s)
