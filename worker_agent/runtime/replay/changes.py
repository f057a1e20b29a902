"""Keep a handler's uncommitted changes small enough for one write. No I/O."""

from coordinator.common.model.errors import PayloadTooLarge
from coordinator.common.model.unset_lists import LIST_INLINE_BYTES_MAX, split_unset
from coordinator.features.blobs.reference import REFERENCE_CHARS_MAX, ROW_INLINE_BYTES_MAX
from worker_agent.common.protocol.requests import Changes

WRITE_KEYS_MAX = 900
WRITE_BYTES_MAX = 6 << 20
"""The maximum total size of a task's uncommitted changes, which must fit into one atomic write."""


def add_write(changes: Changes, key: str, text: str | None) -> None:
    """Add a put or a deletion to uncommitted changes. Raises PayloadTooLarge if they would not fit one write."""
    size_bytes = changes.size_bytes + _size_bytes(key, text)
    key_count = len(changes.writes) + len(changes.logs)
    if key in changes.writes:
        size_bytes -= _size_bytes(key, changes.writes[key])
    else:
        key_count += 1
    if size_bytes > WRITE_BYTES_MAX or key_count > WRITE_KEYS_MAX:
        raise PayloadTooLarge(
            f"with state key {key!r}, the task changes more than {WRITE_KEYS_MAX} keys or {WRITE_BYTES_MAX} bytes; "
            "divide the work among several tasks"
        )
    changes.writes[key] = text
    changes.size_bytes = size_bytes
    if text is None:
        changes.frees_space = True


def _size_bytes(key: str, text: str | None) -> int:
    value, unset = split_unset(text or "")
    value_bytes = len(value.encode())
    if value_bytes > ROW_INLINE_BYTES_MAX:
        value_bytes = REFERENCE_CHARS_MAX  # It becomes a blob, and the write holds only its reference.
    list_bytes = len(unset.encode())
    if list_bytes > LIST_INLINE_BYTES_MAX:
        list_bytes = REFERENCE_CHARS_MAX
    return len(key.encode()) + value_bytes + list_bytes
