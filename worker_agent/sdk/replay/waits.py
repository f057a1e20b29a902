"""The waits of one attempt: when they end, when the handler's changes commit, and when it leaves memory.

A commit point is the moment when every branch is blocked in `sleep` or `wait_for`. The commit points divide a run into
*segments*. One monitor task ends all waits, one at a time, and lets the handler react before it ends the next.

1. A wait's path is its scope, its segment, its digest and its occurrence among equal waits. A `wait` entry records its
   end time. A `wake` entry records how it ended, before the handler learns that; it alone consumes a signal.
2. A replay ends the waits of a segment in their recorded order. When every branch is blocked again, it has reached the
   same commit point, and drops its changes. No other wait ends until it has passed the last one.
3. A wait inside a step, or for a child, prevents a commit point. The former also keeps the attempt in memory.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakSet

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.waits import SIGNALS_MAX, WAITS_MAX
from worker_agent.sdk.errors import NonDeterministic, Suspended, Throttled
from worker_agent.sdk.invoke import current_caller
from worker_agent.sdk.replay.branches import Snapshot, own_tasks, take_snapshot
from worker_agent.sdk.replay.reads import Reads
from worker_agent.sdk.runtime import (
    Activity,
    DropSignals,
    JournalEntry,
    Now,
    R,
    Request,
    Runtime,
    Signal,
    Wait,
    Wakeup,
)

CHILD_DELAY_S = 0.05
"""A shorter wait for a child is never examined."""
CHECK_S_MIN, CHECK_S_MAX = 0.001, 0.1
"""How often to look whether the running branches have blocked. Nothing reports that."""
MISSING_S_MAX = 1.0
"""How long later waits are held up by a recorded one that a running branch has not begun."""
SETTLE_TURNS_MAX = 50
_CANCELLED = "cancelled"
"""In place of a signal's id: the handler gave the wait up."""


class Journal(Protocol):
    """The part of `Replay` that its waits use."""

    reads: Reads
    unsent: list[JournalEntry]

    async def request(self, request: Request[R]) -> R: ...
    async def append(self, entries: list[JournalEntry]) -> None: ...
    async def append_lazily(self, entry: JournalEntry) -> None: ...

    async def take_turn(self, number: float) -> None: ...
    async def store_large(self) -> bool: ...
    async def commit(self) -> None: ...
    async def pin(self) -> None: ...
    def pass_commit(self) -> None: ...
    def renew_view(self, tag: str) -> None: ...
    def abort(self, error: BaseException) -> None: ...


@dataclass(eq=False, slots=True)
class _Record:
    """A wait as the journal knows it."""

    path: str
    name: str
    started_ms: int
    until_ms: int
    segment: int
    end: JournalEntry | None = None
    end_number: int = 0
    end_segment: int = 0
    is_cancelled: bool = False
    is_claimed: bool = False


@dataclass(eq=False, slots=True)
class _Pending:
    """A call that waits."""

    future: asyncio.Future[Any]
    callers: tuple[object, object]
    """The asyncio task, and the caller for which it acts."""
    scopes: tuple[object, ...]
    """The enclosing steps and cache loaders."""
    record: _Record | None = None
    """None for a child."""
    signal: str = ""
    child: str = ""
    is_new: bool = False
    """Whether its record is not written yet."""
    consumed: str = ""


