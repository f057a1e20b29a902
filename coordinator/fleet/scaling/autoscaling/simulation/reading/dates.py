"""Parse one written date, in a given order of day, month and year.

A lenient parser, such as dateutil's, would swap day and month in single rows, and take today for a missing date.
"""

from __future__ import annotations

import functools
import re
from datetime import UTC, date, datetime, time

_FORMATS = {
    "day-first": ("%d %m %Y", "%d %m %y", "%d %b %Y", "%d %B %Y", "%d %b %y"),
    "month-first": ("%m %d %Y", "%m %d %y", "%b %d %Y", "%B %d %Y"),
    "year-first": ("%Y %m %d", "%y %m %d", "%Y %b %d"),
}
ORDERS = tuple(_FORMATS)
_CLOCK = (
    r"(?P<hour>\d{1,2})(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?)\s*"
    r"(?P<half>AM|PM)?\s*(?P<offset>[+-]\d\d(?::?\d\d)?)?\s*(?:Z|UTC|GMT)?"
)
_WRITTEN = re.compile(
    r"(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]*,? )?"
    r"(?P<first>\d{1,4}|[a-z]{3,9})[-/., ]+(?P<second>\d{1,2}|[a-z]{3,9})[-/., ]+(?P<third>\d{1,4})"
    rf"(?:[\s,T:@]+{_CLOCK})?",
    re.IGNORECASE,
)
# `fromisoformat` takes any character between the date and the clock, so it would read "2026-03-04;10" as ten o'clock.
_ISO = re.compile(r"\d{4}-?[\dW]{2,3}-?\d{1,2}(?:[Tt].+| \d\d:.+)?")
_UNIX_TIME = re.compile(r"[1-3]\d{9}(?:\d{3}){0,3}(?:[.,]\d+)?")


def is_date(text: str) -> bool:
    return not text.isdigit() and any(parse_date(text, order) is not None for order in ORDERS)


def is_instant(text: str) -> bool:
    """Return whether a cell is a written date, or Unix time in any unit."""
    return _UNIX_TIME.fullmatch(text) is not None or is_date(text)


def is_clock(text: str) -> bool:
    """Return whether a cell is a time of day without a date."""
    return re.fullmatch(_CLOCK, text, re.IGNORECASE) is not None


def parse_iso(text: str) -> float | None:
    """Return the Unix time of an ISO 8601 date, or None. The default zone is UTC."""
    if not _ISO.fullmatch(text):
        return None
    try:
        return _unix_s(datetime.fromisoformat(text))
    except ValueError:
        return None


def parse_date(text: str, order: str) -> float | None:
    """Return the Unix time of a date that is ISO 8601 or in `order`, or None. The default zone is UTC."""
    iso_s = parse_iso(text)
    if iso_s is not None:
        return iso_s
    match = _WRITTEN.fullmatch(text)
    if match is None:
        return None
    day = _parse_day(" ".join(match.group("first", "second", "third")), order)
    clock = _parse_clock(match) if match["hour"] else time()
    if day is None or clock is None:
        return None
    return _unix_s(datetime.combine(day, clock))


@functools.lru_cache(maxsize=2_048)  # `strptime` is slow, and a trace has few days.
def _parse_day(text: str, order: str) -> date | None:
    for each in _FORMATS[order]:
        try:
            return date.strptime(text, each)
        except ValueError:
            continue
    return None


def _parse_clock(match: re.Match[str]) -> time | None:
    hour = int(match["hour"])
    if match["half"]:
        hour %= 12
        if match["half"].upper() == "PM":
            hour += 12
    try:
        return time.fromisoformat(f"{hour:02}{match['rest']}{match['offset'] or ''}")
    except ValueError:
        return None


def _unix_s(moment: datetime) -> float:
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
