"""Report *losses*: data that JSON encoding drops silently, such as a time zone or a model's private attribute.

A loss is an error. It is only a warning in a task from before cluster version 3, which must go on after the upgrade.
"""

from __future__ import annotations

import warnings
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from coordinator.fleet.tasks.model_fields import holds_default, inner_values, is_model

refuses_losses = ContextVar("refuses_losses", default=True)
"""Whether data that JSON encoding would drop raises ValueError instead of a warning."""
_SIMPLE = (NoneType, str, bytes, int, float, Decimal, date, time, timedelta, UUID, PurePath, Enum)


def report_losses(value: object, *, of_hidden_values: bool = False) -> None:
    """Raise ValueError for data that JSON would drop at any depth of a value, or warn without `refuses_losses`.

    Args:
        of_hidden_values: Report the excluded fields and private attributes of models too, and not only time zones.
    """
    seen: set[int] = set()
    parts = [value]
    for part in parts:  # The list grows on the way.
        if id(part) in seen:
            continue
        seen.add(id(part))
        problem = ""
        if isinstance(part, datetime):
            problem = _describe_lost_zone(part)
        elif isinstance(part, time) and isinstance(part.tzinfo, ZoneInfo) and part.utcoffset() is None:
            problem = f"a time of day in {part.tzinfo} would lose its zone in JSON; pass the zone's name separately"
        elif of_hidden_values and is_model(part):
            problem = _describe_hidden_value(part)
        if problem:
            _report_loss(problem)
        parts += inner_values(part, by_name=True).values()  # Names are cheaper to find than keys.


def _report_loss(problem: str) -> None:
    """Issue `problem` as a warning, or raise it as a ValueError if `refuses_losses` is set."""
    if refuses_losses.get():
        raise ValueError(problem)
    warnings.warn(problem, RuntimeWarning, stacklevel=1)


# Time zones


def _describe_lost_zone(moment: datetime) -> str:
    zone = named_zone(moment)
    if zone is None:
        return ""
    january = datetime(moment.year, 1, 1)
    july = datetime(moment.year, 7, 1)
    if zone.utcoffset(january) == zone.utcoffset(july):
        return ""
    return (
        f"a datetime in {zone.key} keeps only its offset in JSON, so the reader's arithmetic would ignore daylight "
        "saving; convert it with astimezone(UTC) or isoformat(), and add the zone's name if the reader needs it"
    )


def named_zone(moment: datetime) -> ZoneInfo | None:
    """Return the IANA zone of a datetime, also if it is one of pytz or dateutil. None means that it has no name."""
    zone = moment.tzinfo
    if isinstance(zone, ZoneInfo):
        return zone if zone.key else None
    # Pytz has the name. Dateutil has only the file, such as "/usr/share/zoneinfo/Europe/Oslo".
    source = getattr(zone, "zone", None) or getattr(zone, "_filename", None)
    if isinstance(source, str):
        with suppress(LookupError, OSError, ValueError):
            found = ZoneInfo(source.rpartition("zoneinfo/")[2])
            if moment.replace(tzinfo=found).utcoffset() == moment.utcoffset():  # Otherwise it would be another instant.
                return found
    return None


# Excluded fields and private attributes


def _describe_hidden_value(model: Any) -> str:
    advice = "so JSON would lose its value; use an ordinary field, or `model_dump()` to leave it out on purpose"
    excluded = excluded_values(model)
    if excluded:
        return f"{type(model).__name__}.{excluded[0]} is excluded, {advice}"
    private = private_data(model)
    # The reader is expected to open its own client. Only an object that compares by value is data.
    objects = [name for name, value in private_objects(model).items() if _compares_by_value(value)]
    if not private and not objects:
        return ""
    try:
        # Validation may derive the attribute, and the reader then gets it too.
        copy = type(model).model_validate_json(model.model_dump_json(by_alias=True, warnings=False))
    except Exception:  # A validator may need the reader's resources.
        return ""
    restored = private_data(copy)
    lost = [name for name, value in private.items() if name not in restored or restored[name] != value]
    lost += [name for name in lost_objects(model, copy) if name in objects]
    return f"{type(model).__name__}.{lost[0]} is private, {advice}" if lost else ""


def excluded_values(model: Any) -> list[str]:
    """Return the names of a model's excluded fields whose defaults could not stand in for their values."""
    if _is_sdk_reply(model):
        return []
    values = vars(model)
    excluded = [name for name, field in type(model).model_fields.items() if field.exclude and name in values]
    # A factory's object, such as a lock, equals no other, but a new one is as good.
    meaningful = [name for name in excluded if name in model.model_fields_set or _is_data(values[name])]
    return [name for name in meaningful if not holds_default(model, name)]


def private_data(model: Any) -> dict[str, Any]:
    """Return the private attributes of a model that hold plain data, and not a client or a link to another model."""
    return {name: value for name, value in _private_attributes(model).items() if _is_data(value)}


def private_objects(model: Any) -> dict[str, Any]:
    """Return the private attributes that `private_data` leaves out. They may hold a key, so they are never stored."""
    return {name: value for name, value in _private_attributes(model).items() if not _is_data(value)}


def lost_objects(model: Any, copy: Any) -> list[str]:
    """Return the private attributes in which a copy would differ from a model, apart from `private_data`.

    Those are the objects that its class has not rebuilt, and the attributes that an earlier copy has lost.
    """
    rebuilt = _private_attributes(copy)
    lost = [name for name, value in private_objects(model).items() if not _can_replace(rebuilt.get(name), value)]
    return lost + [name for name in rebuilt if name not in _private_attributes(model)]


def _can_replace(new: object, old: object) -> bool:
    if type(new) is not type(old):
        return False
    if not _compares_by_value(old):
        return True  # A new lock or client is as good.
    try:
        return (new == old) is True  # An array does not compare to a bool.
    except ValueError:
        return False
    except RecursionError:  # It links back to the model, so its class has set it.
        return True


def _compares_by_value(value: object) -> bool:
    return type(value).__eq__ is not object.__eq__


def _private_attributes(model: Any) -> dict[str, Any]:
    # LiteLLM keeps the request's API key there, and its own code needs these attributes to have their defaults.
    if any(each.__module__.startswith("litellm.") for each in type(model).__mro__):
        return {}
    return model.__pydantic_private__ or {}


def _is_sdk_reply(model: Any) -> bool:
    """Return whether a model allows extra fields, as the providers' replies do."""
    return model.model_extra is not None


def _is_data(value: object) -> bool:
    """Return whether a value consists of the standard library's common data types."""
    seen: set[int] = set()
    parts = [value]
    for part in parts:  # The list grows on the way.
        if isinstance(part, _SIMPLE) or id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, dict):
            parts += [*part.keys(), *part.values()]
        elif isinstance(part, list | tuple | set | frozenset | deque):
            parts += part
        else:
            return False
    return True
