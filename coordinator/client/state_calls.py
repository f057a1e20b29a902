"""Brings operations on users' state to the workers that answer them, again and again within the caller's time.

An attempt goes to the primary of the shard map, or to where the last answer pointed. After one that failed the map is
fetched again, and the next comes after a short, random wait. Retries are limited in number per second; over the limit
they wait, they do not fail; the first one after a "not here" is free. What is retried can do no harm: reads, and writes
with a request id.

An attempt that stays silent is watched: every WATCH_S the map is fetched, and when it has another primary the attempt
is given up for that one. So a frozen worker costs its clients no more than a killed one.

Doubt: once a write's attempt has ended with an unknown outcome, a later error that says "not applied" is no longer
believed, unless it holds for the earlier attempt too: that one may still be on its way.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from coordinator.api.v1 import state_pb2
from coordinator.client.errors import told_as_ours
from coordinator.client.masters import Masters
from coordinator.client.retry import WAIT_S_FIRST, RetryBudget, may_retry
from coordinator.client.shard_map import ShardMap, ShardTable, Target
from coordinator.client.state_types import Message
from coordinator.client.workers import CONNECT_TIMEOUT_S, WorkerLink, WorkerLinks
from coordinator.model.errors import (
    CoordinatorError,
    Forbidden,
    IndefiniteError,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    TimedOut,
    Unauthenticated,
    Unreachable,
    VersionConflict,
)
from coordinator.runtime.backoff import Backoff

Response = TypeVar("Response")

WATCH_S = 0.5
ATTEMPT_S_MIN = 1.0
"""One attempt takes at most half of the time left, but at least this."""
WAIT_S_MAX = 0.25
RETRIES_AT_ONCE = 200.0
RETRIES_PER_S = 100.0


class Tries:
    """What is known of one operation that may take several attempts."""

    def __init__(self, message: Any) -> None:
        self._message = message
        self._is_write = isinstance(message, state_pb2.WriteRequest)
        self._doubt: CoordinatorError | None = None
        self._last: CoordinatorError | None = None
        self._count = 0
        self.hint = ""
        """Where the last answer pointed; empty for nowhere."""

    def failed(self, error: CoordinatorError, address: str = "") -> bool:
        """Takes an attempt's end in; False when the operation has ended with it."""
        self._count += 1
        self.hint = ""
        if isinstance(error, NotPrimary) and error.primary_address != address:
            self.hint = error.primary_address
        if self._is_write and not error.DEFINITE:
            self._doubt = error
        # "Accepts no connection", or no answer, says less than what a worker has said before.
        if self._last is None or not isinstance(error, Unreachable | TimedOut):
            self._last = error
        return may_retry(error)

    @property
    def is_sent_on(self) -> bool:
        """True when it was turned away once: a worker that stops does that to all its clients, and means no harm."""
        return self._count == 1 and isinstance(self._last, NotPrimary | Unreachable)

    def final(self) -> CoordinatorError:
        """What the caller is told."""
        last = self._last or TimedOut("the time was over before anything was done")
        if isinstance(last, Unreachable):  # Which is said of masters: without them nothing is found at all.
            last = NotPrimary(f"{last}, and the shard has no other primary yet; see `clusterctl nodes list`")
        if self._doubt is None or not last.DEFINITE or self._is_certain(last):
            return last
        return OutcomeUnknown(f"{self._doubt}; and: {last}")

    def _is_certain(self, error: CoordinatorError) -> bool:
        """True when the error also says that no earlier attempt was or will be applied.

        An applied one would have been recognised by its request id. One that is still on its way would be judged later:
        by then it is still faulty, and a version that has passed does not come back. But a key may be deleted, and room
        be made.
        """
        if isinstance(error, VersionConflict):
            return all(mutation.expected_version != 0 for mutation in self._message.mutations if _has(mutation))
        return isinstance(error, InvalidRequest | Forbidden | Unauthenticated)


def _has(mutation: state_pb2.Mutation) -> bool:
    return mutation.HasField("expected_version")


