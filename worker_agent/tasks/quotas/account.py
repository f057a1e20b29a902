"""The counters of one user, instance or cluster. No I/O.

Every limit is checked the same way: charged + held + requested <= limit. For a rate, the charged amount drains at that
rate and the limit is the burst. Held amounts do not drain, so a reservation can be used late without an overshoot.

A user's own budgets hold the most that each open call can cost. Rates and shared limits hold only its usual cost, or a
few calls with documents would stop everybody.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import lru_cache
from typing import NamedTuple

from msgspec import json

from coordinator.common.model.clock import CLOCK_STEP_MS_MIN
from coordinator.fleet.quotas.model import (
    CONSUMABLES,
    GAUGES,
    MEASURED,
    OTHER_USD_PER_DAY,
    UNCACHED_BUDGETS,
    UNPRICED_PER_DAY,
    USD_DIGITS,
    has_counter,
)
from coordinator.fleet.quotas.policy import Amounts, Subject
from worker_agent.tasks.quotas.charges import CACHED_TOKENS, MARGINS, OTHER_USD, UNPRICED_TOKENS
from worker_agent.tasks.quotas.history import DAY_MS

HELD_RETRY_MS = 500
"""The delay when only open reservations are in the way, because they may be settled at any time."""

_COUNTERS: dict[str, tuple[str, ...]] = {name: (name,) for name in GAUGES}
"""The limits that each resource counts against."""
_COUNTERS |= {name: (f"{name}_burst", f"{name}_per_day", f"{name}_per_month") for name in CONSUMABLES}
_COUNTERS |= {name: (f"{name}_per_day", f"{name}_per_month") for name in MEASURED}
# Only the reply tells how much of a prompt was cached, so a reservation counts in full against these too.
_COUNTERS["tokens"] += UNCACHED_BUDGETS
_COUNTERS[UNPRICED_TOKENS] = (UNPRICED_PER_DAY,)
_COUNTERS[OTHER_USD] = (OTHER_USD_PER_DAY,)
_RATES = {f"{name}_burst": f"{name}_per_min" for name in CONSUMABLES}
"""For each burst, the limit that says how fast its counter drains."""
_MONEY = frozenset({"usd", OTHER_USD, MARGINS["usd"]})


class Shortage(NamedTuple):
    """A limit that a requested amount would exceed, with the current usage and the time to wait."""

    delay_ms: float
    """Milliseconds to wait before trying again, or infinity if the limit can never allow the amount."""
    subject: Subject
    limit_name: str
    limit: float
    usage: float
    amount: float


def rounded(resource: str, amount: float) -> float:
    """Round a sum, so that holding and releasing fractions returns to zero."""
    if amount % 1 == 0:  # Most are whole, and `round` is slow because it converts to decimal digits.
        return amount
    return round(amount, USD_DIGITS if resource in _MONEY else 6)


@lru_cache(64)
def month_end_ms(day: int) -> int:
    """Return the end of the UTC month that contains a day, which is counted from the epoch."""
    date = datetime.fromtimestamp(day * DAY_MS / 1000, UTC)
    next_month = datetime(date.year + date.month // 12, date.month % 12 + 1, 1, tzinfo=UTC)
    return 1000 * int(next_month.timestamp())


class Account:
    """The quota counters of one subject (a user, an instance or the cluster), with its current limits."""

    __slots__ = ("charged", "held", "limits", "subject", "time_ms")

    time_ms: int
    """The Unix time in ms up to which the counters have been drained and reset.

    It decreases only with a step of the clock, so that ledger hosts whose clocks differ refill nothing twice.
    """
    charged: dict[str, float]
    """By limit name, the used amount that still counts against the limit."""
    held: dict[str, float]
    """By resource, the reserved amount. Invariant: the sum over the subject's open reservations, without zeros."""

    def __init__(self, subject: Subject, limits: Amounts, row: bytes | None) -> None:
        self.subject = subject
        self.limits = limits
        self.time_ms, self.charged, self.held = json.decode(row) if row else (0, {}, {})

    def encode(self) -> bytes | None:
        """Return the row to store, or None if all counters are zero."""
        if not self.charged and not self.held:
            return None
        return json.encode((self.time_ms, self.charged, self.held))

    def follow_step_back(self, now_ms: int) -> bool:
        """Reset `time_ms` to `now_ms` if the clock was set back, and return whether it was.

        Without the reset, no rate counter would drain until the clock had caught up.
        """
        was_set_back = now_ms + CLOCK_STEP_MS_MIN <= self.time_ms
        if was_set_back:
            self.time_ms = now_ms
        return was_set_back

    def advance(self, now_ms: int) -> None:
        """Drain the rate counters, and reset the budgets whose period has ended."""
        if now_ms <= self.time_ms:
            return
        elapsed_ms = now_ms - self.time_ms
        is_new_day = now_ms // DAY_MS > self.time_ms // DAY_MS
        for name, value in list(self.charged.items()):
            if name in _RATES:
                value -= self.limits.get(_RATES[name], math.inf) * elapsed_ms / 60_000
            elif is_new_day and now_ms >= self._period_end_ms(name):
                value = 0
            if value > 0:
                self.charged[name] = value
            else:
                del self.charged[name]
        self.time_ms = now_ms

    def charge(self, amounts: Amounts) -> None:
        """Count resources as used, even beyond their limits. A negative amount corrects a charge."""
        for resource, amount in amounts.items():
            if resource in GAUGES or resource == CACHED_TOKENS:
                continue
            for name in _COUNTERS[resource]:
                if name in _RATES and name not in self.limits:
                    continue  # Without a rate, it would drain at once.
                change = amount
                if name in UNCACHED_BUDGETS:
                    change -= amounts.get(CACHED_TOKENS, 0)
                if change:
                    total = self.charged.get(name, 0) + change
                    self.charged[name] = total if total > 0 else 0

    def hold(self, amounts: Amounts) -> None:
        """Add a reservation's amounts."""
        for resource, amount in amounts.items():
            total = rounded(resource, self.held.pop(resource, 0) + amount)
            if total > 0:
                self.held[resource] = total

    def release(self, amounts: Amounts) -> None:
        """Remove a reservation's amounts."""
        self.hold({resource: -amount for resource, amount in amounts.items()})

    def available(self, resource: str) -> float:
        """Return how much of a resource the tightest limit has left."""
        return min(self._capacity(name) - self._usage(resource, name) for name in _COUNTERS[resource])

    def shortages(self, amounts: Amounts, *, counts_margins: bool) -> Iterator[Shortage]:
        """Yield each limit that the amounts would exceed.

        With `counts_margins`, open calls count against a user's own budgets at their maximum cost. Otherwise they count
        at their usual cost.
        """
        for resource, amount in amounts.items():
            for name in _COUNTERS[resource]:
                if name not in self.limits or not has_counter(self.subject.scope, name):
                    continue
                limit = self._capacity(name)
                held = self._held(resource, name) if counts_margins else self.held.get(resource, 0)
                usage = self.charged.get(name, 0) + held
                if usage + amount <= limit:
                    continue
                excess = rounded(resource, usage + amount - limit)
                if excess > 0:
                    delay_ms = math.inf if amount > limit else self._delay_ms(resource, name, excess, held=held)
                    yield Shortage(delay_ms, self.subject, limit_name=name, limit=limit, usage=usage, amount=amount)

    def usage(self) -> dict[str, float]:
        """Return what counts against each limit, without zeros."""
        usage = {}
        for resource, names in _COUNTERS.items():
            for name in names:
                is_unlimited_rate = name in _RATES and name not in self.limits
                value = self._usage(resource, name)
                if value and not is_unlimited_rate and has_counter(self.subject.scope, name):
                    usage[name] = value
        return usage

    def _usage(self, resource: str, name: str) -> float:
        return self.charged.get(name, 0) + self._held(resource, name)

    def _held(self, resource: str, name: str) -> float:
        held = self.held.get(resource, 0)
        is_own_budget = self.subject.scope == "user" and name not in _RATES
        if is_own_budget and resource in MARGINS:
            held += self.held.get(MARGINS[resource], 0)
        return held

    def _capacity(self, name: str) -> float:
        if name in _RATES:
            rate_per_min = self.limits.get(_RATES[name])
            if rate_per_min is None:
                return math.inf
            if rate_per_min == 0:  # It allows nothing, whatever the burst.
                return 0
        return self.limits.get(name, math.inf)

    def _delay_ms(self, resource: str, name: str, excess: float, *, held: float) -> float:
        """Return the milliseconds to wait before retrying a request that exceeds the limit `name` by `excess`.

        Up to `held` of the excess is only reserved, and may be released at any moment.
        """
        charged_excess = rounded(resource, excess - held)
        if name not in _RATES:
            if charged_excess > 0:
                return self._period_end_ms(name) - self.time_ms
            return HELD_RETRY_MS

        rate_per_min = self.limits[_RATES[name]]
        if not rate_per_min:
            return math.inf
        earliest_ms = charged_excess * 60_000 / rate_per_min
        latest_ms = excess * 60_000 / rate_per_min
        delay_ms = max(earliest_ms, min(latest_ms, HELD_RETRY_MS))
        return min(delay_ms, 365 * DAY_MS)  # A tiny rate must not overflow the response.

    def _period_end_ms(self, name: str) -> int:
        day = self.time_ms // DAY_MS
        return (day + 1) * DAY_MS if name.endswith("_per_day") else month_end_ms(day)
