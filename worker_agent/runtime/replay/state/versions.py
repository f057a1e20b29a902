"""Track the keys for which the worker remembers which version the handler has read. No I/O.

The worker makes the next commit conditional on those versions, so ../conflicts.py need not fetch these keys again.
"""

from __future__ import annotations

from collections.abc import Iterable


class FetchedVersions:
    """The keys whose versions the worker has kept from one attempt's reads, and will check at the next commit."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.epoch = 0
        """The number of calls of `forget`.

        If it changes during a read, the worker may have lost that read's version.
        """

    def forget(self, keys: Iterable[str]) -> None:
        """Take note that the worker has dropped the versions of some keys, because it must show their new values."""
        self.keys.difference_update(keys)
        self.epoch += 1
