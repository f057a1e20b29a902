"""Keep tasks and schedules going when the cluster's clock jumps forward or backward (a *step*). No I/O.

Stored times are absolute, but a deadline, a time to live and a retry's delay stand for durations.

- A forward step is not time that a task has used. Deadlines move with it, and every time to live starts again.
- After a backward step, the tasks in memory that were due, or about to be retried, are due. Each schedule is visited,
  and starts again from the present if it is ahead (see `schedules.status.rewind`).

A worker that has restarted since a backward step learns of it from the leader, whose log is then ahead of its clock.
"""

from __future__ import annotations

from weakref import WeakSet

from coordinator.common.model.clock import CLOCK_STEP_MS_MIN
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.requests import RewindSchedules


class ClockSteps:
    """Detects jumps of the cluster's clock, and adjusts the times of one worker's tasks and schedules."""

    def __init__(self, context: OwnerContext) -> None:
        self._context = context
        self._offset_ms = 0.0
        """The cluster's time minus the monotonic time, at the last `follow` or `reset`. A clock jump changes it."""
        self._rewound: WeakSet[Owner] = WeakSet()
        self.reset()

    def reset(self) -> None:
        """Measure the next step from the present, so that an earlier change of the clock does not count."""
        clock = self._context.clock
        self._offset_ms = clock.wall_ms() - 1000 * clock.monotonic()

    def note_reached(self, reached_ms: int) -> None:
        """Record a time that the clock has shown before it was set back."""
        self._context.time_reached_ms = max(self._context.time_reached_ms, reached_ms)
        self._rewound.clear()

    def follow(self, owners: list[Owner], *, now_ms: int, monotonic_s: float) -> None:
        """Detect a clock jump since the last call, and adjust the owners' deadlines, due times and schedules.

        An owner that finishes loading after a backward jump is adjusted in the next call.
        """
        context = self._context
        offset_ms = now_ms - 1000 * monotonic_s
        step_ms = round(offset_ms - self._offset_ms)
        self._offset_ms = offset_ms
        if not owners:  # The step may be the first setting of this worker's clock.
            return
        if step_ms >= CLOCK_STEP_MS_MIN:
            context.dispatcher.ttls_restarted_ms = now_ms
            for owner in owners:
                _skip_forward(owner, step_ms)
        elif step_ms <= -CLOCK_STEP_MS_MIN:
            self.note_reached(now_ms - step_ms)

        if now_ms < context.time_reached_ms:
            for owner in owners:
                if owner.shard.is_loaded and owner not in self._rewound:
                    self._rewound.add(owner)
                    _rewind(owner, now_ms)


def _skip_forward(owner: Owner, step_ms: int) -> None:
    for attempt in owner.leases.running:
        if not attempt.offer:
            owner.leases.renew_grant(attempt)
    for entry in owner.table.entries.values():
        if entry.has_deadline:
            row = owner.table.row_of(entry)
            row.task.expires_unix_ms += step_ms
            entry.expires_ms = row.task.expires_unix_ms
            owner.timers.unarmed.append(entry)
            owner.table.save(entry.tenant, row)
            entry.tenant.cut()


def _rewind(owner: Owner, now_ms: int) -> None:
    context = owner.context
    retried_until_ms = context.time_reached_ms + 1000 * context.settings.backoff_s_max
    for entry in owner.table.entries.values():
        is_queued = entry.phase is not Phase.RUNNING and not entry.has_wait
        if is_queued and now_ms < entry.due_ms <= retried_until_ms:
            entry.due_ms = now_ms
            if entry.phase is Phase.DELAYED:
                owner.timers.unarmed.append(entry)
    context.jobs.append(RewindSchedules(owner.shard))
