"""Refuse the interactive turns that an overloaded pool could not start in time. Pure. See ../../load/README.md.

Invariant: a turn is refused only if no slot is free for it, and it would queue behind more tasks than its class has
just started. So an idle pool refuses nothing however slow it is, and neither does one that is scaling up from zero.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque

from cachetools import TTLCache

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.common.model.errors import TooBusy
from coordinator.features.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.deadlines import Forecast
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.limits import SlotLimits
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.dispatcher.routing import Routing

BUSY_MESSAGE = "The service is busy right now. Please try again in a few seconds."
QUEUE_SLA_SHARE = 0.25
"""The share of its SLA that a turn is expected to queue at most. The rate of starts can halve from one second to the
next, and the turn must then still start in time."""
QUEUE_MIN = 3
"""Fewer tasks ahead are no evidence of anything."""
STARTS_KEPT = 1_024
RETRY_AFTER_S_MIN = 1.0
RETRY_AFTER_S_MAX = 3.0
RETRIES_S = 5.0
"""A user's refusals within this time count as one turn of demand."""
REFUSED_USERS_MAX = 10_000


class Shedding:
    """Decides which turns one pool refuses. It changes nothing but the metrics."""

    def __init__(
        self, context: PoolContext, *, routing: Routing, limits: SlotLimits, forecast: Forecast, meter: LoadMeter
    ) -> None:
        self._context = context
        self._routing = routing
        self._limits = limits
        self._forecast = forecast
        self._meter = meter
        self._starts_s = defaultdict[Priority, deque[float]](lambda: deque(maxlen=STARTS_KEPT))
        self._refused_users = TTLCache[str, bool](REFUSED_USERS_MAX, RETRIES_S, timer=context.clock.monotonic)

    def on_claim(self, entry: QueueEntry, now_s: float) -> None:
        """Count a task that has got a slot."""
        self._starts_s[entry.priority].append(now_s)

    def check(self, entry: QueueEntry, *, in_line: int) -> None:
        """Raise TooBusy unless a new turn may queue. `in_line` counts its user's tasks that must finish before it."""
        if entry.priority == P0:
            return
        offers = [offer for offer in self._routing.usable_for(entry) if offer.status.slots]
        if not any(offer.status.is_elastic for offer in offers):  # An app that names its slots has asked for a queue.
            return
        is_additional = self._limits.is_additional(entry)
        has_slot = any(offer.free_slots(is_urgent=False, is_additional=is_additional) > 0 for offer in offers)
        if has_slot and not self._limits.is_at_running_limit(entry):
            return

        rivals = frozenset.intersection(*{offer.names for offer in offers})
        queued = self._forecast.count_ahead(entry, rivals=rivals, weight=self._context.user_weight(entry.user))
        if queued + in_line < QUEUE_MIN + self._count_recent_starts(entry.priority):
            return
        if entry.user not in self._refused_users:
            self._meter.on_refused(entry)
            if entry.user:
                self._refused_users[entry.user] = True
        # The jitter is added here, so that clients which only obey Retry-After do not return together either.
        raise TooBusy(BUSY_MESSAGE, retry_after_s=self._context.rng.uniform(RETRY_AFTER_S_MIN, RETRY_AFTER_S_MAX))

    def _count_recent_starts(self, priority: Priority) -> int:
        starts_s = self._starts_s[priority]
        since_s = self._context.clock.monotonic() - QUEUE_SLA_SHARE * CLASSES[priority].sla_s
        return len(starts_s) - bisect_left(starts_s, since_s)
