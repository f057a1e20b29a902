"""The JSON form of the values that clients and handlers pass. Only values that need pydantic import it."""

from __future__ import annotations

import base64
import dataclasses
import json
import math
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import cache, partial
from typing import Any, NoReturn

from coordinator.fleet.tasks.json_budget import JsonBudget, current_json_budget
from coordinator.fleet.tasks.nesting import TOO_DEEP

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_encode_ascii = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode
WIDE_TEXT_CHARS_MAX = 8 << 20
"""A longer text should be all ASCII. With one emoji in it, Python takes four bytes for every character."""
_LONG_BITS = 256
"""The bit length above which an integer counts as several items of the JSON budget, because it is slow to encode."""
_NUMPY = {"b": bool, "i": int, "u": int, "f": float}
"""The Python type to which a NumPy scalar is converted, by its `dtype.kind`."""


def to_json(value: object, *, converts_keys: bool = False) -> str:
    """Return a value as JSON text. Raises ValueError; see `to_plain`."""
    try:
        text = _encode(value if isinstance(value, str) else to_plain(value, converts_keys=converts_keys))
        text.encode()  # Refuses lone surrogates.
        return text
    except RecursionError:
        raise ValueError(f"the value contains itself, or its {TOO_DEEP}") from None
    except TypeError as error:
        raise ValueError(str(error)) from None


def plain_to_json(value: object) -> str:
    """Like `to_json`, for a value that has been parsed from JSON. It is not walked in Python. Raises ValueError."""
    try:
        text = _encode_ascii(value)
        if len(text) > WIDE_TEXT_CHARS_MAX or "\\u" not in text:
            return text
        text = _encode(value)  # It is shorter.
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    text.encode()  # Refuses lone surrogates.
    return text


def _refuse(value: object) -> NoReturn:
    raise ValueError(f"{value if isinstance(value, float) else type(value).__name__} has no JSON form")


def to_plain(value: object, *, converts_keys: bool = False, unknown: Callable[[object], Any] = _refuse) -> Any:
    """Convert a value to JSON types. Bytes become standard base64. Models, dates and so on follow pydantic's rules.

    Args:
        converts_keys: Turn dictionary keys into strings, because a type hint will restore them. A model always may.
        unknown: Returns the replacement for a part that has no JSON form. By default, it raises ValueError.
    """
    return _Converter(unknown, current_json_budget.get()).convert(value, converts_keys)


def from_numpy(value: Any) -> Any:
    """Return a NumPy scalar as a bool, an int or a float. Return None for anything else."""
    if type(value).__module__ == "numpy" and getattr(value, "shape", None) == () and value.dtype.kind in _NUMPY:
        return _NUMPY[value.dtype.kind](value)
    return None


@dataclasses.dataclass
class _Converter:
    unknown: Callable[[object], Any]
    budget: JsonBudget | None
    own_forms: int = 0
    """The number of values, such as bytes and sets, that were converted differently than pydantic would."""

    def convert(self, value: Any, converts_keys: bool) -> Any:
        match value:
            case str() | None:
                return value
            case int():
                if value.bit_length() > _LONG_BITS:
                    self._spend(value.bit_length() // 16)
                return value
            case float() if math.isfinite(value):
                return value
            case list() | tuple():
                self._spend(len(value))
                return [self.convert(item, converts_keys) for item in value]
            case Mapping():
                self._spend(2 * len(value))
                return {self._key(key, converts_keys): self.convert(item, converts_keys) for key, item in value.items()}
            case Enum():
                return self.convert(value.value, converts_keys)
        if dataclasses.is_dataclass(value) and not isinstance(value, type) and not _has_serializer(value):
            return self.convert({each.name: getattr(value, each.name) for each in dataclasses.fields(value)}, True)
        if _has_serializer(value) and (hasattr(value, "model_dump") or dataclasses.is_dataclass(value)):
            return self._model(value)
        if isinstance(value, bytes | bytearray):
            self.own_forms += 1
            return base64.b64encode(value).decode()
        if isinstance(value, set | frozenset):  # Sorted, because its order differs between processes.
            self.own_forms += 1
            return sorted(self.convert(list(value), converts_keys), key=_encode)
        number = from_numpy(value)
        if number is not None:
            self.own_forms += 1
            return self.convert(number, converts_keys)
        # Pydantic would use up an iterator, and replace a secret with asterisks.
        if not isinstance(value, float | Iterator | type) and not hasattr(value, "get_secret_value"):
            from pydantic_core import to_jsonable_python

            try:
                return to_jsonable_python(value)
            except ValueError:
                pass
        self.own_forms += 1
        return self.unknown(value)

    def _spend(self, items: int) -> None:
        if self.budget:
            self.budget.spend(items)

    def _model(self, model: Any) -> Any:
        """Convert a pydantic model to JSON types.

        The model's JSON mode is preferred, because it runs all its serializers. It is not used if the model holds
        values, such as bytes or sets, that this module encodes differently.
        """
        dump = partial(model.__pydantic_serializer__.to_python, model, by_alias=True)
        with_subclasses = _subclass_options(dump)
        own_forms_before = self.own_forms
        whole = dump(**with_subclasses)
        plain = self.convert(whole, True)
        # Pydantic leaves out the fields that a subclass adds. They may be data or secrets, so do not guess.
        if self.unknown is _refuse and (name := _first_missing(whole, dump())):
            raise ValueError(
                f"{type(model).__name__} holds a subclass whose field {name!r:.100} would be lost; name the subclass "
                "in the annotation, or use `model_dump` to choose the fields"
            )
        if self.own_forms != own_forms_before:
            return plain
        return dump(mode="json", **with_subclasses)

    def _key(self, key: object, converts_keys: bool) -> str:
        if isinstance(key, str):
            return key
        if not converts_keys:
            raise ValueError(f"the dictionary key {key!r} would come back as a string; use string keys")
        plain = self.convert(key, converts_keys)
        return plain if isinstance(plain, str) else _encode(plain)


@cache
def is_pydantic_2_12() -> bool:
    """Return whether pydantic is the oldest that we support, which CrewAI needs."""
    from pydantic.version import version_short

    return version_short() == "2.12"


def _subclass_options(dump: Callable[..., Any]) -> dict[str, bool]:
    """Return the options with which a model's `dump` includes the fields of the subclasses that it holds."""
    if not is_pydantic_2_12():
        return {"polymorphic_serialization": True}
    # The older option also skips the serializers in annotations, so it is used only where it adds a field.
    return {"serialize_as_any": True} if _first_missing(dump(serialize_as_any=True), dump()) else {}


def _first_missing(whole: Any, part: Any) -> str:
    """Return a key, at any depth, that only `whole` has, or ""."""
    if isinstance(whole, dict) and isinstance(part, dict):
        found = (_first_missing(each, part[key]) if key in part else str(key) for key, each in whole.items())
        return next(filter(None, found), "")
    if isinstance(whole, list | tuple) and isinstance(part, list | tuple):
        return next(filter(None, map(_first_missing, whole, part, strict=False)), "")
    return ""


def _has_serializer(value: object) -> bool:
    return hasattr(type(value), "__pydantic_serializer__")
