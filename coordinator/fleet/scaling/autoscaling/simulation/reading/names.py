"""What the name of a column says about it. Case and punctuation do not count, so "@timestamp" is "TimeStamp"."""

from __future__ import annotations

import re
import unicodedata

from coordinator.common.model.options import DAY_S

_UNITS_S = {
    **dict.fromkeys(("ns", "nanos", "nanoseconds"), 1e-9),
    **dict.fromkeys(("us", "micros", "microseconds"), 1e-6),
    **dict.fromkeys(("ms", "millis", "milliseconds"), 1e-3),
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1.0),
    **dict.fromkeys(("min", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3_600.0),
    **dict.fromkeys(("day", "days"), float(DAY_S)),
}
_QUALIFIERS = {*_UNITS_S, "utc", "local", "unix"}
_TIME_NAMES = {"timestamp", "time", "datetime", "date", "epoch", "ts", "t"}
_EVENT_WORDS = {*_TIME_NAMES, "at", "created", "start"}
_LOAD_NAMES = {"load", "busyslots"}
_INDEX_NAMES = {"", "index", "row", "unnamed0"}
_SERIES_NAMES = {"series", "metric", "pool", "host", "instance"}
_OFFSET_NAMES = {"", "elapsed", "elapsedtime", "offset"}
_IDENTIFIER_WORDS = {"status", "id", "ip", "port", "user"}
_REQUEST_WORDS = {"code", "time", "duration", "latency", "elapsed", "ms", "tokens"}
_REQUEST_NAMES = {"size", "bytes", "bytessent", "bodybytessent", "requestsize", "responsesize", "contentlength"}


def is_time(name: str) -> bool:
    return _stem(name) in _TIME_NAMES or is_performance_monitor(name)


def is_performance_monitor(name: str) -> bool:
    """Return whether this is the time column of Windows Performance Monitor, such as "(PDH-CSV 4.0) (UTC)(0)"."""
    return name.startswith("(PDH-")


def mentions_time(name: str) -> bool:
    """Return whether a name is like "created_at" or "start_time". So is "response_time", which is a duration."""
    return not _EVENT_WORDS.isdisjoint(_words(name))


def time_unit(name: str) -> tuple[str, float] | None:
    """Return the unit that ends a name such as "time_ms", and its length in seconds."""
    words = _words(name)
    if words and words[-1] in _UNITS_S:
        return words[-1], _UNITS_S[words[-1]]
    return None


def is_value(name: str) -> bool:
    return _words(name) == ["value"]


def is_load(name: str) -> bool:
    return "".join(_words(name)) in _LOAD_NAMES


def is_index(name: str) -> bool:
    """Return whether a first column of this name only numbers the rows, as that of pandas or R does."""
    return "".join(_words(name)) in _INDEX_NAMES


def is_series(name: str) -> bool:
    """Return whether the column says which series a row belongs to."""
    return _stem(name) in _SERIES_NAMES


def is_offset(name: str) -> bool:
    """Return whether a name is like "elapsed", or only a unit of time."""
    return bool(_words(name)) and _stem(name) in _OFFSET_NAMES


def is_identifier(name: str) -> bool:
    """Return whether a name is like "user_id" or "status", whose numbers are no amounts."""
    return _last_word(name) in _IDENTIFIER_WORDS or _stem(name) in {"statuscode", "httpstatus", "requestid", "userid"}


def describes_request(name: str) -> bool:
    """Return whether a name is usual in a request log, such as "response_time" or "bytes"."""
    return is_identifier(name) or _last_word(name) in _REQUEST_WORDS or _stem(name) in _REQUEST_NAMES


def is_same(name: str, other: str) -> bool:
    return name == other or _words(name) == _words(other)


def _last_word(name: str) -> str:
    """Return the word that says what a column holds. Of the units, only "ms" says that."""
    words = [word for word in _words(name) if word == "ms" or word not in _QUALIFIERS]
    return words[-1] if words else ""


def _stem(name: str) -> str:
    return "".join(word for word in _words(name) if word not in _QUALIFIERS)


def _words(name: str) -> list[str]:
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", unicodedata.normalize("NFKC", name))
    return re.findall(r"[^\W_]+", spaced.lower())
