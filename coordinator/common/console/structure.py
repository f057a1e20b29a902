"""Convert the client's records to plain values for `-o json` and `-o yaml`. Scripts depend on this format.

Keys are proto field names. Fields with default values are included; unset messages and `optional` fields are not. All
integers are numbers, enums are short lowercase names ("active"), and bytes are text. Within v1, fields may be added but
are never renamed or removed.

Many JSON parsers round numbers above 2^53, so 64-bit key hashes also appear as strings: `key_hash_hex`, `lo_hex` and
`last_hex`. The last one is the inclusive form of `hi`, which is 0 at the end of the key space.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from coordinator.api.conversion import Record, map_value, to_proto
from coordinator.common.console.formatting import enum_name

Plain = None | bool | int | float | str | list["Plain"] | dict[str, "Plain"]


def to_plain(source: Record | Message) -> dict[str, Plain]:
    """Convert a record or a message to a dict, in field declaration order."""
    message = to_proto(source) if isinstance(source, Record) else source
    result: dict[str, Plain] = {}
    for field in cast("Sequence[FieldDescriptor]", message.DESCRIPTOR.fields):
        value = getattr(message, field.name)
        if of_value := map_value(field):
            result[field.name] = {str(key): _single(of_value, value[key]) for key in sorted(value)}
        elif field.is_repeated:
            result[field.name] = [_single(field, item) for item in value]
        elif not field.has_presence or message.HasField(field.name):
            result[field.name] = _single(field, value)
    return result | hex_fields(result)


def hex_fields(plain: dict[str, Plain]) -> dict[str, Plain]:
    """Return the key hash fields as fixed-width hexadecimal strings, which sort numerically."""
    found: dict[str, Plain] = {}
    for name in ("key_hash", "lo", "hi", "median_hash"):
        value = plain.get(name)
        if isinstance(value, int) and name != "hi":
            found[f"{name}_hex"] = f"0x{value:016x}"
        elif isinstance(value, int):
            found["last_hex"] = f"0x{(value or 1 << 64) - 1:016x}"
    return found


def _single(field: FieldDescriptor, value: object) -> Plain:
    if isinstance(value, Message):
        return to_plain(value)
    if isinstance(value, bytes):
        return value.decode("utf-8", errors="replace")
    if field.enum_type is not None and isinstance(value, int):
        return enum_name(field.enum_type, value)
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise TypeError(f"{field.full_name} has unsupported type {type(value).__name__}")
