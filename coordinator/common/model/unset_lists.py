"""Keep a value's JSON and the list of its unset fields together, in one string. Pure.

    MARK LIST "\\n" JSON

Both parts are compact JSON, or the reference of a blob. A value without a list is only its JSON.

A state row holds this form. So the list is written, copied, backed up and replaced with its value, and cannot get out
of step with it. Handlers pass it around too. Callers never see it: the State API returns the JSON alone, and a task's
record has a field for each part. coordinator/fleet/tasks/unset_fields.py makes and applies the lists.
"""

MARK = "<fleet-coordinator/unset>"
"""No JSON begins with it, and the State API refuses a value that does."""
ROW_MARK = MARK.encode()
LIST_INLINE_BYTES_MAX = 32 << 10
"""The largest size at which a list is stored inline. Larger ones become blobs."""
LISTS_VERSION_MIN = 3
"""The first cluster version at which every worker can read a list."""


def join_unset(text: str, unset: str) -> str:
    """Return a value's JSON together with its list, which may be ""."""
    return f"{MARK}{unset}\n{text}" if unset else text


def split_unset(joined: str) -> tuple[str, str]:
    """Undo `join_unset`."""
    if not joined.startswith(MARK):
        return joined, ""
    unset, _, text = joined.removeprefix(MARK).partition("\n")
    return text, unset


def split_row(row: bytes) -> tuple[bytes, bytes]:
    """Like `split_unset`, for a state row, which need not be text."""
    if not row.startswith(ROW_MARK):
        return row, b""
    unset, _, value = row.removeprefix(ROW_MARK).partition(b"\n")
    return value, unset
