"""Track of which keys the worker remembers the version that the handler has read. Pure.

The worker makes the next commit conditional on those versions, so ../conflicts.py need not fetch these keys again.
"""

from __future__ import annotations

from collections.abc import Iterable


class FetchedVersions:
    """The versions that the worker has for one attempt."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.epoch = 0
        """Rises when the worker forgets versions. It may then also have lost that of a read in flight."""

    def forget(self, keys: Iterable[str]) -> None:
        """Take note that the worker has dropped the versions of some keys, because it must show their new values."""
        self.keys.difference_update(keys)
        self.epoch += 1
