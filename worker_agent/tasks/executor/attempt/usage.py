"""Charge an attempt's use of the disk, the network and the CPU to its user, and make it wait for the user's rates.

Invariant: use is charged after it has happened, and never refused. A user over a limit is only slowed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from coordinator.common.model import Clock
from coordinator.fleet.quotas.model import AMOUNT_MAX, MEASURED
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.tasks.quotas.rates import Rates

PAUSE_S_MAX = 0.25
"""A long wait is split into pauses of at most this length, because the rate limit can be raised meanwhile."""


class AttemptUsage:
    """Charges an attempt's CPU, disk and network use to its user, and throttles it.

    Implements the sandbox's `Payer`.
    """

    def __init__(
        self,
        *,
        user: str,
        rates: Rates,
        recorded: RecordedMetrics,
        clock: Clock,
        grant: Callable[[], bytes],
        log: Callable[[str], None],
        on_delay: Callable[[float], None],
    ) -> None:
        """`on_delay` is called with the seconds for which the attempt is about to be throttled."""
        self.user = user
        self.exempt_until_s = 0.0
        """Until this monotonic time, programs are not slowed. A resident that is slowed in its start can time out."""
        self._rates = rates
        self._recorded = recorded
        self._clock = clock
        self._grant = grant
        self._log = log
        self._on_delay = on_delay
        self._slowed_by: set[str] = set()
        """The resources whose throttling has already been mentioned in the task's log."""
        self._delayed_until_s = 0.0

    def log(self, text: str) -> None:
        """Add a line to the task's log."""
        self._log(text)

    def throttle(self, amounts: dict[str, float], pause_s: float) -> bool:
        """Charge a sandbox's use, given by resource name. Return whether its programs must pause for `pause_s`."""
        if self._clock.monotonic() < self.exempt_until_s:
            return False
        self._add(amounts)
        buckets = self._rates.buckets(self.user).by_resource
        now_s = self._clock.monotonic()
        exceeded = [resource for resource in amounts if pause_s and buckets[resource].delay_s(now_s)]
        for resource in exceeded:
            self._note_pause(resource, pause_s)
        return bool(exceeded)

    async def pay(self, resource: str, amount: float) -> None:
        """Charge the use of a resource in `MEASURED`, and wait until the use so far is within the user's rate limit."""
        self._add({resource: amount})
        # Wait only for the use up to here, so that the user's later use cannot delay this call forever.
        position = self._rates.buckets(self.user).by_resource[resource].taken
        while True:
            delay_s = self._rates.buckets(self.user).by_resource[resource].delay_s(self._clock.monotonic(), position)
            if not delay_s:
                return
            pause_s = min(delay_s + 0.001, PAUSE_S_MAX)
            self._note_pause(resource, pause_s)
            await asyncio.sleep(pause_s)

    def _add(self, amounts: dict[str, float]) -> None:
        used = {name: amount for name, amount in amounts.items() if 0 < amount < AMOUNT_MAX}
        if used:
            self._rates.add(self.user, used, self._grant())
            self._recorded.add(("", f"task_{name}_per_min", amount, 1) for name, amount in used.items())

    def _note_pause(self, resource: str, pause_s: float) -> None:
        if resource not in self._slowed_by:
            self._slowed_by.add(resource)
            limit = MEASURED[resource].limit
            self.log(f"[this user is being slowed to the limit {limit}; see `clusterctl quota show`]")
        now_s = self._clock.monotonic()
        until_s = now_s + pause_s
        added_s = until_s - max(now_s, self._delayed_until_s)  # Concurrent pauses count once.
        if added_s > 0:
            self._delayed_until_s = until_s
            self._recorded.add([("", "user_slowed_s_per_min", added_s, 1)])
            self._on_delay(added_s)
