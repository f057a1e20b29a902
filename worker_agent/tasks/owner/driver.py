"""Run a `TaskNode` on an event loop: submit its batches, and delay replies to callers until they are durable.

In this module and in node.py, a *tick* is a group of calls into the node whose writes are submitted together, usually
those of one event-loop iteration.

An owner's memory is ahead of its rows. So after any failure that may have left the two apart, the owner is discarded.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Protocol

from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary, OutcomeUnknown
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.grpc.errors import log_internal_error
from worker_agent.cluster.state.writes import PendingWrite
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.node import TaskNode
from worker_agent.tasks.owner.requests import Job
from worker_agent.tasks.owner.store.tenant import RowBatch, Shard, Tenant, Unreadable

_log = logging.getLogger(__name__)

BUSY_COMMITS = 4
"""The number of commits in flight at which group commit starts."""
BUSY_S = 0.1
"""How long group commit stays on after `BUSY_COMMITS` commits were in flight at once, or the node has asked for it."""
BATCH_S = 0.015
"""How long the driver collects changes before it submits them, while group commit is on.

The changes then share disk syncs and messages, which are most of a commit's cost.
"""
_TIMER_MARGIN_S = 0.001
"""Added to the delay of the driver's timer. If it fired slightly early, it would find nothing due and be set again."""
_REPLACED = "the task's shard has another owner now"


class Storage(Protocol):
    """The interface through which the driver writes to an owner's shard. Any failure discards the owner."""

    def submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[Any]:
        """Write rows atomically, after all that were submitted earlier. The future is done once they are durable."""

    def may_read(self) -> bool:
        """Return whether the shard's leases say that it has no other primary."""

    def barrier(self) -> Awaitable[object]:
        """Return once the replicas confirm that the shard had no other primary at the time of this call."""

    def pending_writes(self, user: str) -> Sequence[asyncio.Future[Any]]:
        """Return the writes to a user's state that are not applied yet."""

    def report_corruption(self, error: CorruptData) -> bool:
        """Report that this replica has corrupt data, and return whether another replica takes over the shard."""


class Timer(Protocol):
    """What `loop.call_later` returns."""

    def cancel(self) -> None: ...


@dataclass(eq=False)
class Tenure:
    """The I/O state of one owner: its storage, background tasks, writes in flight and waiting callers."""

    owner: Owner
    storage: Storage
    on_discarded: Callable[[], None]
    tasks: BackgroundTasks
    submitted: set[asyncio.Future[Any]] = field(default_factory=set)
    answers: dict[asyncio.Future[None], bool] = field(default_factory=dict)
    """The futures of the waiting callers, each with whether its request may have changed something."""


