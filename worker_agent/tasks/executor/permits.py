"""Share something that is scarcer than slots, such as sandboxes, among the attempts of an instance.

The rules are those of owners/slots.py. The most urgent class goes first, and then the user with the fewest permits.
A fifth is kept for users who have none, and half for attempts that are not waiting out a provider's outage.

Invariant: an attempt that waits, as for a child, does not count. Otherwise parents could keep their children from
ever starting.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from worker_agent.tasks.executor.owners.slots import SLOTS_PER_KEPT_SLOT


@dataclass(eq=False, frozen=True, kw_only=True)
class Claimant:
    """An attempt that needs a permit."""

    user: str
    priority: int
    """The task's priority class. A lower number is more urgent."""
    is_waiting: Callable[[], bool]
    awaits_provider: Callable[[], bool] = lambda: False
    has_started: Callable[[], bool] = lambda: True
    """Whether its handler has been called. Before that, it may wait for a process or a quota."""


class Permits:
    """A semaphore for attempts, which grants permits by priority and then fairly among users.

    An attempt's permit does not count while the attempt waits, so call `grant` whenever a holder begins to wait.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._unkept = limit - limit // SLOTS_PER_KEPT_SLOT
        self._holders: set[Claimant] = set()
        self._queue: dict[Claimant, asyncio.Future[None]] = {}
        """The attempts waiting for a permit, in arrival order, each with a future that is resolved at the grant."""

    @property
    def has_queue(self) -> bool:
        """Whether an attempt is waiting for a permit."""
        return bool(self._queue)

    def count_running(self) -> int:
        """Return the number of holders whose handlers have started and are not waiting."""
        return sum(each.has_started() and not each.is_waiting() for each in self._holders)

    def resize(self, *, base: int, extra: int) -> None:
        """Set the number of permits to `base + extra`, without revoking any.

        A fifth of `extra` is reserved for P0, for tasks without a user, and for users who hold no permit.
        """
        self.limit = base + extra
        self._unkept = self.limit - extra // SLOTS_PER_KEPT_SLOT
        self.grant()

    def request(self, claimant: Claimant) -> asyncio.Future[None] | None:
        """Request a permit.

        Return None if it is granted at once, or else a future that is resolved when it is. Call `release` in either
        case.
        """
        if claimant in self._holders or (not self._queue and len(self._holders) < self._unkept):
            self._holders.add(claimant)
            return None
        granted = self._queue.setdefault(claimant, asyncio.get_running_loop().create_future())
        self.grant()
        return None if granted.done() else granted

    def release(self, claimant: Claimant) -> None:
        """Give back a permit, or withdraw the request for one. Idempotent."""
        self._queue.pop(claimant, None)
        if claimant in self._holders:
            self._holders.remove(claimant)
            self.grant()

    def may_await_provider(self, claimant: Claimant) -> bool:
        """Return whether an attempt may wait out a provider's outage, and keep any permit that it has meanwhile."""
        if claimant not in self._holders or claimant.awaits_provider():
            return True
        return sum(each.awaits_provider() for each in self._holders) < self.limit // 2

    def grant(self) -> None:
        """Give the free permits to the next claimants."""
        if not self._queue:
            return
        used = Counter(each.user for each in self._holders if not each.is_waiting())
        while used.total() < self.limit:
            candidates = list(self._queue)
            if used.total() >= self._unkept:
                candidates = [each for each in candidates if _may_take_kept(each, used)]
            if not candidates:
                return
            chosen = min(candidates, key=lambda each: (each.priority, used[each.user]))
            used[chosen.user] += 1
            self._holders.add(chosen)
            self._queue.pop(chosen).set_result(None)


def _may_take_kept(claimant: Claimant, used: Counter[str]) -> bool:
    return claimant.priority == TASK_PRIORITY_P0 or not claimant.user or not used[claimant.user]
