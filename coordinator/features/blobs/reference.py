"""Blob references, which are stored in place of large values, and the size limits that all components share. Pure.

A reference is not valid JSON, so it cannot be mistaken for a value.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key
from coordinator.common.model.unset_lists import ROW_MARK, split_row

PART_BYTES = 256 << 10
"""The uncompressed size of the parts into which a blob is split for transfer and storage.

A worker's event loop spends about a millisecond on one part.
"""
PAYLOAD_INLINE_BYTES_MAX = 512 << 10
"""The largest size at which a task's arguments or result are stored inline. Larger ones become blobs."""
ROW_INLINE_BYTES_MAX = 1 << 20
"""The largest size at which a state value or step result is stored inline. Larger ones become blobs."""
VALUE_BYTES_MAX = 44 << 20
"""The limit for a value that is loaded as a whole. As JSON, 32 MiB of bytes take 43 MiB."""
NAME_PREFIX = f"{SYSTEM_PREFIX}blobs/"
"""The prefix of the hidden state keys of named blobs. The name follows it, and the value is the blob's reference."""
NAME_BYTES_MAX = 400
WORKSPACE_KEY = f"{SYSTEM_PREFIX}files/root"
"""The hidden state key that refers to the user's workspace."""
RESIDENT_PREFIX = f"{SYSTEM_PREFIX}files/resident/"
"""The prefix of the hidden state key that refers to a resident's last checkpoint. The resident's name follows it."""
LINKS_MAX = 4096
"""The most blobs that one blob can link to, and so keep from being collected."""
REFERENCE_CHARS_MAX = 64

_REFERENCE = r"<blob ([0-9a-f]{32}), (0|[1-9][0-9]{0,15}) bytes>"
_PLAIN = re.compile(_REFERENCE)
_WRAPPED = re.compile(rf'(\{{"[\w\\]{{1,1000}}":){_REFERENCE}\}}', re.ASCII)


class Reference(NamedTuple):
    """The id and size of a completely uploaded blob. It does not name the user, whom the caller must know."""

    id: str
    size_bytes: int

    def __str__(self) -> str:
        return f"<blob {self.id}, {self.size_bytes} bytes>"

    @property
    def parts(self) -> int:
        """The number of parts, of at most `PART_BYTES` each, into which the blob is split."""
        return -(-self.size_bytes // PART_BYTES)


def parse_reference(value: str | bytes) -> Reference | None:
    """Parse a stored value as a reference. Return None for an ordinary value."""
    if len(value) > REFERENCE_CHARS_MAX:
        return None
    match = _PLAIN.fullmatch(value if isinstance(value, str) else value.decode("latin-1"))
    return Reference(match[1], int(match[2])) if match else None


def references_of(row: bytes) -> list[Reference]:
    """Return the blobs that a state row refers to. Its value and its list of unset fields can each be one."""
    references = []
    for part in split_row(row) if row.startswith(ROW_MARK) else [row]:
        reference = parse_reference(part)
        if reference and reference not in references:
            references.append(reference)
    return references


def split_reference(text: str) -> tuple[str, Reference, str] | None:
    """Return the reference in a payload with the text before and after it, or None for an ordinary payload.

    A pipeline passes a result on as `{"PARAMETER":REFERENCE}`.
    """
    if reference := parse_reference(text):
        return "", reference, ""
    match = _WRAPPED.fullmatch(text)
    return (match[1], Reference(match[2], int(match[3])), "}") if match else None


def check_value_size(size_bytes: int, what: str, bytes_max: int = VALUE_BYTES_MAX) -> None:
    """Raise PayloadTooLarge if a value is too large to be loaded as a whole."""
    if size_bytes > bytes_max:
        raise PayloadTooLarge(
            f"{what} has {size_bytes} bytes, over the limit of {bytes_max}; store it as a blob and pass its name"
        )


def is_file_key(key: str) -> bool:
    """Return whether a hidden key belongs to a named blob, the workspace or a resident, which a task may change."""
    return key.startswith((NAME_PREFIX, RESIDENT_PREFIX)) or key == WORKSPACE_KEY


def name_key(name: str) -> str:
    """Return the state key of a named blob. Raises InvalidRequest."""
    if (size := len(check_key(name, "blob name"))) > NAME_BYTES_MAX:
        raise InvalidRequest(f"a blob name must have at most {NAME_BYTES_MAX} bytes of UTF-8, got {size}")
    return NAME_PREFIX + name


class BlobInfo(NamedTuple):
    """A named blob."""

    name: str
    size_bytes: int
