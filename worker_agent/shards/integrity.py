"""Looks after what one shard has on disk: asks its store, checks it for the scrub, and knows what was found damaged.

What becomes of damage depends on whether there is another copy. Where there is, this one is given up: it reports itself
LOST, its files are used no more, and a copy from another worker takes its place. The last copy stays in service without
the rows that are damaged, for there is nothing better; the leader is told, so that people are. It is given up as soon
as another worker has a copy, and forgiven when a whole round of the scrub finds nothing any more.

Damage comes to light where rows are read: by the scrub, by a request, by a copy. Before a last copy is copied or cut it
is read whole: a receiver would give an older copy up for it, and a cut make a lost half out of a damaged page.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from coordinator.api.v1 import session_pb2
from coordinator.model import Monotonic
from coordinator.model.errors import CorruptData
from worker_agent.storage.files import ADVICE
from worker_agent.storage.queue import StoreQueue
from worker_agent.storage.scan import SCRUB_BYTES, SCRUB_ROWS, is_past_rows
from worker_agent.storage.store import ShardStore

SURE_S = 600.0
UNFIT_S = 5.0
"""How long a last copy counts as sound after it was read whole; and as what it is not."""
FAILURES_MAX = 50
FAILURE_PAUSE_S = 0.1

Result = TypeVar("Result")

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class ScrubStats:
    """What the scrub of a worker has done since its start, over all shards."""

    rounds: int = 0
    round_ended_at: Monotonic | None = None
    """When the latest round ended."""
    bytes: int = 0
    """Of the rows and records that were checked."""
    found: int = 0
    """Copies in which damage was found, by whatever read them."""
    mended: int = 0
    """Of those, the ones that are whole again."""
    broken: set[int] = field(default_factory=set)
    """Shards whose copies here are damaged and not whole again yet."""

    def note_broken(self, shard_id: int) -> None:
        """Damage was found in the shard's copy."""
        if shard_id not in self.broken:
            self.found += 1
            self.broken.add(shard_id)

    def note_whole(self, shard_id: int) -> None:
        """The shard's copy has all rows, and none is known to be damaged."""
        if shard_id in self.broken:
            self.mended += 1
            self.broken.remove(shard_id)


class StoreCare:
    """See above; of one shard. Belongs to the event loop's thread."""

    def __init__(
        self,
        shard_id: int,
        tally: ScrubStats,
        queue: Callable[[], StoreQueue | None],
        is_last_copy: Callable[[], bool],
        give_up: Callable[[CorruptData], None],
    ) -> None:
        """`queue` is that of the store while one is used; `give_up` ends the replica."""
        self._shard_id = shard_id
        self._tally = tally
        self._queue = queue
        self._is_last_copy = is_last_copy
        self._give_up = give_up
        self.damage = ""
        """What is damaged in a last copy; empty while nothing is known to be."""
        self.is_given_up = False
        """Its files are not to be used again."""
        self._unfit = ""
        """What the latest look at a last copy found."""
        self._sure_until_s = 0.0
        """So long the latest look at a last copy counts."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_news = False
        """Damage was found since the present round of the scrub began, maybe in what that has passed already."""

    def note(self, error: CorruptData) -> bool:
        """Damage was found. True when the replica is given up for it, False for a last copy, which stays."""
        self._tally.note_broken(self._shard_id)
        if self._is_last_copy():
            what = str(error).removesuffix(f"; {ADVICE}")  # There is no other one.
            if not self.damage:
                _log.error("shard %d: its last copy is damaged, and stays in service: %s", self._shard_id, what)
            self.damage, self._is_news = what, True
            return False
        if not self.is_given_up:
            _log.error("shard %d is damaged: %s", self._shard_id, error)
            self.is_given_up = True
            self._give_up(error)
        return True

    def look_again(self) -> None:
        """The replicas of the shard are others now: a copy that only stayed because it was the last one may go."""
        if self.damage and not self._is_last_copy():
            self.note(CorruptData(self.damage))

    def begin_anew(self) -> None:
        """The files are gone; a copy will be made."""
        self.damage, self.is_given_up, self._unfit, self._sure_until_s = "", False, "", 0.0

    async def ask(self, function: Callable[[ShardStore], Result]) -> Result | None:
        """What `function` makes of the store, in its turn; None when it cannot be asked, or found damage."""
        queue = self._queue()
        if queue is None:
            return None
        try:
            return await queue.call(function)
        except OSError as error:
            _log.warning("shard %d cannot be read now: %s", self._shard_id, error)
        except CorruptData as error:
            if queue is self._queue():
                self.note(error)
        return None

    async def figure(self) -> tuple[session_pb2.ShardStats | None, int | None]:
        """How much is in it, with its rows; of a store that cannot be asked only what is damaged."""
        found = await self.ask(lambda store: store.stats())
        if found is None:
            damage = self.damage
            return session_pb2.ShardStats(shard_id=self._shard_id, corruption=damage) if damage else None, None
        figure = session_pb2.ShardStats(
            shard_id=self._shard_id,
            users=found.users,
            bytes=found.bytes,
            median_hash=found.median_hash,
            corruption=self.damage,
        )
        return figure, found.rows

    @property
    def unfit(self) -> str:
        """Why a last copy can be neither copied nor cut; damage of its log alone is no reason."""
        return self._unfit if self._is_last_copy() else ""

    @property
    def is_sure(self) -> bool:
        """True when the store may be copied or cut without a look at it: another copy is there, or it was just read."""
        return not self._is_last_copy() or asyncio.get_running_loop().time() < self._sure_until_s

    def make_sure(self, then: Callable[[], None]) -> None:
        """Reads all rows of a last copy, and goes on; `unfit` says what was found."""

        async def read() -> None:
            self._unfit = await self._look()
            for_s = UNFIT_S if self._unfit else SURE_S
            self._sure_until_s = asyncio.get_running_loop().time() + for_s
            then()

        task = asyncio.create_task(read(), name=f"read shard {self._shard_id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _look(self) -> str:
        """Reads all rows; what is wrong with them."""
        cursor, failures, problem = b"", 0, "it cannot be read now"
        while (queue := self._queue()) is not None and failures < FAILURES_MAX:
            try:
                found = await queue.call(partial(ShardStore.scrub_batch, cursor=cursor))
            except CorruptData as error:
                if queue is self._queue():
                    self.note(error)
                return str(error).removesuffix(f"; {ADVICE}")
            except OSError as error:
                found, problem = None, str(error)
            if found is None:  # A write that failed takes along what waits behind it.
                failures += 1
                await asyncio.sleep(FAILURE_PAUSE_S)
            elif is_past_rows(cursor := found[0]):
                return ""
        return problem

    async def rows(self) -> int:
        """About how many rows and records there are, large ones as several; 0 while there is no store."""
        found = await self.ask(lambda store: store.stats())
        if found is None:
            return 0
        return max(1, found.rows + found.requests + found.log_records, found.bytes * SCRUB_ROWS // SCRUB_BYTES)

    async def scrub(self, cursor: bytes) -> bytes:
        """Checks the stretch behind the cursor; where to go on, empty at the end."""
        self._is_news = self._is_news and bool(cursor)
        checked = await self.ask(lambda store: store.scrub_batch(cursor))
        if checked is None:
            return b""
        next_cursor, size = checked
        self._tally.bytes += size
        if not next_cursor and self.damage and not self._is_news:
            _log.info("shard %d: no damage is left", self._shard_id)
            self.damage = ""
            self._tally.note_whole(self._shard_id)
        return next_cursor