class Driver:
    """Runs a `TaskNode` on the event loop: submits its writes, sets its timer and starts its I/O jobs.

    Every call into the node must go through `apply` or `ask`. Set `start_job` first.
    """

    def __init__(self, node: TaskNode, call_later: Callable[[float, Callable[[], None]], Timer] | None = None) -> None:
        self.node = node
        self.tenures: dict[Owner, Tenure] = {}
        self._tenure_of: dict[Shard, Tenure] = {}
        self.start_job: Callable[[Job], None] = lambda _: None
        self._loop = asyncio.get_running_loop()
        self._call_later = call_later or self._loop.call_later
        self._is_batching = call_later is None  # A virtual clock would not end the wait.
        self._is_tick_due = False
        self._in_flight = 0
        self._busy_until_s = -math.inf
        self._timer: Timer | None = None
        self._timer_at_s = math.inf

    def add(self, owner: Owner, storage: Storage, on_discarded: Callable[[], None] = lambda: None) -> Tenure:
        """Add an owner to the node, and submit its writes to `storage` until it is discarded."""

        def on_error(name: str, error: BaseException) -> None:
            self._fail(error, owner)

        tenure = Tenure(owner=owner, storage=storage, on_discarded=on_discarded, tasks=BackgroundTasks(on_error))
        owner.shard.may_read = storage.may_read
        self.tenures[owner] = tenure
        self._tenure_of[owner.shard] = tenure
        self.node.add(owner)
        return tenure

    async def load(self, owner: Owner) -> None:
        """Load an owner's tasks, giving way to other work in between."""
        steps = owner.load()
        while True:
            self.apply(next, steps, None)
            if owner.shard.is_loaded:
                return
            await asyncio.sleep(0)

    def discard(self, owner: Owner, cause: str) -> None:
        """Close an owner, and fail its pending requests so that callers retry at the next owner. Idempotent."""
        tenure = self.tenures.pop(owner, None)
        if tenure is None:
            return
        del self._tenure_of[owner.shard]
        self.node.close(owner)
        tenure.tasks.cancel()
        for answer, is_change in tenure.answers.items():
            if not answer.done():
                answer.set_exception(_owner_gone(f"the task's owner stopped: {cause}", is_change=is_change))
        self._request_tick()
        tenure.on_discarded()

    def close(self) -> None:
        """Discard all owners."""
        for owner in list(self.tenures):
            self.discard(owner, "the worker is shutting down")
        if self._timer:
            self._timer.cancel()

    def spawn(self, owner: Owner, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background, and cancel it when the owner is discarded."""
        if owner in self.tenures:
            self.tenures[owner].tasks.spawn(work)
        else:
            work.close()

    def apply[T](self, event: Callable[..., T], *arguments: Any) -> T:
        """Return `event(*arguments)`, a call into the node, and arrange for its writes to be submitted.

        A CoordinatorError propagates. Any other error discards the owners that it may affect, and raises NotPrimary.
        """
        try:
            return event(*arguments)
        except CoordinatorError:
            raise
        except Exception as error:
            raise self._fail(error) from None
        finally:
            # Other writers of a user's state assume that an accepted change is in the log before their own.
            if self.node.context.has_state_writes:
                self._end_tick()
            self._request_tick()

    async def ask[T](
        self, tenant: Tenant, event: Callable[[], T], *, is_change: bool = False, accepts_lease: bool = False
    ) -> T:
        """Like `apply`, but return or raise only once all changes that the result depends on are durable.

        A read or a refusal also waits for the shard's replicas to confirm this owner, unless it `accepts_lease`.

        Raises:
            NotPrimary: The owner was discarded. For a change that may have been stored, OutcomeUnknown.
        """
        if tenant.shard not in self._tenure_of:
            raise NotPrimary(_REPLACED)
        self.node.context.operations[tenant.name] += 1
        try:
            result = self.apply(event)
        except CoordinatorError:
            await self.settle(tenant)  # A refusal, too, may rest on a change that is not durable.
            raise
        await self.settle(tenant, is_change=is_change, accepts_lease=accepts_lease)
        return result

    def in_groups(self, tenants: Iterator[Tenant], size: int) -> Iterator[list[Tenant]]:
        """Yield `tenants` in lists of up to `size`, advancing the iterator within `apply`. Raises like `apply`."""
        while group := self.apply(lambda: list(islice(tenants, size))):
            yield group

    def settle(self, tenant: Tenant, *, is_change: bool = False, accepts_lease: bool = False) -> asyncio.Future[None]:
        """Return a future that is done once a tenant's changes so far are durable. It fails like `ask`."""
        answer: asyncio.Future[None] = self._loop.create_future()
        tenure = self._tenure_of.get(tenant.shard)
        if tenure is None:
            answer.set_exception(_owner_gone(_REPLACED, is_change=is_change))
            return answer
        tenure.answers[answer] = is_change
        tenant.later(self._answer, tenure, answer)
        if not (is_change or accepts_lease):
            tenant.batch.needs_confirmation = True
        self._request_tick()
        return answer

    def settle_all(self, tenants: Collection[Tenant]) -> Awaitable[object]:
        """Like `settle`, for a change in several tenants."""
        answers = [self.settle(tenant, is_change=True) for tenant in tenants]
        return answers[0] if len(answers) == 1 else asyncio.gather(*answers)

    @staticmethod
    def _answer(tenure: Tenure, answer: asyncio.Future[None]) -> None:
        del tenure.answers[answer]
        if not answer.done():
            answer.set_result(None)

    def _fail(self, error: BaseException, owner: Owner | None = None) -> CoordinatorError:
        """Discard the owners that may be in the middle of a change, and return the error for the caller.

        That is `owner`, or the one with the corrupt rows. If neither is known, it is all of them.
        """
        if isinstance(error, Unreadable):
            self._fail_unreadable(error)
        else:
            is_expected = isinstance(error, CoordinatorError)
            if not is_expected:
                log_internal_error(error, "the owner of tasks")
            for each in [owner] if owner else list(self.tenures):
                self.discard(each, str(error) if is_expected else "internal error")
        return NotPrimary("the owner of the task is restarting")

    def _fail_unreadable(self, error: Unreadable) -> None:
        tenure = self._tenure_of.get(error.tenant.shard)
        if tenure is None:
            return
        if not tenure.storage.report_corruption(error.cause):  # The next owner reads the same rows, and must skip them.
            _log.error("the tasks of user %r are unavailable: %s", error.tenant.user, error)
            self.node.context.corrupt[error.tenant.name] = error.cause
        self.discard(tenure.owner, str(error))

    # Ticks

    def flush(self) -> None:
        """Submit the buffered writes now, so that they precede another writer's in the replication log."""
        self._end_tick()

    def _request_tick(self) -> None:
        if not self._is_tick_due:
            self._is_tick_due = True
            if self._is_batching and self._loop.time() < self._busy_until_s:
                self._loop.call_later(BATCH_S, self._on_tick_due)
            else:
                self._loop.call_soon(self._on_tick_due)

    def _on_tick_due(self) -> None:
        self._is_tick_due = False
        self._end_tick()

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at_s = math.inf
        self._end_tick()

    def _end_tick(self) -> None:
        context = self.node.context
        try:
            batches = self.node.end_tick()
        except Exception as error:
            self._fail(error)
            batches = []
        context.has_state_writes = False
        # Completing a batch can start a further tick, whose writes must not overtake these.
        complete = list(filter(self._submit, batches))
        if context.wants_group_commit or (batches and self._in_flight >= BUSY_COMMITS):
            context.wants_group_commit = False
            self._busy_until_s = self._loop.time() + BUSY_S
        for batch in complete:
            self._complete(batch)

        jobs = context.jobs.copy()
        context.jobs.clear()  # In place, because delayed effects hold its `append`.
        for job in jobs:
            self.start_job(job)
        if self.node.wake_at_s < self._timer_at_s and self.tenures:
            self._set_timer(self.node.wake_at_s)

    def _set_timer(self, at_s: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_at_s = at_s
        delay_s = at_s - self.node.context.clock.monotonic()
        self._timer = self._call_later(delay_s + _TIMER_MARGIN_S if delay_s > 0 else 0, self._on_timer)

    def _submit(self, batch: RowBatch) -> bool:
        """Start to make a batch durable. Return True if it already is."""
        tenant = batch.tenant
        tenure = self._tenure_of.get(tenant.shard)
        if tenure is None:  # An earlier batch of this tick has failed.
            self._drop_state_writes(batch)
            return False
        storage = tenure.storage
        durable: asyncio.Future[Any]
        try:
            others = storage.pending_writes(tenant.name) if batch.awaits_state else ()
            if batch.rows or batch.state_writes:
                durable = storage.submit(tenant.name, batch.rows, batch.state_writes)
            elif batch.needs_confirmation or not storage.may_read():
                durable = asyncio.ensure_future(storage.barrier())
            elif others:
                durable = self._loop.create_future()
                durable.set_result(None)
            else:
                return True
        except Exception as error:
            self._drop_state_writes(batch)
            self._fail(Unreadable(tenant, error) if isinstance(error, CorruptData) else error, tenure.owner)
            return False
        if others:
            durable = asyncio.ensure_future(_after(others, durable))
        tenure.submitted.add(durable)
        self._in_flight += 1
        durable.add_done_callback(partial(self._on_durable, tenure, batch))
        return False

    def _drop_state_writes(self, batch: RowBatch) -> None:
        for write in batch.state_writes:
            self.node.context.overlay.drop(write)

    def _on_durable(self, tenure: Tenure, batch: RowBatch, durable: asyncio.Future[Any]) -> None:
        tenure.submitted.discard(durable)
        self._in_flight -= 1
        if durable.cancelled():
            self.discard(tenure.owner, "a write was cancelled")
        elif durable.exception():
            self.discard(tenure.owner, str(durable.exception()))
        else:
            self._complete(batch)

    def _complete(self, batch: RowBatch) -> None:
        tenure = self._tenure_of.get(batch.tenant.shard)
        if tenure is None:
            return
        try:
            self.apply(batch.tenant.complete, batch)
        except CoordinatorError as error:  # The batch's other effects have not run.
            self.discard(tenure.owner, str(error))


def _owner_gone(message: str, *, is_change: bool) -> CoordinatorError:
    """Return the error for a caller whose owner was discarded. A change may have been stored all the same."""
    return OutcomeUnknown(message) if is_change else NotPrimary(message)


async def _after(others: Sequence[asyncio.Future[Any]], durable: asyncio.Future[Any]) -> None:
    await asyncio.wait([*others, durable])
    durable.result()
