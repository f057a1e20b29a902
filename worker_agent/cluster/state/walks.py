"""Walk over many users of a shard in the background, without delaying its requests.

The walks read one page at a time, and get the shard's reader anew for each. So they may be held across an `await`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from worker_agent.cluster.storage.interface import Reader
from worker_agent.cluster.storage.key_index import IndexedKey

PAGE_ROWS = 200
FIRST_PAGE_ROWS = 16
"""Number of entries in the first page of `walk_index`. A listing merges many shards, and needs few entries of each."""
SLICE_USERS = 25
PAUSE_S = 0.01
"""Length of the pause after every SLICE_USERS users that a background scan visits.

At about 0.1 ms for each user, a scan takes a fifth of a core, and visits 2,000 users a second.
"""


class WalkThrottle:
    """Rate-limits one background scan over users, so that it does not delay requests."""

    def __init__(self) -> None:
        self._visited = 0

    async def step(self) -> None:
        """Count one visited user, and sleep for PAUSE_S after every SLICE_USERS of them."""
        self._visited += 1
        if self._visited % SLICE_USERS == 0:
            await asyncio.sleep(PAUSE_S)


def walk_users(reader: Callable[[], Reader]) -> Iterator[str]:
    """Yield all users and system keys of a shard."""
    page = reader().users("", PAGE_ROWS)
    while page:
        yield from page
        page = reader().users(page[-1], PAGE_ROWS)


def walk_index(
    reader: Callable[[], Reader], prefix: str, *, after: IndexedKey | None = None, is_reversed: bool = False
) -> Iterator[IndexedKey]:
    """Yield the entries of the key index that have a prefix. The arguments are those of `Reader.scan_index`."""
    limit = FIRST_PAGE_ROWS
    while True:
        page = reader().scan_index(prefix, limit, after=after, is_reversed=is_reversed)
        yield from page
        if len(page) < limit:
            return
        after = page[-1]
        limit = min(4 * limit, PAGE_ROWS)
