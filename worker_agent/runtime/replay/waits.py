"""Run the waits that an attempt does not replay: end them, commit the handler's changes, and suspend the handler.

A wait is two journaled calls: its start, which records its end time, and its end, which alone consumes a signal. One
monitor task ends the waits one at a time, and lets the handler react in between. It runs only once the replay is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.waits import SIGNALS_MAX, WAITS_MAX, admits
from worker_agent.errors import Released, Suspended
from worker_agent.runtime.replay.branches import Branches
from worker_agent.runtime.replay.journal import Journal, Role
from worker_agent.runtime.replay.order import settle
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.requests import (
    Activity,
    Changes,
    DropSignals,
    JournalEntry,
    R,
    Request,
    Result,
    Runtime,
    Signal,
    Wait,
    Wakeup,
)

CHILD_DELAY_S = 0.05
"""A shorter wait for a child never starts the monitor."""


@dataclass(eq=False, slots=True)
class Work:
    """A step in flight."""

    name: str
    parent: Work | None
    role: Role
    may_repeat: bool
    """Whether it may start again after the task's `timeout_s` has cut it off."""
    is_node: bool = False
    """Whether it is a framework's graph node, which may start again once it has called a model."""
    has_effects: bool = False
    """Whether a step with the role "effect" has finished inside it."""
    until_s: float = 0
    """The end of its own timeout, on the loop's clock."""
    waits_for_provider: bool = True
    """See `Step`. This and the next two fields belong to resending.py."""
    outage_since_ms: int = 0
    """Since when the model calls directly inside it have failed, or 0."""
    excused_until_s: float = 0
    """`until_s` already allows for the waits for a provider up to this time."""

    @property
    def may_have_effects(self) -> bool:
        """Whether it runs the app's code, so that starting it again may repeat an action."""
        return self.role == "effect" or self.is_node

    def chain(self) -> list[Work]:
        """Return this step and those around it."""
        return [self, *(self.parent.chain() if self.parent else ())]


@dataclass(eq=False, slots=True)
class Pending:
    """A call that waits."""

    work: Work | None
    """The innermost step that it blocks."""
    until_ms: int = 0
    started_ms: int = 0
    signals: Sequence[str] = ()
    children: Sequence[str] = ()
    senders: Sequence[str] = ()
    """See WakeCondition in task.proto."""
    is_leaving: bool = False
    """Whether it is a step that may not start, because the attempt must leave this process."""
    future: asyncio.Future[Any] = field(default_factory=asyncio.Future)
    signal_id: str = ""
    ended_ms: int = 0

    @property
    def is_held(self) -> bool:
        """Whether it is inside a step, and so must stay in memory. The step that awaits a child does not count."""
        return bool(self.work and (self.until_ms or self.work.parent))


class WaitEnd(NamedTuple):
    """The signal that has ended a wait, with its value as JSON. For a task that has ended, `name` is its id."""

    name: str
    value: str
    sender: str


class Approvals(Protocol):
    """The events that show a wait in the task's thread."""

    def opened(self) -> Sequence[JournalEntry]: ...

    def closed(self, end: WaitEnd | None) -> Sequence[JournalEntry]: ...


class WaitHost(Protocol):
    """What the waits need of `Replay`."""

    branches: Branches
    changes: Changes
    journal: Journal
    writer: JournalWriter

    async def request(self, request: Request[R]) -> R: ...
    async def prepare_commit(self) -> bool: ...
    async def commit(self) -> None: ...
    async def prepare_suspension(self) -> None: ...
    def unwind(self, error: BaseException) -> None: ...


