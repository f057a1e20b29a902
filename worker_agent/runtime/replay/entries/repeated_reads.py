"""Store the value of a read only if it has changed, because a loop may read the same large key many times. No I/O.

The invariant: `abbreviate` and `expand` see every stored read once, in log order. That includes the reads which a
revision drops, because a later entry may refer to their value.
"""

from __future__ import annotations

import msgspec

from worker_agent.runtime.replay.entries.records import CallRecord

_UNCHANGED = "0"
"""Stored in place of a read's value if the previous read with that name had the same value.

No real value looks like it: that is a JSON string, null, or the reference of a blob.
"""


class RepeatedReads(msgspec.Struct):
    """Converts between the values of one journal's reads and their stored form."""

    last_values: dict[str, str] = {}
    """The value of the last stored read, by its name."""

    def abbreviate(self, read: CallRecord) -> str:
        """Return what to store as the value of the next read."""
        if self.last_values.get(read.name) == read.value:
            return _UNCHANGED
        self.last_values[read.name] = read.value
        return read.value

    def expand(self, read: CallRecord) -> str:
        """Return the real value of the next read that has been loaded."""
        if read.value == _UNCHANGED:
            return self.last_values[read.name]
        self.last_values[read.name] = read.value
        return read.value