class Clockwork:
    """The time of one call: its deadline, its waits."""

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        self._loop = asyncio.get_running_loop()
        self._give_up_at_s = self._loop.time() + timeout_s
        self._backoff = Backoff(WAIT_S_FIRST, WAIT_S_MAX, rng)

    def left_s(self) -> float:
        """Seconds that are left, at least 0."""
        return max(0.0, self._give_up_at_s - self._loop.time())

    def attempt_s(self) -> float:
        """How long one attempt may take."""
        left_s = self.left_s()
        return min(left_s, max(ATTEMPT_S_MIN, left_s / 2))

    async def pause(self, budget: RetryBudget, *, at_once: bool, is_free: bool = False) -> bool:
        """Waits before the next attempt; False when there is no time for one. A free one costs the budget nothing."""
        wait_s = 0.0 if at_once else self._backoff.next_s()
        while not is_free and not budget.take(self._loop.time()):
            wait_s = max(wait_s, self._backoff.next_s())
            if wait_s >= self.left_s():
                return False
            await asyncio.sleep(wait_s)
            wait_s = 0.0
        if wait_s >= self.left_s():
            return False
        await asyncio.sleep(wait_s)
        return True


class StateCalls:
    """The calls of one client. Belongs to one event loop."""

    def __init__(self, masters: Masters, links: WorkerLinks, rng: random.Random) -> None:
        self._rng = rng
        self._budget = RetryBudget(RETRIES_AT_ONCE, RETRIES_PER_S)
        self.map = ShardMap(masters)
        self._links = links
        self._following: dict[int, asyncio.Task[None]] = {}
        """By shard, what is done about calls that were passed on."""
        self._is_closed = False

    async def close(self) -> None:
        """Ends all connections to workers, and with them every call."""
        self._is_closed = True
        following = list(self._following.values())
        for task in following:
            task.cancel()
        await asyncio.gather(*following, return_exceptions=True)
        await self.map.close()

    async def connect(self, address: str, clock: Clockwork) -> WorkerLink:
        """An open connection to a worker. Raises Unreachable, and IndefiniteError once the client is closed."""
        if self._is_closed:
            raise IndefiniteError("the client was closed")  # Which nobody retries.
        return await self._links.connect(address, clock.left_s())

    def follow(self, table: ShardTable, shard_id: int, answered_by: str) -> None:
        """Sees to it that later calls for a shard go straight to the worker to which one was passed on; "" for none."""
        if answered_by and shard_id not in self._following and not self._is_closed:
            if self._links.is_open(answered_by):
                self._pass_on(table, shard_id, answered_by)
                return
            task = self._following[shard_id] = asyncio.create_task(self._follow(table, shard_id, answered_by))
            task.add_done_callback(lambda _: self._following.pop(shard_id))

    async def _follow(self, table: ShardTable, shard_id: int, address: str) -> None:
        # First the connection: until there is one calls are passed on, and none waits for a handshake.
        with suppress(CoordinatorError):
            await self._links.connect(address, CONNECT_TIMEOUT_S)
            self._pass_on(table, shard_id, address)

    def _pass_on(self, table: ShardTable, shard_id: int, address: str) -> None:
        if not table.pass_on(shard_id, address):
            self.map.renew_soon()

    def clock(self, timeout_s: float) -> Clockwork:
        """The time of a new call."""
        return Clockwork(timeout_s, self._rng)

    async def call(self, message: Message, timeout_s: float, *, any_replica: bool = False) -> Any:
        """The worker's answer to one operation. Raises an error of model/errors.py."""
        clock, tries = self.clock(timeout_s), Tries(message)
        table = await self.map.table(timeout_s)
        while True:
            address = ""
            try:
                target = table.locate(message.user)
                address = tries.hint or self._address(target, any_replica)
                if not address:
                    raise NotPrimary(f"shard {target.shard_id} has no primary at the moment", shard_id=target.shard_id)
                link = await self.connect(address, clock)
                call = link.ask(message, clock.attempt_s(), target.shard_id, target.epoch)
                response = await self.watched(call, link, [(message.user, target)])
                self.follow(table, target.shard_id, response.answered_by)
                return response
            except CoordinatorError as error:
                if not tries.failed(error, address):
                    raise tries.final() from None
            table = await self.next_table(clock, tries, table)

    async def call_primary(
        self, key_hash: int, attempt: Callable[[WorkerLink, float], Awaitable[Response]], timeout_s: float
    ) -> Response:
        """Run the idempotent `attempt(link, timeout_s)` on the primary for a key hash, with retries."""
        clock, tries = self.clock(timeout_s), Tries(None)
        table = await self.map.table(timeout_s)
        while True:
            address = ""
            try:
                target = table.locate_hash(key_hash)
                address = tries.hint or target.address
                if not address:
                    raise NotPrimary(f"shard {target.shard_id} has no primary at the moment", shard_id=target.shard_id)
                with told_as_ours(address):
                    return await attempt(await self.connect(address, clock), clock.attempt_s())
            except CoordinatorError as error:
                if not tries.failed(error, address):
                    raise tries.final() from None
            table = await self.next_table(clock, tries, table)

    async def next_table(self, clock: Clockwork, tries: Tries, table: ShardTable) -> ShardTable:
        """Waits for the next attempt, and for a new table where nobody said where to ask. Raises the final error."""
        if not await self.wait(clock, at_once=bool(tries.hint), is_free=tries.is_sent_on):
            raise tries.final() if not self._is_closed else IndefiniteError("the client was closed")
        return table if tries.hint else await self.newer(clock, table)

    async def wait(self, clock: Clockwork, *, at_once: bool, is_free: bool = False) -> bool:
        """Waits before a retry; False when there is no time for one."""
        if at_once and not self._is_closed:
            self.map.renew_soon()
        if self._is_closed or not await clock.pause(self._budget, at_once=at_once, is_free=is_free):
            return False
        return not self._is_closed

    async def newer(self, clock: Clockwork, table: ShardTable) -> ShardTable:
        """A new table; the old one when no master tells: shards go on without them, and what is in doubt stays so."""
        try:
            return await self.map.renew(clock.left_s())
        except CoordinatorError:
            if self._is_closed:
                raise
            table.forget_passed_on()
            return table

    def _address(self, target: Target, any_replica: bool) -> str:
        if any_replica and target.addresses:
            return self._rng.choice(target.addresses)
        return target.address

    async def watched(self, call: Any, link: WorkerLink, aims: Sequence[tuple[str, Target]]) -> Any:
        """The answer to a call that was begun, given up once one of the users that it is about has another primary."""
        watch = _Watch(self.map, call, link.address, aims)
        with told_as_ours(link.address):
            try:
                return await call
            except asyncio.CancelledError:
                if not watch.has_moved:
                    raise
                raise OutcomeUnknown(f"{link.address} did not answer, and is no longer the primary") from None
            finally:
                watch.stop()