class Waits:
    """Runs the waits of one attempt."""

    def __init__(self, replay: WaitHost, runtime: Runtime) -> None:
        self.consumed: dict[str, None] = {}
        """The ids of the signals that the journal records as consumed."""
        self.steps: set[Work] = set()
        self.open_reads = 0
        self.is_draining = False
        """Whether the handler has raised. No further step starts then, and no wait ends."""
        self._replay = replay
        self._runtime = runtime
        self._pending: dict[Pending, None] = {}
        self._holds = 0
        self._is_new = False
        """Whether a wait has begun since the last commit point."""
        self._changed: asyncio.Future[None] | None = None
        self._monitor: asyncio.Task[None] | None = None

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep the attempt in memory, without commit points, while the block uses what a replay cannot restore."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self.note_change()

    @property
    def is_occupied(self) -> bool:
        """Whether the handler waits, or has a step in flight that may take long."""
        return bool(self._pending) or any(each.role in ("effect", "model") for each in self.steps)

    def running(self) -> set[Work]:
        """Return the steps in flight that are not waiting."""
        return self.steps.difference(*(each.work.chain() for each in self._live() if each.work))

    def note_change(self) -> None:
        """Wake the monitor task, so that it evaluates the waits again."""
        if self._changed and not self._changed.done():
            self._changed.set_result(None)

    async def wait(self, pending: Pending) -> Signal | str | None:
        """Return a signal, the id of a task that has ended, or None at the end time."""
        replies = [self._watch(pending, self._runtime.call(Result(each)), each) for each in pending.children]
        self._is_new = True
        try:
            outcome: Signal | str | None = await self._block(pending, 0)
            return outcome
        finally:
            for reply in replies:
                _discard(reply)

    async def wait_for_child(self, work: Work | None, task_id: str) -> tuple[str, str]:
        """Return the answer to a `Result`."""
        pending = Pending(work, children=[task_id])
        reply = self._watch(pending, self._runtime.call(Result(task_id)), task_id)
        try:
            await self._block(pending, CHILD_DELAY_S)
            result: tuple[str, str] = reply.result()
            return result
        finally:
            _discard(reply)

    async def finish(self) -> None:
        """Drop the consumed signals that may still be pending, or the next stage of a pipeline would get them."""
        if self.consumed:
            await self._replay.request(DropSignals(list(self.consumed)[-2 * SIGNALS_MAX :]))

    async def drain(self) -> None:
        """Wait until no step is running."""
        self.is_draining = True
        if self._monitor:
            self._monitor.cancel()
        while self.running():
            self._changed = asyncio.get_running_loop().create_future()
            await self._changed

    def close(self) -> None:
        """Stop ending waits, because the handler has ended."""
        self._pending.clear()
        if self._monitor:
            self._monitor.cancel()

    def _watch(self, pending: Pending, call: Awaitable[Any], task_id: str) -> asyncio.Future[Any]:
        reply = asyncio.ensure_future(call)
        reply.add_done_callback(lambda _: None if pending.future.done() else pending.future.set_result(task_id))
        return reply

    async def _block(self, pending: Pending, delay_s: float) -> Any:
        self._pending[pending] = None
        self.note_change()
        timer = asyncio.get_running_loop().call_later(delay_s, self._start_monitor) if delay_s else None
        if not timer:
            self._start_monitor()
        try:
            return await self._replay.branches.block(pending.future)
        finally:
            if timer:
                timer.cancel()
            self._pending.pop(pending, None)
            self.note_change()

    def _start_monitor(self) -> None:
        if not self._monitor and not self.is_draining:
            self._monitor = asyncio.create_task(self._run(), context=Context())

    def _live(self) -> list[Pending]:
        return [each for each in self._pending if not each.future.done()]

    async def _run(self) -> None:
        replay, request = self._replay, None
        reply: asyncio.Future[Wakeup] | None = None
        try:
            while self._pending:
                changed = self._changed = asyncio.get_running_loop().create_future()
                await settle()
                if (current := self._request()).activity != "running" and any(e.is_leaving for e in self._live()):
                    raise Released("its worker is stopping")
                if current.activity == "committed" and (self._is_new or not replay.changes.is_empty):
                    if not changed.done() and not await replay.prepare_commit():
                        self._is_new = False
                        await replay.commit()
                    continue
                if any(each.kind == "wait" for each in replay.journal.unsent):
                    await replay.writer.flush()
                    continue
                if current != request or reply is None:
                    _discard(reply)
                    request, reply = current, asyncio.ensure_future(self._runtime.call(current))
                await asyncio.wait([reply, changed], return_when=asyncio.FIRST_COMPLETED)
                if reply.done() and not changed.done():
                    wakeup, reply = reply.result(), None
                    if not await self._end_next(wakeup) and wakeup.must_suspend:
                        await replay.prepare_suspension()
                        if self._request() == request and not changed.done():
                            raise Suspended
        except (Exception, Suspended) as error:
            replay.unwind(error)
        finally:
            self._monitor = None
            _discard(reply)

    def _request(self) -> Wait:
        live = self._live()
        if len(names := sorted({name for each in live for name in each.signals})) > WAITS_MAX:
            raise InvalidRequest(f"the handler waits for {len(names)} signal names at once; use at most {WAITS_MAX}")
        children = sorted({task_id for each in live for task_id in each.children})
        timed = [each for each in live if each.until_ms]
        activity: Activity = "committed" if timed else "awaiting"
        if not live or self.open_reads or self.running():
            activity, children = "running", []
        elif self._holds or len(children) > WAITS_MAX or any(each.is_held for each in live):
            activity = "held"
        until_ms = min((each.until_ms for each in timed), default=0)
        since_ms = max((each.started_ms for each in timed), default=0)
        return Wait(
            activity,
            until_ms,
            names,
            children[:WAITS_MAX],
            since_ms,
            sorted({rule for each in live for rule in each.senders}),
        )

    async def _end_next(self, wakeup: Wakeup) -> bool:
        """End the wait whose time or signal came first. Return whether there was one."""
        if not (used := [each.id for each in wakeup.signals if each.id in self.consumed]):
            events: list[tuple[int, Pending, Signal | None]] = []
            for pending in self._live():
                signals = [
                    each for each in wakeup.signals if admits(pending.signals, pending.senders, each.name, each.sender)
                ]
                events += [(each.sent_unix_ms, pending, each) for each in signals]
                if pending.until_ms and (signals or pending.until_ms <= wakeup.now_unix_ms):
                    events.append((pending.until_ms, pending, None))
            if not events:
                return False
            _, pending, signal = min(events, key=lambda event: event[0])
            pending.ended_ms = wakeup.now_unix_ms
            pending.future.set_result(signal)
            if signal:
                self.consumed[signal.id], pending.signal_id = None, signal.id
                await settle()  # The wait records its end. If it is cancelled first, it gives the signal back.
                used = [signal.id] * (signal.id in self.consumed)
        if used:
            await self._replay.writer.flush(is_lazy=True)
            await self._runtime.call(DropSignals(used))
        return True


def _discard(reply: asyncio.Future[Any] | None) -> None:
    if reply and not reply.cancel() and not reply.cancelled():
        reply.exception()  # Do not log it as unhandled.
