"""Stagger late launches to avoid a burst after an outage.

There are two cluster-wide throttles. One is for catch-up launches. The other is for launches that are more than
ON_TIME_MS late but within their start deadline; without it, everything due during a one-minute outage would start at
once. They are separate so that a launch that is seconds late does not queue behind hours of catch-up.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.cron import Launch
from coordinator.common.runtime.token_bucket import TokenBucket
from coordinator.core.machine.state import State
from coordinator.features.cron.machine.tables import JOBS, unfinished_launches
from coordinator.features.cron.scheduler.overlap import is_only_late, is_throttled

ON_TIME_MS = 5_000
"""Launches up to this late are not throttled. A failover takes 1 to 3 s, and throttling its backlog at 100 jobs per
second would take ten times as long. Workers would have started those launches within these 5 s anyway.
"""


def split_late(state: State) -> tuple[list[Launch], list[Launch]]:
    """Return the throttled launches as (late but within the deadline, catch-up)."""
    late: list[Launch] = []
    catch_up: list[Launch] = []
    for launch in unfinished_launches(state):
        if is_throttled(launch) and launch.job_id in JOBS.of(state):
            (late if is_only_late(JOBS.of(state)[launch.job_id].spec, launch) else catch_up).append(launch)
    return late, catch_up


class StartThrottle:
    """Allocates start times 1/`per_s` seconds apart.

    It uses the monotonic clock, so wall clock steps neither bunch nor delay starts. A new leader continues after the
    latest start time among the launches that are still throttled.
    """

    def __init__(self, launches: Iterable[Launch], per_s: float, now: Monotonic, wall: WallMs) -> None:
        self._bucket = TokenBucket(per_s, burst=0)
        latest_ms = max((launch.not_before_ms for launch in launches if is_throttled(launch)), default=None)
        if latest_ms is not None:
            starts_ahead = (latest_ms - wall) / 1_000 * per_s + 1
            self._bucket.take(now, max(0, starts_ahead))

    def take(self, now: Monotonic, wall: WallMs) -> WallMs:
        """Reserve the next start time. It is rounded up to preserve the spacing."""
        wait_s = self._bucket.take(now)
        return WallMs(wall + math.ceil(round(wait_s * 1_000, 3)))

    def take_before(self, now: Monotonic, wall: WallMs, until_ms: WallMs) -> WallMs:
        """Reserve the next start time, or return `until_ms` without a reservation if that is earlier."""
        if self._bucket.delay_s(now) > (until_ms - wall) / 1_000:
            return until_ms
        return self.take(now, wall)
