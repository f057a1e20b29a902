"""Run a `TaskNode` on an event loop: submit its batches, and delay replies to callers until they are durable.

In this module and in node.py, a *tick* is a group of calls into the node whose writes are submitted together, usually
those of one event-loop iteration.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary, OutcomeUnknown
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.grpc.errors import log_internal_error
from worker_agent.data.state.writes import PendingWrite
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.node import TaskNode
from worker_agent.tasks.owner.requests import Job
from worker_agent.tasks.owner.rows import Home, RowBatch, Unreadable

T = TypeVar("T")
_log = logging.getLogger(__name__)

BUSY_COMMITS = 4
BUSY_S, BATCH_S = 0.1, 0.015
"""Group commit under load: for `BUSY_S` after `BUSY_COMMITS` commits were in flight at once, each tick collects changes
for `BATCH_S`. The changes then share disk syncs and messages, which are most of a commit's cost."""


class Storage(Protocol):
    """The shard of one owner. Any failure discards the owner."""

    def submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[Any]:
        """Write rows atomically, after all that were submitted earlier. The future is done once they are durable."""

    def may_read(self) -> bool:
        """Return whether the shard is known to have no other primary."""

    def barrier(self) -> Awaitable[object]:
        """Return once it is known that the shard had no other primary at the time of this call."""

    def pending_writes(self, user: str) -> Sequence[asyncio.Future[Any]]:
        """Return the writes to a user's state that are not applied yet."""

    def report_corruption(self, error: CorruptData) -> bool:
        """Return whether another replica takes over."""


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
    """Drives a `TaskNode`. Every call into the node must go through `apply` or `ask`. Set `start_job` first."""

    def __init__(self, node: TaskNode, call_later: Callable[[float, Callable[[], None]], Timer] | None = None) -> None:
        self.node = node
        self.tenures: dict[Owner, Tenure] = {}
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
        """Start driving an owner."""

        def on_error(name: str, error: BaseException) -> None:
            self._fail(error, owner)

        tasks = BackgroundTasks(on_error)
        tenure = self.tenures[owner] = Tenure(owner, storage, on_discarded, tasks)
        self.node.owners.append(owner)
        return tenure

    async def load(self, owner: Owner) -> None:
        """Load an owner's tasks, giving way to other work in between."""
        steps = owner.load()
        while self.apply(next, steps, owner) is not owner:  # noqa: ASYNC110
            await asyncio.sleep(0)

    def discard(self, owner: Owner, cause: str) -> None:
        """Forget an owner, and fail its callers so that they ask the next one. Idempotent."""
        if (tenure := self.tenures.pop(owner, None)) is None:
            return
        self.node.close(owner)
        tenure.tasks.cancel()
        for answer, is_change in tenure.answers.items():
            if not answer.done():
                answer.set_exception(
                    (OutcomeUnknown if is_change else NotPrimary)(f"the task's owner stopped: {cause}")
                )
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
        if tenure := self.tenures.get(owner):
            tenure.tasks.spawn(work)
        else:
            work.close()

    def apply(self, event: Callable[..., T], *arguments: Any) -> T:
        """Call into the node. Raises the call's CoordinatorError. Other errors discard owners and raise NotPrimary."""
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

    async def ask(self, home: Home, event: Callable[[], T], *, is_change: bool = False) -> T:
        """Like `apply`, but return or raise only once all changes that the result depends on are durable.

        Raises:
            NotPrimary: The owner was discarded. For a change that may have been stored, OutcomeUnknown.
        """
        self._tenure(home.owner)
        try:
            result = self.apply(event)
        except CoordinatorError:
            await self.settle(home)
            raise
        await self.settle(home, is_change=is_change)
        return result

    def settle(self, home: Home, *, is_change: bool = False) -> asyncio.Future[None]:
        """Return a future that is done once a home's changes so far are durable. It fails like `ask`."""
        answer: asyncio.Future[None] = self._loop.create_future()
        if (tenure := self.tenures.get(home.owner)) is None:
            answer.set_exception(
                (OutcomeUnknown if is_change else NotPrimary)("the task's shard has another owner now")
            )
            return answer
        tenure.answers[answer] = is_change
        home.later(self._answer, tenure, answer)
        self._request_tick()
        return answer

    def settle_all(self, homes: Collection[Home]) -> Awaitable[object]:
        """Like `settle`, for a change in several homes."""
        answers = [self.settle(home, is_change=True) for home in homes]
        return answers[0] if len(answers) == 1 else asyncio.gather(*answers)

    @staticmethod
    def _answer(tenure: Tenure, answer: asyncio.Future[None]) -> None:
        del tenure.answers[answer]
        if not answer.done():
            answer.set_result(None)

    def _tenure(self, owner: Owner) -> Tenure:
        if (tenure := self.tenures.get(owner)) is None:
            raise NotPrimary("the task's shard has another owner now")
        return tenure

    def _fail(self, error: BaseException, owner: Owner | None = None) -> CoordinatorError:
        """Discard the owners that may be in the middle of a change, and return the error for the caller."""
        if isinstance(error, Unreadable):
            owner = error.home.owner
            if (tenure := self.tenures.get(owner)) and not tenure.storage.report_corruption(error.cause):
                _log.error("the tasks of user %r are unavailable: %s", error.home.user, error)
                self.node.context.corrupt[error.home.name] = error.cause
        elif not isinstance(error, CoordinatorError):
            log_internal_error(error, "the owner of tasks")
        for each in [owner] if owner else list(self.tenures):
            self.discard(each, str(error) if isinstance(error, CoordinatorError | Unreadable) else "internal error")
        return NotPrimary("the owner of the task is restarting")

    # Ticks

    def flush(self) -> None:
        """Submit the changes so far, so that they precede another writer's in the log."""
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
        self._timer, self._timer_at_s = None, math.inf
        self._end_tick()

    def _end_tick(self) -> None:
        node, context = self.node, self.node.context
        try:
            batches = node.end_tick()
        except Exception as error:
            self._fail(error)
            batches = []
        context.has_state_writes = False
        confirmed = list(filter(self._submit, batches))
        if batches and self._in_flight >= BUSY_COMMITS:
            self._busy_until_s = self._loop.time() + BUSY_S
        for batch in confirmed:
            self._complete(batch)
        jobs, context.jobs[:] = context.jobs[:], []
        for job in jobs:
            self.start_job(job)
        if node.wake_at_s < self._timer_at_s and self.tenures:
            if self._timer:
                self._timer.cancel()
            self._timer_at_s = node.wake_at_s
            delay_s = node.wake_at_s - node.dispatcher.clock.monotonic()
            self._timer = self._call_later(delay_s + 0.001 if delay_s > 0 else 0, self._on_timer)

    def _submit(self, batch: RowBatch) -> bool:
        """Start to make a batch durable. Return True if it already is."""
        home = batch.home
        try:
            storage = (tenure := self._tenure(home.owner)).storage
            others = storage.pending_writes(home.name) if batch.awaits_state else ()
            if batch.rows or batch.state_writes:
                durable: asyncio.Future[Any] = storage.submit(home.name, batch.rows, batch.state_writes)
            elif others or not storage.may_read():
                durable = asyncio.ensure_future(storage.barrier())
            else:
                return True
        except Exception as error:
            for write in batch.state_writes:
                self.node.context.overlay.drop(write)
            self._fail(Unreadable(home, error) if isinstance(error, CorruptData) else error, home.owner)
            return False
        if others:
            durable = asyncio.ensure_future(_after(others, durable))
        tenure.submitted.add(durable)
        self._in_flight += 1
        durable.add_done_callback(partial(self._on_durable, tenure, batch))
        return False

    def _on_durable(self, tenure: Tenure, batch: RowBatch, durable: asyncio.Future[Any]) -> None:
        tenure.submitted.discard(durable)
        self._in_flight -= 1
        if durable.cancelled() or durable.exception():
            self.discard(tenure.owner, "a write was cancelled" if durable.cancelled() else str(durable.exception()))
        else:
            self._complete(batch)

    def _complete(self, batch: RowBatch) -> None:
        if not batch.home.owner.is_closed:
            try:
                self.apply(batch.home.complete, batch)
            except CoordinatorError as error:
                self.discard(batch.home.owner, str(error))


async def _after(others: Sequence[asyncio.Future[Any]], durable: asyncio.Future[Any]) -> None:
    await asyncio.wait([*others, durable])
    durable.result()
