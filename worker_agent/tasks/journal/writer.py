"""One attempt's writes to its journal.

One write is in flight at a time, and whatever arrives meanwhile shares the next. A write with an unknown outcome is
repeated under the same request id while the lease lasts. Any other failure is final, and ends the attempt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from functools import partial
from typing import TypeVar

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, JournalEntry
from coordinator.common.model.errors import (
    CoordinatorError,
    DefiniteError,
    Expired,
    PayloadTooLarge,
    VersionConflict,
)
from coordinator.common.rpc.retry import may_retry
from worker_agent.tasks.journal.layout import HEAD, LOGS, STEPS, Address
from worker_agent.tasks.journal.store import Journals, has_ended, is_superseded, new_head

T = TypeVar("T")

RETRY_S = 0.2
LINE_DELAY_S = 0.05
"""How long a log line waits for another write to share, such as the commit of a short task."""
BACKLOG_BYTES_MAX = 512 << 10
"""Unwritten entries at which `append` waits. The commit takes no more than this along."""
WRITE_BYTES = 2 << 20
"""A write takes no further appends once it has this size."""
WAITING_SHARE = 4
"""A task that waits again may keep one part in this many of the budget. That is also the budget of its whole shard,
so a loop that reached it would first keep its user from starting other tasks."""


class Fenced(DefiniteError):
    """Another attempt or the dispatcher has written to the journal."""


class AlreadyEnded(DefiniteError):
    """The journal already has an outcome."""

    def __init__(self, head: JournalHead) -> None:
        ending = f"been taken by task {head.taker_id}" if head.taker_id else "already succeeded"
        super().__init__(head.error or f"the task has {ending}")
        self.head = head


class JournalWriter:
    """Its methods raise the error that it passes to `on_failure`: Fenced, AlreadyEnded, Expired, or a refusal."""

    def __init__(
        self,
        journals: Journals,
        assignment: TaskAssignment,
        bytes_max: int,
        *,
        has_lease: Callable[[], bool],
        on_output: Callable[[], None],
        on_failure: Callable[[CoordinatorError], None],
    ) -> None:
        self.head = new_head(assignment)
        """As of the last confirmed write."""
        self._journals = journals
        self._assignment = assignment
        self._address = Address.of(assignment.task_id, assignment.user)
        self._bytes_max = bytes_max
        self._has_lease = has_lease
        self._on_output = on_output
        self._on_failure = on_failure
        self._is_open = assignment.attempt == 1 and not assignment.is_keyed
        self._fence = 0
        self.is_fence_due = False
        """Whether it has resumed the journal and not written yet."""
        self._earlier = JournalHead()
        """The head that earlier attempts left."""
        self._lock = asyncio.Lock()
        self._failure: CoordinatorError | None = None
        self._backlog: deque[tuple[Sequence[JournalEntry], int]] = deque()
        self._backlog_bytes = 0
        self._appended = self._written = 0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_flush_due = self._is_closed = False

    def close(self) -> None:
        """Abandon what is unwritten. The next attempt or the seal decides about a write that is in flight."""
        self._is_closed = True
        if self._timer:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()

    async def open(self) -> None:
        """Fence earlier attempts, unless that is done or not needed."""
        if not self._is_open:
            await self._exclusively(self._open)

    async def resume(self) -> None:
        """Like `open`, but leave the fencing to the first write, which fails if another has come before it.

        That write is normally the end of the wait, so waking takes one commit less. Until then the attempt may only
        replay; call `fence` before anything else.
        """

        async def read_head() -> None:
            head, fence = await self._retry(partial(self._journals.head, self._address))
            is_current = head.run_unix_ms >= self._assignment.run_unix_ms and not is_superseded(head, self._assignment)
            if fence and not head.state and is_current:
                self.head = self._earlier = head
                self._fence, self._is_open, self.is_fence_due = fence, True, True
            await self._open()

        await self._exclusively(read_head)

    async def fence(self) -> None:
        """Make the first write after `resume`, unless that is done."""

        async def write() -> None:
            if self.is_fence_due:
                await self._write()

        await self._exclusively(write)

    @property
    def may_have_entries(self) -> bool:
        """False if earlier attempts are known to have left no steps and no output."""
        return not self._is_open or self._earlier.steps + self._earlier.outputs > 0

    async def read(self, log: str, after: int) -> list[JournalEntry]:
        """Return a page of what earlier attempts wrote. Call `open` first."""
        if after >= (count := getattr(self._earlier, log)):
            return []
        page = await self._retry(partial(self._journals.read, self._address, self._earlier, log, after))
        if not page:
            raise Fenced("the journal was collected while this attempt was reading it")
        return [entry for entry in page if entry.index <= count]

    def is_last(self, log: str, index: int) -> bool:
        """Return whether a replay, which reads the steps and then the outputs, ends with this entry."""
        return index >= getattr(self._earlier, log) and not (log == STEPS and self._earlier.outputs)

    async def append(self, entries: Sequence[JournalEntry]) -> None:
        """Add entries atomically. Wait until they are durable if they include a step, or if the backlog is full."""
        self._add(entries)
        if self._backlog_bytes > BACKLOG_BYTES_MAX or any(LOGS[entry.kind] == STEPS for entry in entries):
            await self.flush()
        else:
            self._flush_soon()

    def add_line(self, unix_ms: int, text: str) -> None:
        """Add a log line in the background."""
        self._add_soon(JournalEntry(kind="line", value=text, started_unix_ms=unix_ms))

    def add_call(self, entry: JournalEntry) -> None:
        """Add a record of a model call or of inputs soon. Records stop at half the limit, so they fail no task."""
        if self.head.bytes + self._backlog_bytes + entry.ByteSize() <= self._bytes_max // 2:
            self._add_soon(entry)

    def _add_soon(self, entry: JournalEntry) -> None:
        if not self._is_closed and not self._failure:
            self._add([entry])
            self._timer = self._timer or asyncio.get_running_loop().call_later(LINE_DELAY_S, self._on_timer)

    async def flush(self) -> None:
        """Wait until everything added so far is durable."""
        if self._written < self._appended:
            await self._exclusively(partial(self._write_through, self._appended))

    async def commit(self, result: str, changes: Sequence[Mutation] = (), signals: Sequence[str] = ()) -> None:
        """Write the outcome, the state changes, and the ids of the latest consumed signals.

        Raises:
            VersionConflict: A written key has changed since it was read. The journal stays open.
        """
        # A caller may ask for the outcome after the queue record has expired.
        if not (self._fence or self._appended or changes or self._assignment.caller_id):
            return
        if self._backlog_bytes > BACKLOG_BYTES_MAX:
            await self.flush()
        async with self._lock:
            await self._open()
            self.head.consumed_signals.extend(signals)
            await self._write(result, changes)
            self._is_closed = True

    async def commit_point(self, entries: Sequence[JournalEntry], changes: Sequence[Mutation]) -> None:
        """Add entries, and write the last one atomically with the state changes. A VersionConflict is final."""

        async def write() -> None:
            await self._open()
            if self.head.has_waited and self.head.bytes > (limit := self._bytes_max // WAITING_SHARE):
                raise PayloadTooLarge(
                    f"the task waits again with a journal of over {limit} bytes (tasks.history_bytes_max / "
                    f"{WAITING_SHARE}); record less, or replace an endless loop with ctx.schedule"
                )
            self._add(entries[:-1])
            while self._backlog_bytes > BACKLOG_BYTES_MAX:
                await self._write()
            self._add(entries[-1:])
            self.head.has_waited = True
            await self._write(None, changes)

        await self._exclusively(write)

    def _add(self, entries: Sequence[JournalEntry]) -> None:
        for entry in entries:
            entry.attempt = self._assignment.attempt
        self._backlog.append((entries, size_bytes := sum(entry.ByteSize() for entry in entries)))
        self._backlog_bytes += size_bytes
        self._appended += 1

    def _on_timer(self) -> None:
        self._timer = None
        self._flush_soon()

    def _flush_soon(self) -> None:
        async def write_backlog() -> None:
            self._is_flush_due = False
            await self._write_through(self._appended)

        if not self._is_flush_due:
            self._is_flush_due = True
            self._spawn(write_backlog)

    async def _exclusively(self, work: Callable[[], Awaitable[None]]) -> None:
        # A cancelled `ctx` call must not abandon a write, because the next one needs its fence.
        await asyncio.shield(self._spawn(work))
        if self._failure:
            raise self._failure

    def _spawn(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        async def run() -> None:
            async with self._lock:
                try:
                    if not self._is_closed and not self._failure:
                        await work()
                except CoordinatorError as error:
                    self._failure = error
                    self._on_failure(error)

        self._tasks.add(task := asyncio.create_task(run()))
        task.add_done_callback(self._tasks.discard)
        return task

    async def _open(self) -> None:
        if self._failure:
            raise self._failure
        if not self._is_open:
            self.head, self._fence = await self._retry(
                partial(self._journals.open, self._assignment, self._check_lease)
            )
            if has_ended(self.head, self._assignment.run_unix_ms):
                raise AlreadyEnded(self.head)
            if is_superseded(self.head, self._assignment):
                raise Fenced(f"attempt {self.head.attempt} has taken over the task's journal")
            self._earlier, self._is_open = self.head, True

    async def _write_through(self, count: int) -> None:
        await self._open()
        while self._written < count:
            await self._write()

    async def _write(self, result: str | None = None, changes: Sequence[Mutation] = ()) -> None:
        entries: list[JournalEntry] = []
        appends = size_bytes = 0
        for group, group_bytes in self._backlog:
            if size_bytes >= WRITE_BYTES:
                break
            entries += group
            appends, size_bytes = appends + 1, size_bytes + group_bytes
        new = copy(self.head)
        if result is not None:
            new.state, new.result = TASK_STATE_SUCCEEDED, result
        elif new.bytes + size_bytes > self._bytes_max:
            raise PayloadTooLarge(
                f"the task's steps, output and log exceed tasks.history_bytes_max ({self._bytes_max} bytes); "
                "record less, split the task, or replace an endless loop with ctx.schedule"
            )
        request = self._journals.prepare(
            self._address, self.head, self._fence, new, assignment=self._assignment, entries=entries, changes=changes
        )
        try:
            self._fence = (await self._retry(partial(self._journals.send, request))).version
        except VersionConflict as conflict:
            if conflict.key.startswith(HEAD):
                raise Fenced("another attempt has taken over the task's journal, or a taken message's") from None
            raise
        self.is_fence_due = False
        has_output, self.head = new.outputs > self.head.outputs, new
        for _ in range(appends):
            self._backlog.popleft()
        self._backlog_bytes -= size_bytes
        self._written += appends
        if has_output and result is None:
            self._on_output()

    def _check_lease(self) -> None:
        if not self._has_lease():
            raise Expired("the lease expired before the journal confirmed a write")

    async def _retry(self, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            self._check_lease()
            try:
                return await call()
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
            await asyncio.sleep(RETRY_S)
