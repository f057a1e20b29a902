"""The period that a URL selects: `range=1h`, or the absolute `since` and `until` in UTC."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest
from coordinator.ui.routing import View

RANGES_S = {"15m": 900, "1h": 3_600, "6h": 21_600, "1d": 86_400, "7d": 604_800}


class Period(NamedTuple):
    """A period as the URL gives it. A relative one is not resolved to times, so it can be part of a cache key."""

    since_ms: int = 0
    until_ms: int = 0
    """The end of the period in Unix milliseconds, or 0 for now."""
    length_ms: int = 0
    """The length of the period, counted back from its end. It is used only if `since_ms` is 0."""

    def bounds(self, now_ms: int) -> tuple[int, int]:
        """Return the start and the end in Unix milliseconds."""
        end_ms = self.until_ms or max(now_ms, self.since_ms)
        return self.since_ms or max(1, end_ms - self.length_ms), end_ms


def read_period(view: View, default: str = "15m") -> Period:
    """Return the selected period. Raises InvalidRequest."""
    since_ms, until_ms = _read_time(view, "since"), _read_time(view, "until")
    if until_ms and since_ms >= until_ms:
        raise InvalidRequest(f"the period from {view.text('since')} to {view.text('until')} is empty; start it earlier")
    return Period(since_ms, until_ms, 1_000 * RANGES_S.get(view.text("range"), RANGES_S[default]))


def _read_time(view: View, name: str) -> int:
    if not (text := view.text(name)):
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = datetime.min
    if not 1971 <= moment.year < 9000:
        raise InvalidRequest(f"invalid {name} {text[:40]!r}; use a time in UTC such as 2026-11-23T19:55")
    return round(1_000 * moment.replace(tzinfo=moment.tzinfo or UTC).timestamp())
