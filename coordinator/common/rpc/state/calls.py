"""Route state operations to workers and retry them until the caller's deadline.

An attempt goes to the primary in the shard map, or to the address in the last redirect. A failure triggers a map
refresh and a short random delay. Retries are rate-limited; excess retries wait instead of failing. The first retry
after a redirect is exempt. Retrying is safe because every operation is a read or carries a request ID.

While an attempt is unanswered, the map is polled every WATCH_S. If the primary has changed, the attempt is
abandoned. A frozen worker therefore delays clients no longer than a crashed one. Inside a worker, the poll waits for
the next lease grant to announce the change. A worker that answers other calls is only busy, so polls start later.
A silent worker may only be cut off from this client, so an attempt is also abandoned for a detour (detours.py).

Attempts in flight are limited (windows.py). One that a worker rejects as overloaded keeps its slot for the worker's
retry hint, which slows the whole client down.

outcomes.py decides whether the final error is definite. The one exception is a version conflict that also rules out
every earlier attempt.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    Expired,
    IndefiniteError,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    Unreachable,
    VersionConflict,
)
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.outcomes import CallOutcome
from coordinator.common.rpc.retry import WAIT_S_FIRST, RetryBudget, can_wait, may_retry
from coordinator.common.rpc.shard_map import ShardMapCache, ShardTable, Target
from coordinator.common.rpc.state.types import Message
from coordinator.common.rpc.state.windows import Windows
from coordinator.common.rpc.workers import CONNECT_TIMEOUT_S, WorkerLink, WorkerLinks
from coordinator.common.runtime.backoff import Backoff

Key = str | int
"""A user, or the hash of a key."""

WATCH_S = 0.5
ATTEMPT_S_MIN = 1.0
"""Minimum timeout of one attempt, if that much time is left. An attempt normally gets half of the time left."""
WAIT_S_MAX = 0.25
RETRY_BURST = 200.0
RETRIES_PER_S = 100.0
QUEUE_SHARE_MAX = 0.75
"""Fraction of its timeout in which a call may wait for the in-flight limit (windows.py).

