"""The homes that an owner has in memory, and their totals. Pure.

A home is loaded when it is first used. While it is in memory, the dispatcher's counts include its `totals` row.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from coordinator.common.model.errors import CorruptData, QueueFull
from coordinator.common.model.keys import JOURNAL_PREFIX
from worker_agent.data.state.limits import journal_bytes
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner.store.home import Home, Shard
from worker_agent.tasks.owner.store.rows import TOTALS


class Homes:
    """The homes of one shard. `corrupt` has the errors of those that must not be read."""

    def __init__(self, shard: Shard, dispatcher: Dispatcher, corrupt: Mapping[str, CorruptData]) -> None:
        self._shard = shard
        self._dispatcher = dispatcher
        self._corrupt = corrupt
        self.by_name: dict[str, Home] = {}
        self.by_hash: dict[int, list[Home]] = {}
        """A task's id has only the key hash of its home, which two names may share."""
        self.gate = Home(JOURNAL_PREFIX, shard)
        """An empty home. Replies that concern no real home use its `later` to confirm that this owner is current."""
        self.stored_bytes = 0
        """The sum of `Home.stored_bytes`."""
        self.on_over_budget: Callable[[], None] = lambda: None
        """Called when a task ends while `stored_bytes` exceeds tasks.history_bytes_max."""

    def get(self, name: str) -> Home:
        """Return a home, which must be in this shard. Raises CorruptData."""
        home = self.by_name.get(name)
        if home:
            return home
        if name in self._corrupt:
            raise CorruptData(str(self._corrupt[name]))
        home = Home(name, self._shard)
        home.load()
        self.by_name[name] = home
        self.by_hash.setdefault(home.hash, []).append(home)
        self._report_totals(home, 1)
        return home

    def select(self, user: str | None) -> list[Home]:
        """Return the home of a user, if it has tasks. Without a user, return all homes."""
        if not user:
            return list(self.by_name.values())
        return [self.by_name[user]] if user in self.by_name else []

    def drop(self, home: Home) -> None:
        """Forget a home that has no tasks."""
        del self.by_name[home.name]
        self.by_hash[home.hash].remove(home)
        if not self.by_hash[home.hash]:
            del self.by_hash[home.hash]

    def close(self) -> None:
        """Forget all homes."""
        for home in self.by_name.values():
            self._report_totals(home, -1)
        self.by_name = {}
        self.by_hash = {}

    # Totals

    def count(self, home: Home, counted_as: str, size_bytes: int, sign: int) -> None:
        """Add something that is not in memory to its home's totals (`sign` is 1), or remove it (-1)."""
        totals = home.totals
        totals.bytes += sign * size_bytes
        totals.counts[counted_as] += sign
        self._dispatcher.count_resting(counted_as, home.user, sign)
        if not totals.counts[counted_as]:
            del totals.counts[counted_as]
        home.put(TOTALS, totals.SerializeToString() or None)

    def forget_totals(self, home: Home) -> None:
        """Empty the totals of a home whose rows are being erased."""
        self._report_totals(home, -1)
        home.totals.Clear()

    def _report_totals(self, home: Home, sign: int) -> None:
        for counted_as, count in home.totals.counts.items():
            self._dispatcher.count_resting(counted_as, home.user, sign * count)

    # Sizes

    def check_bytes(self, home: Home, shares: int) -> None:
        """Raise QueueFull if a home's unfinished tasks and dead letters use `shares` times tasks.user_bytes_max."""
        used_bytes = home.live_bytes + home.totals.bytes
        bytes_max = self._dispatcher.settings.user_bytes_max
        if used_bytes < shares * bytes_max:
            return
        whose = f"of user {home.user!r}" if home.user else "without a user that share a key"
        raise QueueFull(
            f"the unfinished tasks and dead letters {whose} hold {used_bytes} bytes, and the limit is "
            f"{bytes_max} (tasks.user_bytes_max); let tasks finish, cancel some, or have an "
            "operator drop the dead letters or raise the limit",
            is_user_limit=True,
        )

    def set_stored_bytes(self, home: Home, size_bytes: int) -> None:
        """Replace the estimate of a home's size."""
        self.stored_bytes += size_bytes - home.stored_bytes
        home.stored_bytes = size_bytes

    def measure(self, home: Home) -> None:
        """Correct the estimate of a home's size from its applied rows."""
        self.set_stored_bytes(home, home.read(lambda reader: journal_bytes(reader, home.name)))
