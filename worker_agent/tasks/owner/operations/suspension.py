"""Suspend and resume a user. No I/O.

One of the user's task rows says that the user is suspended, so it moves and fails over with the tasks. While it
exists, `Placement.release` holds tasks back instead of queueing them, their time to live does not run, and no schedule
is visited. Tasks are still accepted, so that no event is lost. `Caller.check_access` refuses tokens.
"""

from __future__ import annotations

from operator import attrgetter

from coordinator.api.v1.dispatch_pb2 import AttemptNotice
from coordinator.common.model.clock import Clock
from coordinator.common.model.keys import SUSPENDED_KEY
from worker_agent.cluster.state.generation import being_erased
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.schedules import Schedules, names_of
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscribers

_RELEASED_PHASES = (Phase.READY, Phase.THROTTLED, Phase.STALLED, Phase.WAKING)
"""The phases from which a task could start without another check for suspension in `Placement.release`."""


class Suspension:
    """Suspends and resumes the users of one shard."""

    def __init__(
        self, clock: Clock, *, table: TaskTable, placement: Placement, schedules: Schedules, subscribers: Subscribers
    ) -> None:
        self._clock = clock
        self._table = table
        self._placement = placement
        self._schedules = schedules
        self._subscribers = subscribers

    def set_suspended(self, tenant: Tenant, is_suspended: bool) -> None:
        """Suspend or resume a tenant's user. Raises Overloaded during an erasure."""
        if tenant.generation.is_erasing:
            raise being_erased(tenant.user)
        if is_suspended and not tenant.is_suspended:
            self._suspend(tenant)
        elif tenant.is_suspended and not is_suspended:
            self._resume(tenant)

    def _suspend(self, tenant: Tenant) -> None:
        tenant.is_suspended = True
        tenant.put(SUSPENDED_KEY, b"1")
        self._schedules.leave_loops(tenant)
        for entry in self._table.entries_of(tenant):
            if entry.attempt:
                entry.attempt.notify(AttemptNotice(must_leave=True))
            elif entry.phase in _RELEASED_PHASES:
                self._placement.move(entry, Phase.HELD)
        for subscriber in self._subscribers.of(tenant):
            subscriber.wake()  # Its stream then checks the caller's access again.

    def _resume(self, tenant: Tenant) -> None:
        tenant.is_suspended = False
        tenant.put(SUSPENDED_KEY, None)
        tenant.resumed_ms = self._clock.wall_ms()
        held = [each for each in self._table.entries_of(tenant) if each.phase is Phase.HELD]
        for entry in sorted(held, key=attrgetter("sequence")):
            self._placement.release(entry)
        for name in names_of(tenant):
            self._schedules.touch(tenant, name)