The rest is reserved, so that a request that is sent has time to finish.
"""


class Attempts:
    """The failure history of one operation."""

    def __init__(self, message: Any) -> None:
        self._message = message
        self._outcome = CallOutcome(message)
        self._last: CoordinatorError | None = None
        self._count = 0
        self.hint = ""
        """The redirect address from the last response, or empty."""
        self.was_overloaded = False
        """Whether the last attempt was rejected for overload, which a new map would not help."""

    def failed(self, error: CoordinatorError, address: str = "") -> bool:
        """Record a failed attempt. Return whether the operation may be retried."""
        self._count += 1
        self.was_overloaded = isinstance(error, Overloaded)
        self.hint = ""
        if isinstance(error, NotPrimary) and error.primary_address != address:
            self.hint = error.primary_address
        self._outcome.record(error)
        # An earlier error from a worker is more informative than a connection failure or timeout.
        if self._last is None or not isinstance(error, Unreachable | TimedOut):
            self._last = error
        return may_retry(error)

    @property
    def is_first_redirect(self) -> bool:
        """Whether the only failure was a redirect or refused connection, as during a graceful shutdown."""
        return self._count == 1 and isinstance(self._last, NotPrimary | Unreachable)

    def final(self) -> CoordinatorError:
        """Return the error to report to the caller."""
        last = self._last or Expired("timed out before the first attempt")
        if isinstance(last, Unreachable):  # To callers, Unreachable means that no master is reachable.
            last = NotPrimary(f"{last}, and the shard has no other primary yet; see `clusterctl nodes list`")
        return last if self._is_certain(last) else self._outcome.final(last)

    def _is_certain(self, error: CoordinatorError) -> bool:
        """Return whether the error proves that no earlier attempt was or will be applied.

        An applied attempt would have been recognized by its request ID. An attempt in flight is evaluated later, and an
        old version never returns. But a key may be deleted, so version 0 can.
        """
        if not isinstance(error, VersionConflict) or not isinstance(self._message, state_pb2.WriteRequest):
            return False
        return all(mutation.expected_version != 0 for mutation in self._message.mutations if _is_conditional(mutation))


def _is_conditional(mutation: state_pb2.Mutation) -> bool:
    return mutation.HasField("expected_version")


class Deadline:
    """The deadline and backoff of one call."""

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadline_s = self._loop.time() + timeout_s
        self._timeout_s = timeout_s
        self._reserve_s = timeout_s * (1 - QUEUE_SHARE_MAX)
        self._backoff = Backoff(WAIT_S_FIRST, WAIT_S_MAX, rng)

    def left_s(self) -> float:
        """Return the seconds until the deadline, or 0 after it."""
        return max(0.0, self._deadline_s - self._loop.time())

    def queue_s(self) -> float:
        """Return how many more seconds the call may wait for the in-flight limit (windows.py)."""
        return max(0.0, self.left_s() - self._reserve_s)

    async def obey_hint(self, error: CoordinatorError) -> None:
        """Wait as long as an overloaded worker asks, but not past the deadline."""
        if isinstance(error, Overloaded) and error.retry_after_s:
            await asyncio.sleep(min(error.retry_after_s, self.left_s()))

    def attempt_s(self) -> float:
        """Return the timeout for the next attempt."""
        left_s = self.left_s()
        return min(left_s, max(ATTEMPT_S_MIN, left_s / 2))

    async def pause(self, budget: RetryBudget, *, at_once: bool, is_free: bool = False) -> bool:
        """Wait for the next attempt, or return False if no time is left. `is_free` bypasses the budget."""
        wait_s = 0.0 if at_once else self._backoff.next_s()
        while not is_free and not budget.take(self._loop.time()):
            wait_s = max(wait_s, self._backoff.next_s())
            if not can_wait(wait_s, self.left_s(), self._timeout_s):
                return False
            await asyncio.sleep(wait_s)
            wait_s = 0.0
        if not self.left_s() or (wait_s and not can_wait(wait_s, self.left_s(), self._timeout_s)):
            return False
        await asyncio.sleep(wait_s)
        return True


class StateCalls:
    """Routes and retries one client's state operations. Bound to one event loop."""

    def __init__(self, masters: Masters, links: WorkerLinks, rng: random.Random) -> None:
        self._rng = rng
        self._budget = RetryBudget(RETRY_BURST, RETRIES_PER_S)
        self.map = ShardMapCache(masters)
        self._links = links
        self.windows = Windows()
        self._watches: dict[_Watch, None] = {}
        self._watcher: asyncio.Task[None] | None = None
        self._following: dict[int, asyncio.Task[None]] = {}
        """Shard ID to the task that is connecting to its new primary."""
        self._is_closed = False

    async def close(self) -> None:
        """Stop background tasks and reject further attempts. The owner of the connections closes them."""
        self._is_closed = True
        following = [*self._following.values(), *filter(None, [self._watcher])]
        for task in following:
            task.cancel()
        await asyncio.gather(*following, return_exceptions=True)
        await self.map.close()

    async def connect(self, address: str, clock: Deadline) -> WorkerLink:
        """Connect to a worker. Raise Unreachable on failure, or IndefiniteError if the client is closed."""
        if self._is_closed:
            raise IndefiniteError("the client was closed")  # Not retryable.
        return await self._links.connect(address, clock.left_s())

    def on_silent(self, address: str) -> None:
        """Start looking for a relay to a worker that has left calls unanswered. See `WorkerLinks.on_silent`."""
        self._links.on_silent(address)

    def follow(self, table: ShardTable, shard_id: int, answered_by: str) -> None:
        """Route a shard's later requests directly to `answered_by`, which is empty unless a request was forwarded."""
        if answered_by and shard_id not in self._following and not self._is_closed:
            if self._links.is_open(answered_by):
                self._redirect(table, shard_id, answered_by)
                return
            task = self._following[shard_id] = asyncio.create_task(self._follow(table, shard_id, answered_by))
            task.add_done_callback(lambda _: self._following.pop(shard_id))

    async def _follow(self, table: ShardTable, shard_id: int, address: str) -> None:
        # Connect first. Forwarding continues meanwhile, so no request waits for the handshake.
        with suppress(CoordinatorError):
            await self._links.connect(address, CONNECT_TIMEOUT_S)
            self._redirect(table, shard_id, address)

    def _redirect(self, table: ShardTable, shard_id: int, address: str) -> None:
        if not table.redirect(shard_id, address):
            self.map.start_fetch()

    def clock(self, timeout_s: float) -> Deadline:
        """Start the deadline for a new call."""
        return Deadline(timeout_s, self._rng)

    async def call(self, message: Message, timeout_s: float, *, any_replica: bool = False) -> Any:
        """Send one operation, with retries, and return the response. Raises CoordinatorError."""
        clock, attempts = self.clock(timeout_s), Attempts(message)
        table = await self.map.table(timeout_s)
        while True:
            address, slots = "", []
            try:
                target = table.locate(message.user)
                address = attempts.hint or self._address(target, any_replica)
                if not address:
                    raise NotPrimary(f"shard {target.shard_id} has no primary at the moment", shard_id=target.shard_id)
                shard_window, worker_window = self.windows.for_operation(address, target.shard_id)
                slots.append(await shard_window.acquire(clock.queue_s()))
                slots.append(await worker_window.acquire(clock.queue_s()))
                if (latest := await self.map.table(clock.left_s())) is not table:
                    table = latest
                    if table.locate(message.user).address != target.address:
                        continue  # The shard moved during the wait.
                link = await self.connect(address, clock)
                call = link.ask(message, clock.attempt_s(), target.shard_id, target.epoch)
                left_s = clock.left_s()
                try:
                    response = await self.watched(call, link, [(message.user, target)])
                except Overloaded, TimedOut, Expired:
                    worker_window.adapt(math.inf)
                    raise
                worker_window.adapt(left_s - clock.left_s())
                self.follow(table, target.shard_id, response.answered_by)
                return response
            except CoordinatorError as error:
                if not attempts.failed(error, address) or (isinstance(error, Overloaded) and not clock.queue_s()):
                    raise attempts.final() from None
                await clock.obey_hint(error)
            finally:
                for slot in slots:
                    slot.release()
            table = await self.next_table(clock, attempts, table)

    async def call_primary[Response](
        self,
        key_hash: int,
        attempt: Callable[[WorkerLink, float], Awaitable[Response]],
        timeout_s: float,
        *,
        request: Any,
    ) -> Response:
        """Run the idempotent `attempt(link, timeout_s)` on the primary for a key hash, with retries.

        `request` is the message that `attempt` sends, which tells a read from a change. An attempt is cancelled if it
        is still unanswered when the primary changes.
        """
        clock, attempts = self.clock(timeout_s), Attempts(request)
        table = await self.map.table(timeout_s)
        while True:
            address = ""
            try:
                target = table.locate_hash(key_hash)
                address = attempts.hint or target.address
                if not address:
                    raise NotPrimary(f"shard {target.shard_id} has no primary at the moment", shard_id=target.shard_id)
                link = await self.connect(address, clock)
                response: Response = await self.watched(attempt(link, clock.attempt_s()), link, [(key_hash, target)])
                return response
            except CoordinatorError as error:
                # A late retry would time out, and turn a definite refusal into an unknown outcome.
                if not attempts.failed(error, address) or (isinstance(error, Overloaded) and not clock.queue_s()):
                    raise attempts.final() from None
            table = await self.next_table(clock, attempts, table)

    async def next_table(self, clock: Deadline, attempts: Attempts, table: ShardTable) -> ShardTable:
        """Wait to retry, refreshing the table unless redirected. Raise the final error if no time is left."""
        if not await self.wait(clock, at_once=bool(attempts.hint), is_free=attempts.is_first_redirect):
            raise attempts.final() if not self._is_closed else IndefiniteError("the client was closed")
        return table if attempts.hint or attempts.was_overloaded else await self.refresh_or_keep(clock, table)

    async def wait(self, clock: Deadline, *, at_once: bool, is_free: bool = False) -> bool:
        """Wait before a retry. Return False if no time is left or the client is closed."""
        if at_once and not self._is_closed:
            self.map.start_fetch()
        if self._is_closed or not await clock.pause(self._budget, at_once=at_once, is_free=is_free):
            return False
        return not self._is_closed

    async def refresh_or_keep(self, clock: Deadline, table: ShardTable) -> ShardTable:
        """Refresh the table, or keep the old one if no master responds.

        Shards keep serving without the masters, and a master's error must not mask a write's unknown outcome.
        """
        try:
            return await self.map.refresh(clock.left_s())
        except CoordinatorError:
            if self._is_closed:
                raise IndefiniteError("the client was closed") from None
            table.clear_redirects()
            return table

    def _address(self, target: Target, any_replica: bool) -> str:
        if any_replica and target.addresses:
            return self._rng.choice(target.addresses)
        return target.address

    async def watched(self, call: Awaitable[Any], link: WorkerLink, targets: Sequence[tuple[Key, Target]]) -> Any:
        """Await a call, abandoning it if the primary of any of its keys changes."""
        watch = _Watch(link, targets)
        timer = asyncio.get_running_loop().call_later(WATCH_S, self._start_watching, watch)
        with translate_rpc_errors(link.address):
            try:
                response = await call
                link.answered_at_s = asyncio.get_running_loop().time()
                return response
            except asyncio.CancelledError:
                if not watch.has_moved or watch.caller.uncancel() > watch.cancellations:
                    raise
                why = "only answers through another worker" if link.is_bypassed else "is no longer the primary"
                raise OutcomeUnknown(f"{link.address} did not answer, and {why}") from None
            finally:
                timer.cancel()
                self._watches.pop(watch, None)

    def _start_watching(self, watch: _Watch) -> None:
        self._watches[watch] = None
        if not self._is_closed and (self._watcher is None or self._watcher.done()):
            self._watcher = asyncio.create_task(self._poll_map())

    async def _poll_map(self) -> None:
        """Refresh the map once for all slow calls, so that overloaded workers do not also overload the masters."""
        while self._watches:
            watches = list(self._watches)  # A later call may have been routed by a newer map than this fetch returns.
            for watch in watches:
                if watch.link.is_bypassed:
                    watch.abandon()
                elif watch.is_silent:
                    self._links.on_silent(watch.link.address)
            if any(watch.is_overdue for watch in watches):
                with suppress(CoordinatorError):  # Without a newer map, keep waiting for the responses.
                    table = await self.map.poll(WATCH_S * 4)
                    for watch in watches:
                        if watch in self._watches:  # Otherwise its caller has gone on to something else.
                            watch.check(table)
            await asyncio.sleep(WATCH_S)


