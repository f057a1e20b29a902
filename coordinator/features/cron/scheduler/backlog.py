"""Give the launches that must wait anyway a bounded share of the masters' time.

In a burst, most due launches find no free slot and are committed as WAITING. Nothing starts sooner if that is done
at full speed. But on slow masters it fills every event loop iteration for many seconds. The leader then reads
heartbeats more slowly than they arrive, its own lease lapses, and the workers give up on it.

Such launches are therefore committed in small rounds, and a full round is followed by a rest of the same length. A
deferred launch is only undecided, so a new leader finds it again. A timely launch that has a slot is never deferred.
If a launch was on time, its deferral is a wait for a slot, and counts towards its start deadline. Other launches that
are found past their deadline follow the job's `catch_up`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from coordinator.common.model import Monotonic
from coordinator.common.model.cron import CronJob

ROUND_LAUNCHES_MAX = 25
"""A master handles a round in one iteration of its loop, and needs about 0.3 ms for each launch."""
REST_S_MAX = 2.0
"""A round may also have been long because the log was stalled."""


class BacklogPacer:
    """Decides when a job may commit a launch as WAITING, and remembers the jobs that may not yet.

    `is_deciding(job_id)` tells whether the job has a scheduling decision in flight.
    """

    def __init__(self, now: Monotonic, is_deciding: Callable[[str], bool]) -> None:
        self._is_deciding = is_deciding
        self._round: set[str] = set()
        self._round_began_at = now
        self._rests_until = now
        self._deferred: set[str] = set()
        self._in_order: list[tuple[int, Monotonic, str]] = []
        """Heap of the jobs in `_deferred`: priority class, time deferred, job id."""

    @property
    def next_round_at(self) -> Monotonic | None:
        """When `take_deferred` has more jobs. None if there are none, or a round must be committed first."""
        return self._rests_until if self._deferred and not self._round else None

    def admit(self, now: Monotonic, job: CronJob) -> bool:
        """Add the job to the current round, or return False and keep it for `take_deferred`."""
        if job.id in self._round:
            return True
        if self._count_room(now):
            if not self._round:
                self._round_began_at = now
            self._round.add(job.id)
            return True
        if job.id not in self._deferred:
            self._deferred.add(job.id)
            heapq.heappush(self._in_order, (job.spec.priority_class, now, job.id))
        return False

    def take_deferred(self, now: Monotonic) -> list[str]:
        """End the round if it is committed, and return the deferred jobs that have room now, most urgent first."""
        if self._round and not any(map(self._is_deciding, self._round)):
            if len(self._round) == ROUND_LAUNCHES_MAX:
                self._rests_until = Monotonic(now + min(now - self._round_began_at, REST_S_MAX))
            self._round.clear()
        count = min(self._count_room(now), len(self._in_order))
        job_ids = [heapq.heappop(self._in_order)[-1] for _ in range(count)]
        self._deferred.difference_update(job_ids)
        return job_ids

    def _count_room(self, now: Monotonic) -> int:
        return 0 if now < self._rests_until else ROUND_LAUNCHES_MAX - len(self._round)
