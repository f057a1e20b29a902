"""Limit the large values that a waiting task keeps only for its replays. Pure.

They are its steps' large results, and the values and blobs that it has read or written and that have been replaced
since. Without a limit, a loop would fill its user's blobs, and the user's other tasks would fail.
"""

from __future__ import annotations

from collections.abc import Mapping

from coordinator.common.model.errors import PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.features.blobs.reference import NAME_PREFIX, ROW_INLINE_BYTES_MAX, parse_reference

SHARE = 4
"""A task may keep one part in this many of `blobs.user_bytes_max`."""


class KeptValues:
    """Counts sizes before compression, which is also what a replay loads."""

    def __init__(self, user_bytes_max: float) -> None:
        self._bytes_max = user_bytes_max / SHARE
        self._bytes = self._checked_bytes = 0
        self._latest: dict[str, tuple[str, int]] = {}
        """The reference and size of each key's large value. The reference is empty if the write was replayed."""

    def add_step(self, stored: str) -> None:
        """Count a step's result as the journal has it."""
        if reference := parse_reference(stored):
            self._bytes += reference.size_bytes

    def add_bytes(self, size_bytes: int) -> None:
        """Count blobs that the task has replaced, but still holds."""
        self._bytes += size_bytes

    def add_segment(self, answers: Mapping[str, str | None], writes: Mapping[str, str | None]) -> None:
        """Count the values that were replaced up to a commit point."""
        for key, text in answers.items():
            if not key.startswith(SYSTEM_PREFIX) or key.startswith(NAME_PREFIX):
                self._replace(key, text or "", is_read=True)
        for key, text in writes.items():
            self._replace(key, text or "", is_read=False)

    def check(self) -> None:
        """Raise PayloadTooLarge if the task was over the limit at its last commit point and has added more."""
        if self._bytes > self._checked_bytes > self._bytes_max:
            raise PayloadTooLarge(
                f"the task keeps {self._bytes} bytes of large values for its replays, over "
                f"blobs.user_bytes_max / {SHARE}; use them in child tasks, or replace an endless loop with ctx.schedule"
            )

    def pass_commit(self) -> None:
        """Start a new segment."""
        self._checked_bytes = self._bytes

    def _replace(self, key: str, text: str, is_read: bool) -> None:
        old, old_bytes = self._latest.pop(key, ("", 0))
        if reference := parse_reference(text):
            self._latest[key] = text, reference.size_bytes
        elif len(text) > ROW_INLINE_BYTES_MAX:
            self._latest[key] = "", len(text)
        if (old != text) if old else not is_read:
            self._bytes += old_bytes
