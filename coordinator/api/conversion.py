"""Convert between protobuf messages and the dataclasses in records.py, which have the same names and fields."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from functools import cache, partial
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar, Self

from google.protobuf.message import Message

_RECORDS: dict[str, type[Record]] = {}
"""By the full name of the message."""
_DEFERRED: dict[type, Callable[[type], object]] = {}
"""The classes that are not dataclasses yet, each with the decorator that makes it one."""
_completing = threading.RLock()


def deferred_dataclass(**options: bool) -> Callable[[type], type]:
    """Like `dataclass`, for a `Record`, but wait until the class is first instantiated or inspected.

    Generating the methods of all records takes a tenth of a program's imports, and most programs use a few.
    """

    def defer(cls: type) -> type:
        _DEFERRED[cls] = dataclass(**options)
        for name in ("__dataclass_fields__", "__dataclass_params__"):
            setattr(cls, name, _CompletesOnAccess(cls, name))
        return cls

    return defer


class _CompletesOnAccess:
    """Stands for a class attribute until `dataclass` replaces it."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls = cls
        self._name = name

    def __get__(self, _instance: object, _owner: type) -> Any:
        _complete(self._cls)
        return getattr(self._cls, self._name)


def _complete(cls: type) -> None:
    with _completing:
        if cls in _DEFERRED:
            _DEFERRED[cls](cls)
            del _DEFERRED[cls]  # Only now, so that another thread waits for the lock.


@dataclass(frozen=True, eq=False)
class Record:
    """The base of the client's results. A nested record that is absent has only default values, and is false."""

    _MESSAGE: ClassVar[tuple[str, str]]
    _is_absent: ClassVar[bool] = False

    def __init_subclass__(cls, proto: str) -> None:
        """Tie the class to its message, given as "FILE.MESSAGE"."""
        file, _, name = proto.partition(".")
        cls._MESSAGE = f"coordinator.api.v1.{file}_pb2", name
        _RECORDS[f"coordinator.v1.{name}"] = cls

    if not TYPE_CHECKING:  # A type checker must see the arguments of `__init__`.

        def __new__(cls, *_arguments, **_values):
            if cls in _DEFERRED:
                _complete(cls)
            return super().__new__(cls)

    def __bool__(self) -> bool:
        return not self._is_absent

    def __eq__(self, other: object) -> bool:
        # Generating this for every class would slow down the start of every program.
        return type(other) is type(self) and all(
            getattr(self, each.name) == getattr(other, each.name) for each in fields(self)
        )

    def __repr__(self) -> str:
        """Show only the fields that differ from their defaults."""
        empty = type(self)()
        names = [each.name for each in fields(self) if getattr(self, each.name) != getattr(empty, each.name)]
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"

    @classmethod
    def _absent(cls) -> Self:
        record = cls()
        vars(record)["_is_absent"] = True
        return record


def from_proto[RecordType: Record](kind: type[RecordType], message: Message) -> RecordType:
    """Copy a message into the record of the same name."""
    return kind(**{field.name: _reader(field)(value) for field, value in message.ListFields()})


def to_proto(record: Record) -> Any:
    """Copy a record into the message of the same name. Raises TypeError or ValueError for an invalid field."""
    if not isinstance(record, Record):
        raise TypeError(f"expected a class of coordinator.client.records, got {type(record).__name__}")
    module, name = record._MESSAGE
    kind = attrgetter(name)(import_module(module))
    return kind(**{field.name: _write(field, getattr(record, field.name)) for field in kind.DESCRIPTOR.fields})


@cache
def enum_words(enum: Any) -> dict[int, str]:
    """Return the word for each number of an enum descriptor: "active" for NODE_STATE_ACTIVE, "P2", and "" for 0."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    names = {each.number: each.name.removeprefix(prefix) if each.number else "" for each in enum.values}
    return {number: name if re.fullmatch(r"P\d", name) else name.lower() for number, name in names.items()}


def map_value(field: Any) -> Any:
    """Return the descriptor of a map field's values, or None for any other field."""
    entry = field.message_type
    return entry.fields_by_name["value"] if entry and entry.GetOptions().map_entry else None


@cache
def _reader(field: Any) -> Callable[[Any], Any]:
    read = _item_reader(map_value(field) or field)
    if map_value(field):
        return lambda values: {key: read(values[key]) for key in sorted(values)}
    return (lambda values: list(map(read, values))) if field.is_repeated else read


def _item_reader(field: Any) -> Callable[[Any], Any]:
    if field.message_type:
        return partial(from_proto, _RECORDS[field.message_type.full_name])
    if field.enum_type:
        words = enum_words(field.enum_type)
        return lambda number: words.get(number, str(number))  # A newer cluster may know more values.
    return lambda value: value


def _write(field: Any, value: Any) -> Any:
    if item := map_value(field):
        return {key: _write_item(item, each) for key, each in dict(value).items()}
    if not field.is_repeated:
        is_absent = value is None or (isinstance(value, Record) and not value)
        return None if is_absent else _write_item(field, value)
    if isinstance(value, str | bytes | Mapping):
        raise TypeError(f"{field.name} must be a list, got {type(value).__name__}")
    return [_write_item(field, each) for each in value]


def _write_item(field: Any, value: Any) -> Any:
    if field.message_type:
        return to_proto(value)
    if not field.enum_type:
        return value
    numbers = {word: number for number, word in enum_words(field.enum_type).items()}
    if value not in numbers and not str(value).isdecimal():
        raise ValueError(f"invalid {field.name} {value!r}; use one of {', '.join(filter(None, numbers))}")
    return numbers[value] if value in numbers else int(value)
