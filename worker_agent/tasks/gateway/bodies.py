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


class FileSource(NamedTuple):
    """An attachment as a request gives it."""

    source: str
    """An HTTP address, a data URL, or base64."""
    media_type: str = ""
    """The MIME type. If it is empty and `source` is a data URL, the URL's type is used."""
    filename: str = ""


def check_values(body: bytes) -> bytes:
    """Return a JSON body. Raises PayloadTooLarge if it has more than about VALUES_MAX values."""
    if len(body) > VALUES_MAX:
        pieces = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 4 * VALUES_MAX)
        outside_strings = b"".join(pieces[::2])
        if sum(map(outside_strings.count, b"{[,")) > VALUES_MAX:
            raise PayloadTooLarge(f"the request body has over {VALUES_MAX} JSON values; send fewer, or as a file")
    return body


def first_error(error: ValidationError, depth: int) -> tuple[str, str]:
    """Return the first levels of the path of an invalid value, and what is wrong with it."""
    if error.error_count() > _ERRORS_MAX:  # Pydantic can only describe all of them.
        return "", f"{error.error_count()} values are invalid"
    first = error.errors(include_input=False)[0]
    return ".".join(map(str, first["loc"][:depth]))[:100], first["msg"]