class Waits:
    """Runs the waits of one attempt."""

    def __init__(self, replay: Journal, runtime: Runtime) -> None:
        self.ctx: object = None
        self.open_steps = 0
        self._replay = replay
        self._runtime = runtime
        self._callers = WeakSet[Any]([root := current_caller()])
        self._root: Any = root
        self._records: dict[str, _Record] = {}
        self._unclaimed: dict[int, list[_Record]] = {}
        """By segment, outside steps."""
        self._ends: deque[_Record] = deque()
        """The recorded ends that are not replayed yet, outside steps."""
        self._pending: dict[_Pending, None] = {}
        self._consumed: dict[str, None] = {}
        self._holds = 0
        self._is_dirty = False
        """Whether anything has happened since the last commit point."""
        self._is_touched = False
        self._nudge: asyncio.Future[None] | None = None
        self._monitor: asyncio.Task[None] | None = None
        self._context: Context | None = None
        self._unwound_by: BaseException | None = None
        self._has_cancelled_root = False

    def load(self, number: int, entry: JournalEntry, segment: int) -> None:
        """Take the next entry of kind wait or wake."""
        if entry.kind == "wait":
            record = _Record(entry.key, entry.name, entry.started_unix_ms, json.loads(entry.value), segment)
            self._records[entry.key] = record
            if entry.key.count("/") == 1:
                self._unclaimed.setdefault(segment, []).append(record)
            return
        path, outcome = json.loads(entry.key)
        record = self._records[path]
        if record.end:  # The handler was cancelled just as the wait ended.
            self._consumed.pop(json.loads(record.end.key)[1], None)
        record.is_cancelled = outcome == _CANCELLED
        record.end, record.end_number, record.end_segment = None if record.is_cancelled else entry, number, segment
        if record.end and outcome:
            self._consumed[outcome] = None

    def finish_loading(self) -> list[float]:
        """Return the places of the recorded ends among the handler's steps. Each takes two: before and after it."""
        ended = (record for records in self._unclaimed.values() for record in records if record.end)
        self._ends = deque(sorted(ended, key=lambda record: record.end_number))
        return [record.end_number + half for record in self._ends for half in (0, 0.5)]

    def touch(self) -> None:
        """Note that the current task or thread uses `ctx`."""
        self._callers.add(current_caller())
        self._wake_monitor()

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep the attempt in memory, without commit points, while the block uses what a replay cannot restore."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
            self._wake_monitor()

    async def wait(
        self, path: str, name: str, scopes: tuple[object, ...], signal: str, until_ms: Callable[[int], int]
    ) -> JournalEntry:
        """Wait for a time or a signal, and return the `wake` entry. `until_ms` computes the time from the present."""
        if is_new := (record := self._records.get(path)) is None or record.is_claimed:
            now_ms = await self._replay.request(Now())
            record = _Record(path, name, now_ms, until_ms(now_ms), self._replay.reads.passed)
        assert record is not None
        record.is_claimed = True
        if record.end and scopes:
            return record.end
        future = asyncio.get_running_loop().create_future()
        pending = _Pending(future, (asyncio.current_task(), current_caller()), scopes, record, signal, is_new=is_new)
        try:
            end: JournalEntry = await self._block(pending, 0)
        except asyncio.CancelledError:
            if (record := pending.record) and not pending.is_new and not record.end and not record.is_cancelled:
                self._consumed.pop(pending.consumed, None)
                self._replay.unsent.append(_end_entry(record, _CANCELLED, "null", record.started_ms))
            raise
        assert pending.record is not None
        if scopes or pending.record.segment == self._replay.reads.passed:
            # No commit point has renewed what this branch reads, and it may be polling.
            self._replay.renew_view(pending.record.path)
        return end

    async def wait_for_child(self, task_id: str, scopes: tuple[object, ...], reply: Awaitable[Any]) -> Any:
        """Await a child's result. `scopes` starts with the step that records it."""
        callers = asyncio.current_task(), current_caller()
        request, future = asyncio.ensure_future(reply), asyncio.get_running_loop().create_future()
        request.add_done_callback(lambda _: None if future.done() else future.set_result(None))
        try:
            await self._block(_Pending(future, callers, scopes, child=task_id), CHILD_DELAY_S)
            return request.result()
        finally:
            _discard(request)

    async def finish(self) -> None:
        """Drop the consumed signals that may still be pending, or the next stage of a pipeline would get them."""
        if self._consumed:
            await self._replay.request(DropSignals(list(self._consumed)[-2 * SIGNALS_MAX :]))

    def raise_if_unwound(self) -> None:
        """Raise the error with which the monitor has ended the attempt, if any. Call it in the handler's task."""
        if self._unwound_by:
            if self._has_cancelled_root:
                self._root.uncancel()
            raise self._unwound_by from None

    def close(self) -> None:
        """Stop ending waits, because the handler has ended."""
        if self._monitor:
            self._monitor.cancel()
        for pending in self._pending:
            if not pending.child:
                pending.future.cancel()

    async def _block(self, pending: _Pending, delay_s: float) -> Any:
        self._pending[pending] = None
        self._is_dirty = True
        self._context = copy_context()
        timer = asyncio.get_running_loop().call_later(delay_s, self._start_monitor) if delay_s else None
        if not timer:
            self._start_monitor()
        try:
            return await pending.future
        finally:
            if timer:
                timer.cancel()
            del self._pending[pending]
            self._is_dirty = True
            self._wake_monitor()

    def _start_monitor(self) -> None:
        self._wake_monitor()
        if not self._monitor:
            # Without the handler's context, it is not one of the handler's own tasks.
            self._monitor = asyncio.create_task(self._run(), context=Context())

    def _wake_monitor(self) -> None:
        self._is_touched = True
        if self._nudge and not self._nudge.done():
            self._nudge.set_result(None)

    # The monitor

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        request: Wait | None = None
        reply: asyncio.Future[Wakeup] | None = None
        changed_s = loop.time()
        try:
            while self._pending:
                if self._is_touched:
                    changed_s = loop.time()
                activity = await self._settle()
                if await self._replay_next(activity, loop.time() - changed_s) or await self._record(activity):
                    self._is_touched = True
                    continue
                if (current := self._request(activity)) != request:
                    _discard(reply)
                    request, reply = current, asyncio.ensure_future(self._runtime.call(current))
                assert reply is not None
                if reply.done():
                    wakeup, request, reply = reply.result(), None, None
                    if not await self._end_next(wakeup) and wakeup.must_suspend:
                        await self._suspend(activity)
                elif not self._is_touched:
                    self._nudge = loop.create_future()
                    pause_s = min(max((loop.time() - changed_s) / 2, CHECK_S_MIN), CHECK_S_MAX)
                    timeout_s = pause_s if activity == "running" else None
                    events: list[asyncio.Future[Any]] = [reply, self._nudge]
                    await asyncio.wait(events, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        except (Exception, Suspended, Throttled) as error:
            self._unwind(error)
        finally:
            self._monitor = None
            _discard(reply)

    def _snapshot(self) -> Snapshot:
        waiting = {caller for each in self._pending if not each.future.done() for caller in each.callers}
        assert self._context is not None
        return take_snapshot(list(self._callers), self._context.run(own_tasks), self.ctx, waiting)

    async def _settle(self) -> Activity:
        """Let the handler run until it has nothing more to do at once, and return what it does then."""
        previous = None
        for _ in range(SETTLE_TURNS_MAX):
            self._is_touched = False
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            if (snapshot := self._snapshot()) == previous and not self._is_touched:
                break
            previous = snapshot
        else:
            return "running"
        scopes = {scope for each in self._pending for scope in each.scopes}
        if not snapshot.is_blocked or not self._pending or self.open_steps > len(scopes):
            return "running"
        children = sum(bool(each.child) for each in self._pending)
        if self._holds or len(scopes) > children or children > WAITS_MAX:
            return "held"
        return "awaiting" if children else "committed"

    async def _replay_next(self, activity: Activity, quiet_s: float) -> bool:
        """Repeat the next end of a wait or commit point, if the handler has reached it. Return whether it had."""
        reads = self._replay.reads
        if (reads.is_behind or (reads.pinned and activity != "running")) and self._adopt():
            return True
        waiting = {each.record: each for each in self._pending if each.record and not each.future.done()}
        if self._ends and (record := self._ends[0]).end_segment <= reads.passed:
            if record not in waiting and not record.is_claimed and activity == "running" and quiet_s < MISSING_S_MAX:
                return False
            self._ends.popleft()
            await self._replay.take_turn(record.end_number)
            if pending := waiting.get(record):
                await self._settle()
                if not pending.future.done():
                    pending.future.set_result(record.end)
                await self._settle()
            await self._replay.take_turn(record.end_number + 0.5)
            return True
        for record, pending in waiting.items():  # Those that began too late for their turn.
            if record.end and record.end_segment <= reads.passed:
                pending.future.set_result(record.end)
                return True
        if not reads.is_behind or activity != "committed":
            return False
        if new := next((record for record, pending in waiting.items() if pending.is_new), None):
            raise NonDeterministic(
                f"the task has already passed this point without {new.name}; keep the waits of a handler in their "
                "order while its tasks are waiting, or deploy the new version under another name"
            )
        self._unclaimed.pop(reads.passed, None)
        self._replay.pass_commit()
        self._is_dirty = False
        return True

    def _adopt(self) -> bool:
        """Give a wait whose duration has changed, as with a random one, the record of its segment that nobody has."""
        for pending in self._pending:
            if pending.is_new and pending.record and not pending.scopes:
                for record in self._unclaimed.get(self._replay.reads.passed, ()):
                    if not record.is_claimed and record.name == pending.record.name:
                        pending.record, pending.is_new, record.is_claimed = record, False, True
                        return True
        return False

    def _live(self) -> list[_Pending]:
        """Return the waits for a time or a signal that may end now."""
        is_replaying = self._replay.reads.is_behind or self._ends
        return [
            each
            for each in self._pending
            if each.record
            and not (each.record.end or each.record.is_cancelled or each.future.done())
            and (each.scopes or not is_replaying)
        ]

    async def _record(self, activity: Activity) -> bool:
        """Write the waits that have begun, and a commit point if this is one. Return whether anything was written."""
        if activity == "committed" and self._is_dirty and await self._replay.store_large():
            return True  # That takes time, so look at the branches again.
        if activity != "running" and not self._replay.reads.is_behind:
            for pending in self._pending:
                if pending.record:  # This time, nothing is left that could cancel it.
                    pending.record.is_cancelled = False
        new = [each for each in self._live() if each.is_new]
        for pending in new:
            record, pending.is_new = pending.record, False
            assert record is not None
            self._replay.unsent.append(
                JournalEntry("wait", record.path, record.name, str(record.until_ms), record.started_ms)
            )
        if activity == "committed" and self._is_dirty:
            self._is_dirty = False
            await self._replay.commit()
            return True
        if new:
            await self._replay.append([])
        return bool(new)

    def _request(self, activity: Activity) -> Wait:
        live = self._live()
        if len(names := sorted({each.signal for each in live if each.signal})) > WAITS_MAX:
            raise InvalidRequest(f"the handler waits for {len(names)} signal names at once; use at most {WAITS_MAX}")
        return Wait(
            activity,
            until_unix_ms=min((each.record.until_ms for each in live if each.record), default=0),
            signals=names,
            children=sorted({each.child for each in self._pending if each.child and activity != "running"})[:WAITS_MAX],
        )

    async def _end_next(self, wakeup: Wakeup) -> bool:
        """End the wait whose time or signal came first. Return whether there was one."""
        if repeated := [each.id for each in wakeup.signals if each.id in self._consumed]:
            await self._runtime.call(DropSignals(repeated))
            return True
        events: list[tuple[int, _Pending, _Record, Signal | None]] = []
        for pending in self._live():
            assert pending.record is not None
            record = pending.record
            signal = next((each for each in wakeup.signals if each.name == pending.signal), None)
            if signal and signal.sent_unix_ms <= record.until_ms:
                events.append((signal.sent_unix_ms, pending, record, signal))
            elif signal or record.until_ms <= wakeup.now_unix_ms:
                events.append((record.until_ms, pending, record, None))
        if not events:
            return False
        _, pending, record, signal = min(events, key=lambda event: event[0])
        if signal:
            pending.consumed = signal.id
            self._consumed[signal.id] = None
        end = _end_entry(record, pending.consumed, signal.value if signal else "null", wakeup.now_unix_ms)
        # The owner has stored the signal and its time, from which a replay would decide the same.
        await (self._replay.append_lazily(end) if signal else self._replay.append([end]))
        if not pending.future.done():
            pending.future.set_result(end)
        await asyncio.sleep(0)  # A wait that is cancelled before it returns gives its signal back.
        if pending.consumed in self._consumed:
            await self._runtime.call(DropSignals([pending.consumed]))
        return True

    async def _suspend(self, activity: Activity) -> None:
        if activity == "awaiting":
            await self._replay.pin()
        if not self._is_touched:
            raise Suspended

    def _unwind(self, error: BaseException) -> None:
        """End the attempt with an error that the handler cannot survive."""
        self._replay.abort(error)
        branches = set(self._snapshot().awaited)
        for pending in self._pending:
            task, caller = pending.callers
            # A thread cannot be cancelled, and the handler's own task should not take this for a cancellation.
            if (task is not caller or task is self._root) and not pending.future.done():
                pending.future.set_exception(error)
                branches -= {task, caller}
        self._unwound_by, self._has_cancelled_root = error, self._root in branches
        for branch in branches:
            if isinstance(branch, asyncio.Task):
                branch.cancel()


def _discard(reply: asyncio.Future[Any] | None) -> None:
    if reply and not reply.cancel() and not reply.cancelled():
        reply.exception()  # Do not log it as unhandled.


def is_signalled(end: JournalEntry) -> bool:
    """Return whether a `wake` entry holds a signal's value."""
    return bool(json.loads(end.key)[1])


def _end_entry(record: _Record, outcome: str, value: str, now_ms: int) -> JournalEntry:
    key = json.dumps([record.path, outcome], separators=(",", ":"))
    return JournalEntry("wake", key, record.name, value, record.started_ms, now_ms)
