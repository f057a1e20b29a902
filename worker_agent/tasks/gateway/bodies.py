"""Bound the work of parsing a JSON body. Pure.

Parsers hold the interpreter's lock, so a thread does not protect the event loop, which also renews the worker's leases.
Their time depends on the number of values. Long strings, such as attachments, cost little.
"""

from __future__ import annotations

from typing import NamedTuple

from pydantic import ValidationError

from coordinator.common.model.errors import PayloadTooLarge

VALUES_MAX = 200_000
_ERRORS_MAX = 1_000
_WINDOW_BYTES = 64 << 10
"""How much is counted at a time. Counting makes several copies."""


class FileSource(NamedTuple):
    """An attachment as a request gives it."""

    source: str
    """An HTTP address, a data URL, or base64."""
    media_type: str = ""
    """The MIME type. If it is empty and `source` is a data URL, the URL's type is used."""
    filename: str = ""


def count_values(text: bytes | bytearray) -> int:
    """Return about how many values JSON has, without parsing it. Stop counting soon after VALUES_MAX."""
    value_count = 0
    quote_count = 0
    cut_escape = b""
    for start in range(0, len(text), _WINDOW_BYTES):
        window = cut_escape + text[start : start + _WINDOW_BYTES]
        if b"\\" in window:
            window = window.replace(b"\\\\", b"").replace(b'\\"', b"")
        cut_escape = b"\\" if window.endswith(b"\\") else b""
        pieces = window.split(b'"')
        outside_strings = b"".join(pieces[quote_count % 2 :: 2])
        quote_count += len(pieces) - 1
        value_count += sum(map(outside_strings.count, b"{[,"))
        # A value has at most a key and a string. More quotes are no JSON, but take time to count.
        value_count = max(value_count, quote_count // 4)
        if value_count > VALUES_MAX:
            break
    return value_count


def check_value_count(value_count: int) -> None:
    """Raise PayloadTooLarge if a body has too many values to be parsed here."""
    if value_count > VALUES_MAX:
        raise PayloadTooLarge(f"the request body has over {VALUES_MAX} JSON values; send fewer, or as a file")


def first_error(error: ValidationError, depth: int) -> tuple[str, str]:
    """Return the first levels of the path of an invalid value, and what is wrong with it."""
    if error.error_count() > _ERRORS_MAX:  # Pydantic can only describe all of them.
        return "", f"{error.error_count()} values are invalid"
    first = error.errors(include_input=False)[0]
    return ".".join(map(str, first["loc"][:depth]))[:100], first["msg"]
