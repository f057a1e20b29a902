"""The rules that keep a ready task from a free slot. No I/O.

Invariant: a rule only delays a task. The task stays READY and keeps its place in its lane, and no slot is requested for
it meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6 as BACKGROUND
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.model.cluster import ON_HOLD, ON_HOLD_ADVICE
from coordinator.common.runtime.token_bucket import TokenBucket
from worker_agent.tasks.dispatcher import usage
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.counts import TaskCounts
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.obstacles import Obstacles
from worker_agent.tasks.dispatcher.queues import Lane
from worker_agent.tasks.dispatcher.routing import Routing
from worker_agent.tasks.dispatcher.wait_reason import WaitReason

BACKGROUND_BURST_S = 0.1
"""The burst size of the background rate limit, in seconds of that rate. It keeps late timers from lowering the rate."""
FIRST_TASKS_COUNTED_MAX = 8
"""The count at which `count_first_tasks` stops, which bounds its search through a lane's users.

A low count is enough, because the demand is announced again as those tasks start.
"""


class SlotLimits:
    """Decides whether a pool's ready task may take a free slot. It does not modify the objects that it is given."""

    def __init__(
        self,
        pool: str,
        settings: PoolSettings,
        context: PoolContext,
        *,
        routing: Routing,
        counts: TaskCounts,
        obstacles: Obstacles,
        claims: Collection[Claim],
    ) -> None:
        self._pool = pool
        self._settings = settings
        self._clock = context.clock
        self._others = context.others
        self._pipelines = context.pipelines
        self._hold = context.hold
        self._routing = routing
        self._counts = counts
        self._obstacles = obstacles
        self._claims = claims
        self._background = TokenBucket()
        self.background_at_s = -math.inf
        """When the next background task may start."""

    def hold_reason(self, entry: QueueEntry) -> WaitReason | None:
        """Return why a ready task may not take a free slot, or None."""
        if self._hold.is_on:
            return WaitReason.of(ON_HOLD, detail=ON_HOLD_ADVICE)
        if entry.is_in_outage and self._has_enough_retries():
            return WaitReason.of("half of the slots are already trying a provider again")
        if entry.next_stage and self._pipelines.is_backed_up(entry):
            return WaitReason.of("back pressure: the buffer of the next stage is full")
        if entry.priority == BACKGROUND and self.background_at_s > self._clock.monotonic():
            rate = self._settings.background_per_s
            return WaitReason.of(f"the background queue is limited to {rate:g} tasks per second")
        return None

    def is_rate_limited(self, lane: Lane, now_s: float) -> bool:
        """Return whether a lane waits for a provider or a rate limit, so that more instances would not help."""
        if lane.key.is_in_outage:
            return self._routing.usable_slots() > 0
        if lane.priority != BACKGROUND:
            return False
        # The rate limit lifts for a moment before each claim, so allow a margin. If a lane waits for slots instead,
        # the bucket fills up.
        margin = max(0.0, BACKGROUND_BURST_S * self._background_per_s() / 2 - 1)
        return self._background.delay_s(now_s, self._background.taken + margin) > 0

    # Outages

    def slots_in_outage(self) -> int:
        """Return how many running tasks try a provider again, in a new attempt or from inside a step."""
        in_place = {claim.entry for claim in self._claims if claim.report.provider_fault}
        return len(self._obstacles.retrying | in_place)

    def _has_enough_retries(self) -> bool:
        """Return whether the retries of tasks in an outage hold half of the slots. The rest is kept for other tasks."""
        if not self._obstacles.retrying:  # Calls that wait in place must not shut out the retries of another provider.
            return False
        in_outage = self.slots_in_outage() + self._others.use(usage.slots_in_outage(self._pool))
        return in_outage >= self._routing.usable_slots() // 2

    # The slots that instances keep for users who have nothing running; see ../executor/owners/slots.py

    def is_additional(self, entry: QueueEntry) -> bool:
        """Return whether a ready task may not use a kept slot, because its user holds another slot of the pool."""
        if not entry.user or entry.user not in self._counts.busy_by_user:
            return False
        return entry.priority != P0 and not entry.is_resident

    def count_first_tasks(self, lane: Lane) -> int:
        """Count a lane's tasks that may use the slots kept for users with nothing running.

        The result is at most FIRST_TASKS_COUNTED_MAX.
        """
        count = 0
        for user in lane.users.values():
            tasks = user.lanes[lane]
            if not user.name or lane.priority == P0:
                count += len(tasks)
            elif not self.is_additional(next(iter(tasks))):
                count += 1  # The user's next task would be additional.
            if count >= FIRST_TASKS_COUNTED_MAX:
                return FIRST_TASKS_COUNTED_MAX
        return count

    # The background class

    def on_background_claim(self, now_s: float) -> None:
        """Count a started background task against the rate."""
        per_s = self._background_per_s()
        self._background.set_rate(now_s, per_s, burst=BACKGROUND_BURST_S * per_s)
        self._background.take(now_s)
        self.background_at_s = now_s + self._background.delay_s(now_s)

    def _background_per_s(self) -> float:
        """Return this dispatcher's rate of background tasks. The dispatchers that have any share the rate equally."""
        dispatchers = 1 + self._others.use(usage.background_dispatchers(self._pool))
        return self._settings.background_per_s / dispatchers