class _Watch:
    """Looks after a silent call."""

    def __init__(self, shards: ShardMap, call: Any, address: str, aims: Sequence[tuple[str, Target]]) -> None:
        self._shards = shards
        self._call = call
        self._address = address
        self._aims = aims
        self._task: asyncio.Task[None] | None = None
        self._timer = asyncio.get_running_loop().call_later(WATCH_S, self._begin)
        self._caught_up: set[str] = set()
        """Users of whom the masters have said that they are where the call went."""
        self.has_moved = False

    def stop(self) -> None:
        """The call has ended."""
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def _begin(self) -> None:
        self._task = asyncio.create_task(self._look())

    async def _look(self) -> None:
        while True:
            try:
                table = await self._shards.renew(WATCH_S * 4)
            except CoordinatorError:
                pass  # Nobody knows better than that the call still may be answered.
            else:
                if any(self._is_elsewhere(table, user, target) for user, target in self._aims):
                    self.has_moved = True
                    self._call.cancel()
                    return
            await asyncio.sleep(WATCH_S)

    def _is_elsewhere(self, table: ShardTable, user: str, target: Target) -> bool:
        """True when the masters name another primary than that which was asked."""
        primary_address = table.locate(user).primary_address
        if primary_address == self._address:
            self._caught_up.add(user)
        # One that was sent where an answer pointed may be ahead of the masters, who still name the one before.
        is_ahead = primary_address == target.primary_address and user not in self._caught_up
        return primary_address not in ("", self._address) and not is_ahead
