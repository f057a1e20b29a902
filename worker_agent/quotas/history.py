"""The usage history: sums of model calls by UTC day. Pure.

Its rows are committed with the settlement that changes them, so a call is counted exactly once. Each call is added to
three rows, so that the common questions read few of them:

    usage/days/DAY/0:/TASK/MODEL           all users together
    usage/users/DAY/LENGTH:USER/TASK/MODEL
    usage/months/MONTH/LENGTH:USER//

A value is a JSON array of the fields of ModelUsage. The current month and the twelve before it are kept.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from datetime import date, timedelta
from itertools import groupby
from typing import NamedTuple

from coordinator.api.v1.quota_pb2 import GetUsageHistoryRequest, ModelUsage, UsageGroup
from coordinator.common.model import check_key
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.quotas.model import USD_DIGITS, check_amount, check_choice
from coordinator.features.quotas.usage import COUNTERS, DIMENSIONS, ERASED_USER
from worker_agent.quotas.account import DAY_MS

DAYS, USERS, MONTHS = FAMILIES = ("usage/days/", "usage/users/", "usage/months/")

Counts = Sequence[float]
"""In the order of COUNTERS."""
NOTHING: Counts = (0,) * len(COUNTERS)


class Labels(NamedTuple):
    """What a call is counted under, in the order of DIMENSIONS."""

    day: str
    user: str
    task: str
    model: str


def day_of(unix_ms: int) -> date:
    """Return the UTC date of a time."""
    return date(1970, 1, 1) + timedelta(unix_ms // DAY_MS)


def first_kept_day(today: date) -> date:
    """Return the start of the history."""
    return date(today.year - 1, today.month, 1)


def read_counts(usage: ModelUsage) -> Counts:
    """Return the fields of a message. Raises InvalidRequest."""
    counts = [getattr(usage, name) for name in COUNTERS]
    for name, count in zip(COUNTERS, counts, strict=True):
        check_amount(name, count)
    return counts


def combine(first: Counts, second: Counts, sign: int = 1) -> Counts:
    """Add or subtract counts."""
    return [round(a + sign * b, USD_DIGITS) for a, b in zip(first, second, strict=True)]


class Changes:
    """What one tick of the ledger adds to the history."""

    def __init__(self) -> None:
        self.added: dict[str, Counts] = {}

    def add(self, labels: Labels, counts: Counts, sign: int = 1) -> None:
        """Count calls, or with a `sign` of -1 take them back."""
        day, user, task, model = labels
        for key in (
            f"{_prefix(DAYS, day, '')}{task}/{model}",
            f"{_prefix(USERS, day, user)}{task}/{model}",
            f"{_prefix(MONTHS, day[:7], user)}/",
        ):
            self.added[key] = combine(self.added.get(key, NOTHING), counts, sign)

    def anonymize(self, rows: Iterable[tuple[str, bytes]]) -> None:
        """Move stored rows from under USERS to ERASED_USER."""
        for key, row in rows:
            self.add(labels := _parse_key(key), counts := json.loads(row), -1)
            self.add(labels._replace(user=ERASED_USER), counts)

    def rows(self, stored: Sequence[bytes | None]) -> dict[str, bytes | None]:
        """Return the rows to write, given the stored ones for the keys of `added`. None deletes one without calls."""
        rows: dict[str, bytes | None] = {}
        for (key, added), row in zip(self.added.items(), stored, strict=True):
            counts = combine(json.loads(row) if row else NOTHING, added)
            rows[key] = json.dumps(counts, separators=(",", ":")).encode() if counts[0] > 0 else None
        return rows


def expired_keys(keys: Iterable[str], today: date) -> list[str]:
    """Return those keys of the history that are no longer kept."""
    month = first_kept_day(today).isoformat()[:7]
    return [key for key in keys if _parse_key(key).day < month]


def plan(request: GetUsageHistoryRequest, today: date) -> list[str]:
    """Return the prefixes of the rows that answer a query, in order. Raises InvalidRequest."""
    for name in request.by:
        check_choice("grouping", name, DIMENSIONS)
    since, until = _parse_day(request.since, date.min), _parse_day(request.until, date.max)
    if since > until:
        raise InvalidRequest(f"the period starts on {since}, after its end on {until}; swap them")
    first = max(since, first_kept_day(today))
    days = [first + timedelta(offset) for offset in range((min(until, today) - first).days + 1)]
    if request.user:
        check_key(request.user, "user")
        return [_prefix(USERS, day.isoformat(), request.user) for day in days]
    if "user" not in request.by:
        return [f"{DAYS}{day}/" for day in days]
    prefixes = []
    for start, group in groupby(days, lambda day: day.replace(day=1)):
        end = (start + timedelta(31)).replace(day=1) - timedelta(1)
        is_whole = set(request.by) == {"user"} and since <= start and end <= until
        prefixes += [f"{MONTHS}{start:%Y-%m}/"] if is_whole else [f"{USERS}{day}/" for day in group]
    return prefixes


class Sums:
    """Adds up stored rows by some of the DIMENSIONS."""

    def __init__(self, by: Iterable[str]) -> None:
        self._by = tuple(set(by))
        self._sums: dict[tuple[str, ...], Counts] = {}

    def add(self, rows: Iterable[tuple[str, bytes]]) -> None:
        """Add a page of rows."""
        for key, row in rows:
            labels, counts = _parse_key(key), json.loads(row)
            group = tuple(getattr(labels, name) for name in self._by)
            self._sums[group] = [a + b for a, b in zip(self._sums.get(group, NOTHING), counts, strict=True)]

    def groups(self) -> list[UsageGroup]:
        """Return the sums."""
        return [
            UsageGroup(
                **dict(zip(self._by, group, strict=True)), usage=ModelUsage(**dict(zip(COUNTERS, counts, strict=True)))
            )
            for group, counts in self._sums.items()
        ]


def _prefix(family: str, period: str, user: str) -> str:
    return f"{family}{period}/{len(user)}:{user}/"  # A user's id may contain slashes.


def _parse_key(key: str) -> Labels:
    _, _, period, rest = key.split("/", 3)
    length, _, rest = rest.partition(":")
    return Labels(period, rest[: int(length)], *rest[int(length) + 1 :].split("/", 1))


def _parse_day(text: str, default: date) -> date:
    try:
        return date.fromisoformat(text) if text else default
    except ValueError:
        raise InvalidRequest(f"invalid date {text[:40]!r}; use YYYY-MM-DD") from None
