"""The usage history: sums of paid calls by UTC day. No I/O.

Its rows are committed with the settlement that changes them, so a call is counted exactly once. Each call is added to
three rows, so that the common questions read few of them:

    usage/days/DAY/0:/TASK/MODEL           all users together
    usage/users/DAY/LENGTH:USER/TASK/MODEL
    usage/months/MONTH/LENGTH:USER//

A value is a JSON array of the fields of ModelUsage. The current month and the twelve before it are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import date, timedelta
from itertools import groupby
from operator import add, attrgetter
from typing import NamedTuple

from msgspec import json

from coordinator.api.v1.quota_pb2 import GetUsageHistoryRequest, ModelUsage, UsageGroup
from coordinator.common.model import check_key
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.quotas.model import USD_DIGITS, check_amount, check_choice
from coordinator.fleet.quotas.usage import COUNTERS, DIMENSIONS, ERASED_USER

DAY_MS = 86_400_000
DAYS = "usage/days/"
USERS = "usage/users/"
MONTHS = "usage/months/"
FAMILIES = (DAYS, USERS, MONTHS)


class Counts(NamedTuple):
    """The fields of ModelUsage, in the order in which they are stored."""

    calls: float = 0
    input_tokens: float = 0
    cached_tokens: float = 0
    output_tokens: float = 0
    cost_usd: float = 0
    unpriced_calls: float = 0
    estimated_calls: float = 0

    def plus(self, other: Sequence[float]) -> Counts:
        """Return the field-by-field sum. It is rounded, so that adding and then subtracting a call leaves zero."""
        totals = map(add, self, other, strict=False)
        return Counts._make([round(total, USD_DIGITS) if total % 1 else total for total in totals])

    def negated(self) -> Counts:
        """Return the counts with every sign reversed, for subtracting them with `plus`."""
        return Counts(*[-count for count in self])


NOTHING = Counts()
_get_counters = attrgetter(*COUNTERS)


class Labels(NamedTuple):
    """The day, user, handler and model under which a call is counted, in the order of DIMENSIONS."""

    day: str
    user: str
    task: str
    model: str


def day_of(unix_ms: int) -> date:
    """Return the UTC date of a time."""
    return date(1970, 1, 1) + timedelta(unix_ms // DAY_MS)


def first_kept_day(today: date) -> date:
    """Return the oldest day that the history keeps: the first day of this month, one year ago."""
    return date(today.year - 1, today.month, 1)


def read_counts(usage: ModelUsage) -> Counts:
    """Convert a ModelUsage message to `Counts`. Raises InvalidRequest for an invalid amount."""
    counts = _get_counters(usage)
    for name, count in zip(COUNTERS, counts, strict=True):
        if count:
            check_amount(name, count)
    return Counts(*counts)


class Changes:
    """The counts that one commit of the ledger adds to the usage history, by row key."""

    def __init__(self) -> None:
        self.added: dict[str, Counts] = {}

    def add(self, labels: Labels, counts: Counts) -> None:
        """Add `counts` to three rows: the day's row for all users, and the user's rows for the day and the month."""
        day, user, task, model = labels
        rounded = NOTHING.plus(counts)
        for key in (
            f"{_prefix(DAYS, day, '')}{task}/{model}",
            f"{_prefix(USERS, day, user)}{task}/{model}",
            f"{_prefix(MONTHS, day[:7], user)}/",
        ):
            earlier = self.added.get(key)
            self.added[key] = earlier.plus(rounded) if earlier else rounded

    def anonymize(self, rows: Iterable[tuple[str, bytes]]) -> None:
        """Reassign the usage in some stored USERS rows from their user to ERASED_USER."""
        for key, row in rows:
            labels = _parse_key(key)
            counts = Counts(*json.decode(row))
            self.add(labels, counts.negated())
            self.add(labels._replace(user=ERASED_USER), counts)

    def rows(self, stored: Sequence[bytes | None]) -> dict[str, bytes | None]:
        """Return the new value of each changed row, or None to delete a row that has no calls or money left.

        `stored` has the current values for the keys of `added`, in the same order.
        """
        rows: dict[str, bytes | None] = {}
        for (key, added), row in zip(self.added.items(), stored, strict=True):
            counts = added.plus(json.decode(row)) if row else added
            rows[key] = json.encode(counts) if counts.calls > 0 or counts.cost_usd > 0 else None
        return rows


def expired_keys(keys: Iterable[str], today: date) -> list[str]:
    """Return those keys of the history that are no longer kept."""
    month = first_kept_day(today).isoformat()[:7]
    return [key for key in keys if _parse_key(key).day < month]


def plan(request: GetUsageHistoryRequest, today: date) -> list[str]:
    """Return the prefixes of the rows that answer a query, in order. Raises InvalidRequest."""
    for name in request.by:
        check_choice("grouping", name, DIMENSIONS)
    since = _parse_day(request.since, date.min)
    until = _parse_day(request.until, date.max)
    if since > until:
        raise InvalidRequest(f"the period starts on {since}, after its end on {until}; swap them")
    first = max(since, first_kept_day(today))
    last = min(until, today)
    days = [first + timedelta(offset) for offset in range((last - first).days + 1)]
    if request.user:
        check_key(request.user, "user")
        return [_prefix(USERS, day.isoformat(), request.user) for day in days]
    if "user" not in request.by:
        return [f"{DAYS}{day}/" for day in days]
    prefixes = []
    for month_start, days_of_month in groupby(days, lambda day: day.replace(day=1)):
        next_month_start = (month_start + timedelta(31)).replace(day=1)
        is_whole_month = since <= month_start and next_month_start - timedelta(1) <= until
        if is_whole_month and set(request.by) == {"user"}:  # A month's rows have no other label.
            prefixes.append(f"{MONTHS}{month_start:%Y-%m}/")
        else:
            prefixes += [f"{USERS}{day}/" for day in days_of_month]
    return prefixes


class Sums:
    """Adds up stored rows by some of the DIMENSIONS."""

    def __init__(self, by: Iterable[str]) -> None:
        self._by = tuple(set(by))
        self._sums: dict[tuple[str, ...], Counts] = {}

    def add(self, rows: Iterable[tuple[str, bytes]]) -> None:
        """Add a page of rows."""
        for key, row in rows:
            labels = _parse_key(key)
            group = tuple(getattr(labels, name) for name in self._by)
            self._sums[group] = self._sums.get(group, NOTHING).plus(json.decode(row))

    def groups(self) -> list[UsageGroup]:
        """Return the summed usage for each combination of the labels that the rows are grouped by."""
        groups = []
        for group, counts in self._sums.items():
            labels = dict(zip(self._by, group, strict=True))
            groups.append(UsageGroup(**labels, usage=ModelUsage(**counts._asdict())))
        return groups


def _prefix(family: str, period: str, user: str) -> str:
    return f"{family}{period}/{len(user)}:{user}/"  # A user's id may contain slashes.


def _parse_key(key: str) -> Labels:
    _, _, period, rest = key.split("/", 3)
    length, _, rest = rest.partition(":")
    user = rest[: int(length)]
    task, model = rest.removeprefix(f"{user}/").split("/", 1)
    return Labels(day=period, user=user, task=task, model=model)


def _parse_day(text: str, default: date) -> date:
    try:
        return date.fromisoformat(text) if text else default
    except ValueError:
        raise InvalidRequest(f"invalid date {text[:40]!r}; use YYYY-MM-DD") from None