class _Watch:
    """Interrupts the current task, as `asyncio.timeout` does, when the primary that it is calling changes."""

    def __init__(self, link: WorkerLink, targets: Sequence[tuple[Key, Target]]) -> None:
        caller = asyncio.current_task()
        assert caller is not None
        self.caller = caller
        self.cancellations = caller.cancelling()
        self.link = link
        self._address = link.address
        self._started_s = caller.get_loop().time()
        self._targets = targets
        self._caught_up: set[Key] = set()
        """The keys for which the masters have confirmed the called worker as primary."""
        self.has_moved = False

    @property
    def is_silent(self) -> bool:
        """Whether the worker has answered no call for a while."""
        return self.caller.get_loop().time() - self.link.answered_at_s >= 2 * WATCH_S

    @property
    def is_overdue(self) -> bool:
        """Whether the worker has gone silent, or this call has taken too long even for a busy one."""
        return self.is_silent or self.caller.get_loop().time() - self._started_s >= 6 * WATCH_S

    def check(self, table: ShardTable) -> None:
        """Cancel the call if `table` names another primary."""
        if any(self._is_elsewhere(table, key, target) for key, target in self._targets):
            self.abandon()

    def abandon(self) -> None:
        """Cancel the call, so that it is routed again."""
        if not self.has_moved:
            self.has_moved = True
            self.caller.cancel()

    def _is_elsewhere(self, table: ShardTable, key: Key, target: Target) -> bool:
        """Return whether the masters report a primary other than the called worker."""
        primary_address = (table.locate(key) if isinstance(key, str) else table.locate_hash(key)).primary_address
        if primary_address == self._address:
            self._caught_up.add(key)
        # A redirect may be newer than the masters' map, which then still names the previous primary.
        is_ahead = primary_address == target.primary_address and key not in self._caught_up
        return primary_address not in ("", self._address) and not is_ahead
