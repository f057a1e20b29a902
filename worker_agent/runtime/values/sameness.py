"""Compare a value with what its annotation has made of its JSON. Pure."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from coordinator.fleet.tasks.losses import lost_objects, named_zone, private_data
from coordinator.fleet.tasks.model_fields import SCALARS


def is_equal(restored: Any, value: Any) -> bool:
    """Compare like `==`, but ignore a model's private attributes and the difference between lists and tuples."""
    if restored is value or restored == value:
        return True
    if isinstance(value, list | tuple) and isinstance(restored, list | tuple):
        return len(restored) == len(value) and all(map(is_equal, restored, value, strict=False))
    if isinstance(value, dict) and isinstance(restored, dict):
        return restored.keys() == value.keys() and all(is_equal(restored[key], value[key]) for key in value)
    return type(restored) is type(value) and hasattr(value, "__dict__") and is_equal(vars(restored), vars(value))


def is_identical(restored: Any, value: Any) -> bool:
    """Return whether two values are equal, and have the same types and time zones at every depth."""
    kind = type(value)
    if type(restored) is not kind:
        return False
    if kind in SCALARS:
        return bool(restored == value)
    if isinstance(value, list | tuple):
        return len(restored) == len(value) and all(map(is_identical, restored, value, strict=False))
    if isinstance(value, dict):
        has_same_keys = _have_same_members(restored, value)
        return has_same_keys and all(map(is_identical, map(restored.get, value), value.values(), strict=False))
    if isinstance(value, set | frozenset):
        return _have_same_members(restored, value)
    if isinstance(value, BaseModel):
        if lost_objects(value, restored):
            return False
        return is_identical(dict(restored) | private_data(restored), dict(value) | private_data(value))
    if is_dataclass(value):
        return all(is_identical(getattr(restored, each.name), getattr(value, each.name)) for each in fields(value))
    if isinstance(value, datetime | time) and _has_more_than_offset(value):
        return False
    return bool(restored == value)


def _has_more_than_offset(value: datetime | time) -> bool:
    """Return whether a time has a zone or a fold, which its JSON lacks."""
    zone = named_zone(value) if isinstance(value, datetime) else value.tzinfo
    return isinstance(zone, ZoneInfo) or bool(value.fold)


def _have_same_members(restored: Any, value: Any) -> bool:
    """Compare the members of two sets, or the keys of two dictionaries."""
    members = dict(zip(restored, restored, strict=True))
    return len(members) == len(value) and all(map(is_identical, map(members.get, value), value, strict=False))
