"""Bound the work of parsing a JSON body. Pure.

Parsers hold the interpreter's lock, so a thread does not protect the event loop, which also renews the worker's leases.
Their time depends on the number of values. Long strings, such as attachments, cost little time. They take up to four
times their size in memory, unless they are all ASCII.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pydantic import ValidationError

from coordinator.common.model.errors import PayloadTooLarge
from coordinator.fleet.tasks.payloads import WIDE_TEXT_CHARS_MAX

VALUES_MAX = 200_000
_TOO_MUCH_TEXT = f"the request has over {WIDE_TEXT_CHARS_MAX} bytes of text that is not all ASCII; send it as a file"
_ERRORS_MAX = 1_000
_WINDOW_BYTES = 64 << 10
"""How much is counted at a time. Counting makes several copies."""
_WIDE_ESCAPE = re.compile(rb"\\u(?!00[0-7]|0{0,2}$)")
"""Some encoders also escape ASCII, such as the + and = of base64. A window may end within such an escape."""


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
    for window in _split_windows(text):
        pieces = window.split(b'"')
        outside_strings = b"".join(pieces[quote_count % 2 :: 2])
        quote_count += len(pieces) - 1
        value_count += sum(map(outside_strings.count, b"{[,"))
        # A value has at most a key and a string. More quotes are no JSON, but take time to count.
        value_count = max(value_count, quote_count // 4)
        if value_count > VALUES_MAX:
            break
    return value_count


def check_parsable(body: bytes | bytearray, value_count: int) -> None:
    """Raise PayloadTooLarge if parsing a body would take too much time or memory."""
    if value_count > VALUES_MAX:
        raise PayloadTooLarge(f"the request body has over {VALUES_MAX} JSON values; send fewer, or as a file")
    if len(body) > WIDE_TEXT_CHARS_MAX and _count_wide_bytes(body) > WIDE_TEXT_CHARS_MAX:
        raise PayloadTooLarge(_TOO_MUCH_TEXT)


def join_texts(texts: Sequence[str]) -> str:
    """Return the text parts of a message as one text. Raises PayloadTooLarge."""
    if sum(map(len, texts)) > WIDE_TEXT_CHARS_MAX and not all(map(str.isascii, texts)):
        raise PayloadTooLarge(_TOO_MUCH_TEXT)
    return "\n".join(texts)


def _split_windows(text: bytes | bytearray) -> Iterator[bytes]:
    """Yield JSON in pieces, without its escaped quotes and backslashes. Any quote that is left delimits a string."""
    cut_escape = b""
    for start in range(0, len(text), _WINDOW_BYTES):
        window = cut_escape + text[start : start + _WINDOW_BYTES]
        if b"\\" in window:
            window = window.replace(b"\\\\", b"").replace(b'\\"', b"")
        cut_escape = b"\\" if window.endswith(b"\\") else b""
        yield window


def _count_wide_bytes(text: bytes | bytearray) -> int:
    """Return about how many bytes of JSON are in strings that are not all ASCII."""
    wide_bytes = 0
    # The string, or the space between two, that has begun and not ended.
    open_bytes = 0
    is_open_wide = False
    for window in _split_windows(text):
        first, quote, rest = window.partition(b'"')
        open_bytes += len(first)
        is_open_wide = is_open_wide or _is_wide(first)
        if not quote:
            continue
        if is_open_wide:
            wide_bytes += open_bytes
        middle, _, last = rest.rpartition(b'"')
        if _is_wide(middle):
            wide_bytes += len(middle)
        open_bytes = len(last)
        is_open_wide = _is_wide(last)
    return wide_bytes


def _is_wide(piece: bytes) -> bool:
    return not piece.isascii() or _WIDE_ESCAPE.search(piece) is not None


def first_error(error: ValidationError, depth: int) -> tuple[str, str]:
    """Return the first levels of the path of an invalid value, and what is wrong with it."""
    if error.error_count() > _ERRORS_MAX:  # Pydantic can only describe all of them.
        return "", f"{error.error_count()} values are invalid"
    first = error.errors(include_input=False)[0]
    return ".".join(map(str, first["loc"][:depth]))[:100], first["msg"]
