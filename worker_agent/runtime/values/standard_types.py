"""Take apart the standard library's types that JSON lacks, and put them together again. No I/O.

The parts of a value are simpler values, which shapes.py stores in their turn. Tags and parts are in the journals of
tasks that are under way, so never change them.
"""

from __future__ import annotations

import base64
import ipaddress
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from coordinator.fleet.tasks.losses import named_zone


class StandardType(NamedTuple):
    """How the values of one class are stored."""

    tag: str
    kind: type
    to_parts: Callable[[Any], Any]
    from_parts: Callable[[Any], Any]


class AttributeDict(dict[Any, Any]):
    """What comes back for a library's dictionary whose keys are also attributes, as in `charge.id`."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"a stored dictionary keeps only its items, and has no key {name!r}")
        return self[name]

    def __setattr__(self, name: str, value: object) -> None:
        self[name] = value


def _to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _to_pairs(mapping: Mapping[Any, Any]) -> list[list[Any]]:
    return [[key, item] for key, item in mapping.items()]


_FACTORIES = {each.__name__: each for each in (bool, Counter, Decimal, deque, dict, float, int, list, set, str)}
"""The default factories that a `defaultdict` keeps. Any other is code, which is never stored."""


def _defaultdict_to_parts(mapping: defaultdict[Any, Any]) -> list[Any]:
    names = [name for name, factory in _FACTORIES.items() if factory is mapping.default_factory]
    return [names[0] if names else "", dict(mapping)]


def _defaultdict_from_parts(parts: list[Any]) -> defaultdict[Any, Any]:
    factory_name, items = parts
    return defaultdict(_FACTORIES.get(factory_name), items)


def _zone_to_parts(zone: timezone) -> list[Any]:
    offset = zone.utcoffset(None)
    name = zone.tzname(None)
    has_own_name = name != timezone(offset).tzname(None)
    return [offset.total_seconds(), name] if has_own_name else [offset.total_seconds()]


def _zone_from_parts(parts: list[Any]) -> timezone:
    offset_s, *name = parts
    return timezone(timedelta(seconds=offset_s), *name)


def _clock_to_parts(value: datetime | time) -> str | list[Any]:
    """Return ISO 8601 text. It has only an offset, so a zone with a name is a part of its own."""
    zone = value.tzinfo
    if isinstance(value, datetime):
        zone = named_zone(value) or zone  # One of pytz or dateutil comes back as a ZoneInfo.
    has_rules = isinstance(zone, ZoneInfo) and zone.key is not None
    has_own_name = isinstance(zone, timezone) and len(_zone_to_parts(zone)) > 1
    if has_rules or has_own_name:
        return [value.replace(tzinfo=None).isoformat(), value.fold, zone]
    return [value.isoformat(), value.fold, None] if value.fold else value.isoformat()


def _clock_from_parts(kind: type[datetime | time], parts: str | list[Any]) -> datetime | time:
    if isinstance(parts, str):
        return kind.fromisoformat(parts)
    text, fold, zone = parts
    value = kind.fromisoformat(text)
    return value.replace(fold=fold, tzinfo=zone or value.tzinfo)


_TYPES = [
    # JSON has these four, but not NaN, huge integers, lone surrogates, or keys other than strings.
    StandardType("float", float, float.__repr__, float),
    StandardType("int", int, hex, lambda text: int(text, 16)),
    StandardType(
        "str",
        str,
        lambda text: text.encode("unicode_escape").decode(),
        lambda text: text.encode().decode("unicode_escape"),
    ),
    StandardType("dict", dict, _to_pairs, dict),
    # Collections
    StandardType("tuple", tuple, list, tuple),
    StandardType("set", set, list, set),
    StandardType("frozenset", frozenset, list, frozenset),
    StandardType("deque", deque, lambda items: [list(items), items.maxlen], lambda parts: deque(*parts)),
    StandardType("range", range, lambda each: [each.start, each.stop, each.step], lambda parts: range(*parts)),
    StandardType("Counter", Counter, dict, Counter),
    StandardType("OrderedDict", OrderedDict, dict, OrderedDict),
    StandardType("AttributeDict", AttributeDict, dict, AttributeDict),
    StandardType("defaultdict", defaultdict, _defaultdict_to_parts, _defaultdict_from_parts),
    StandardType("SimpleNamespace", SimpleNamespace, vars, lambda fields: SimpleNamespace(**fields)),
    StandardType("bytes", bytes, _to_base64, base64.b64decode),
    StandardType("bytearray", bytearray, _to_base64, lambda text: bytearray(base64.b64decode(text))),
    # Numbers
    StandardType("Decimal", Decimal, Decimal.__str__, Decimal),
    StandardType("Fraction", Fraction, lambda each: list(each.as_integer_ratio()), lambda parts: Fraction(*parts)),
    StandardType("complex", complex, lambda each: [each.real, each.imag], lambda parts: complex(*parts)),
    # Times
    StandardType("datetime", datetime, _clock_to_parts, lambda parts: _clock_from_parts(datetime, parts)),
    StandardType("time", time, _clock_to_parts, lambda parts: _clock_from_parts(time, parts)),
    StandardType("date", date, date.isoformat, date.fromisoformat),
    StandardType(
        "timedelta",
        timedelta,
        lambda each: [each.days, each.seconds, each.microseconds],
        lambda parts: timedelta(*parts),
    ),
    StandardType("timezone", timezone, _zone_to_parts, _zone_from_parts),
    StandardType("ZoneInfo", ZoneInfo, lambda zone: zone.key, ZoneInfo),
    # Names and addresses
    StandardType("UUID", UUID, str, UUID),
    StandardType("Path", type(Path()), str, Path),
    StandardType("PurePosixPath", PurePosixPath, str, PurePosixPath),
    StandardType("PureWindowsPath", PureWindowsPath, str, PureWindowsPath),
    StandardType("Pattern", re.Pattern, lambda each: [each.pattern, each.flags], lambda parts: re.compile(*parts)),
    StandardType("IPv4Address", ipaddress.IPv4Address, str, ipaddress.IPv4Address),
    StandardType("IPv6Address", ipaddress.IPv6Address, str, ipaddress.IPv6Address),
    StandardType("IPv4Interface", ipaddress.IPv4Interface, str, ipaddress.IPv4Interface),
    StandardType("IPv6Interface", ipaddress.IPv6Interface, str, ipaddress.IPv6Interface),
    StandardType("IPv4Network", ipaddress.IPv4Network, str, ipaddress.IPv4Network),
    StandardType("IPv6Network", ipaddress.IPv6Network, str, ipaddress.IPv6Network),
]
BY_TAG = {each.tag: each for each in _TYPES}
BY_CLASS = {each.kind: each for each in _TYPES}
