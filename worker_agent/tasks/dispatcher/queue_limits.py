"""Decide whether a pool has room for a new task. No I/O.

Invariant: one user cannot fill a queue or a buffer, and a worker without queued tasks always has room for one. The
totals of the other dispatchers are a heartbeat old, so a limit can be exceeded a little.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.model.errors import QueueFull, WouldMissDeadline
from worker_agent.tasks.dispatcher import usage
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.counts import TaskCounts
from worker_agent.tasks.dispatcher.deadlines import MARGIN, Forecast
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.dispatcher.queues import ReadyQueues
from worker_agent.tasks.dispatcher.routing import Routing

ROOM_FACTOR = 9
"""A user may hold this many times the free space left in a queue or buffer. One user alone can thus fill 90 %."""
PACED_S = 0.5
"""How long a queued task must have waited for the pacer before a prediction counts that.

The first starts of a burst say little about how fast the rest will start.
"""


class _Refusal(NamedTuple):
    """Why a queue or a buffer takes no more from a user."""

    size: int
    has_room_for_others: bool
    is_users_fault: bool


class QueueLimits:
    """Refuses a submission if its queue or buffer is full, or it would miss its deadline. It changes only metrics."""

    def __init__(
        self,
        pool: str,
        settings: PoolSettings,
        context: PoolContext,
        *,
        counts: TaskCounts,
        ready: ReadyQueues,
        routing: Routing,
        may_start: Callable[[QueueEntry], bool],
        forecast: Forecast,
        meter: LoadMeter,
    ) -> None:
        self._pool = pool
        self._settings = settings
        self._context = context
        self._counts = counts
        self._ready = ready
        self._routing = routing
        self._may_start = may_start
        self._forecast = forecast
        self._meter = meter

    def check(self, entry: QueueEntry, buffer: int, line_wait_s: float | None) -> None:
        """Raise QueueFull or WouldMissDeadline unless a new task can be accepted.

        Args:
            buffer: The buffer size of the task's pipeline stage, or 0 to skip that check.
            line_wait_s: Its predicted wait for its user's earlier tasks, or None if its deadline is not checked.
        """
        refusal = _refusal(
            limit=self._settings.waiting_max,
            here=self._counts.by_queue[entry.queue],
            elsewhere=self._context.others.use(usage.queue_size(self._pool, entry.queue)),
            of_user=self._counts.by_queue_and_user[entry.queue, entry.user],
        )
        if refusal:
            subject = f"queue {entry.queue} of pool {self._pool}"
            raise _queue_full(subject, refusal, unit="tasks", advice="try again later or add instances")
        if buffer:
            use = self._context.pipelines.buffer_use(entry)
            refusal = _refusal(limit=buffer, here=use.here, elsewhere=use.elsewhere, of_user=use.of_user)
            if refusal:
                subject = f"the buffer of pipeline stage {entry.name}"
                raise _queue_full(subject, refusal, unit="items", advice="try again later")
        if line_wait_s is not None:
            self._check_deadline(entry, line_wait_s)

    def _check_deadline(self, entry: QueueEntry, line_wait_s: float) -> None:
        clock = self._context.clock
        now_s = clock.monotonic()
        left_s = (entry.expires_ms - clock.wall_ms()) / 1000
        slot_wait_s = 0.0 if entry.continues else self._slot_wait_s(entry, now_s)  # A continuation goes first.
        wait_s = slot_wait_s + line_wait_s
        if not wait_s:  # A task that would not wait is never refused.
            return
        run_s = self._forecast.needed_s(entry, now_s)
        if (1 + MARGIN) * wait_s + run_s <= left_s:
            return
        if slot_wait_s > line_wait_s:
            self._meter.on_refused(entry)
        raise WouldMissDeadline(
            f"task {entry.name} would probably miss its deadline of {left_s:.3g} s: it would wait about "
            f"{wait_s:.3g} s in pool {self._pool} and run for {run_s:.3g} s; "
            "try again later, allow more time or add instances"
        )

    def _slot_wait_s(self, entry: QueueEntry, now_s: float) -> float:
        """Predict a new task's wait for a slot."""
        usable = self._routing.usable_for(entry)
        if not usable.offers:  # Nothing is known, and the pool may be about to scale up from zero.
            return 0.0
        weight = self._context.user_weight(entry.user)
        queued_s = self._longest_wait_s(entry)
        if queued_s >= PACED_S and not self._may_start(entry):  # Free slots are then of no use.
            return self._forecast.paced_wait_s(
                entry, rivals=usable.common_names, weight=weight, queued_s=queued_s, now_s=now_s
            )
        return self._forecast.queue_wait_s(
            entry,
            rivals=usable.common_names,
            slots=usable.slots * self._share_of_slots(entry, weight),
            free=usable.count_free_slots(is_urgent=entry.priority == P0),
            weight=weight,
            now_s=now_s,
        )

    def _longest_wait_s(self, entry: QueueEntry) -> float:
        """Return for how long the oldest task of this class or a more urgent one has been ready."""
        now_ms = self._context.clock.wall_ms()
        due_ms = (lane.oldest.due_ms for lane in self._ready.lanes.values() if lane.priority <= entry.priority)
        return (now_ms - min(due_ms, default=now_ms)) / 1000

    def _share_of_slots(self, entry: QueueEntry, weight: float) -> float:
        """Return this dispatcher's share of the slots. Instances divide them in proportion to the users who wait."""
        users_here = weight + sum(lane.weight for lane in self._ready.lanes.values() if lane.priority <= entry.priority)
        users_elsewhere = sum(
            self._context.others.use(usage.waiting_users(self._pool, priority))
            for priority in range(entry.priority + 1)
        )
        return users_here / (users_here + users_elsewhere)


def _refusal(*, limit: int, here: int, elsewhere: float, of_user: int) -> _Refusal | None:
    """Return why a user may not add a task to a queue or buffer of size `limit`, or None if they may.

    `here`, `elsewhere` and `of_user` count its tasks on this worker, on the other workers, and of this user.
    """
    if not here:
        return None
    size = here + round(elsewhere)
    room = limit - size
    if room > 0 and of_user < ROOM_FACTOR * room:
        return None
    # A queue that many users have nearly filled also refuses small users, so blame only one with over half of it.
    return _Refusal(size=size, has_room_for_others=room > 0, is_users_fault=room > 0 and 2 * of_user > limit)


def _queue_full(subject: str, refusal: _Refusal, *, unit: str, advice: str) -> QueueFull:
    for_whom = " for this user" if refusal.has_room_for_others else ""
    message = f"{subject} is full{for_whom} ({refusal.size} {unit}); {advice}"
    return QueueFull(message, is_user_limit=refusal.is_users_fault)
