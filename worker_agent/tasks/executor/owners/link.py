"""Serve the requests of a handler that concern its task's owner. See common/protocol/requests.py for their meaning.

Invariant: every call ends with the owner's answer, or with TaskCancelled once the attempt is revoked. A change of owner
only delays it, because holder.py sends again whatever is unanswered.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias, assert_never, cast

from msgspec import Struct
from msgspec.structs import asdict

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.connection_pb2 import ConnectionWrite
from coordinator.api.v1.dispatch_pb2 import (
    AttemptNotice,
    AttemptReply,
    AttemptRequest,
    AttemptWrite,
    BrowserProfileWrite,
    TakeRequest,
)
from coordinator.api.v1.state_pb2 import Item, ReadRequest, ScanRequest
from coordinator.api.v1.thread_pb2 import ThreadListRange, ThreadRange, ThreadSearch, TurnUsage
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, Refused, TaskCancelled, WaitCycle, WouldMissDeadline
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.loop_budget import call_in_slices
from worker_agent.common.protocol.requests import (
    Append,
    Changes,
    CheckSubmission,
    ForgetReads,
    JournalEntry,
    ListSchedules,
    ListThreads,
    ReadBrowserProfile,
    ReadConnection,
    ReadJournal,
    ReadKeys,
    ReadLog,
    ReadSecret,
    ReadState,
    ReadThread,
    Response,
    SearchThreads,
    SendSignal,
    Submission,
    Submit,
    TakePending,
    Transact,
    WriteBrowserProfile,
    WriteConnection,
)
from worker_agent.tasks.executor.owners.holder import Held, Holder
from worker_agent.tasks.executor.owners.user_state import Reads, read_keys, read_log, read_schedule_rates
from worker_agent.tasks.executor.owners.writes import (
    add_changes,
    child_request,
    write_of_append,
    write_of_entries,
    write_of_transaction,
)
from worker_agent.tasks.executor.waiting import Deadline

LINE_DELAY_S = 0.05
"""How long a log line is buffered in the hope of sharing a write, such as the result of a short task."""
UNACKED_BYTES_MAX = 512 << 10
"""A handler that emits output blocks while this many bytes of its writes are unacknowledged."""
DEADLINE_SLACK_MS = 1000
"""The tolerance within which two deadlines count as the same.

An inherited deadline is sent as a duration, so a child's deadline can differ a little from its parent's.
"""
LinkRequest: TypeAlias = (
    ReadLog
    | ReadKeys
    | ReadThread
    | ListThreads
    | SearchThreads
    | ReadSecret
    | ReadConnection
    | WriteConnection
    | ReadBrowserProfile
    | WriteBrowserProfile
    | ReadJournal
    | ForgetReads
    | ListSchedules
    | Submit
    | CheckSubmission
    | SendSignal
)


class _AwaitedWrite(Struct, frozen=True):
    """A write whose ack somebody waits for."""

    number: int
    future: asyncio.Future[Any]
    result: Callable[[], object] | None
    """Computes the future's result at the moment of the ack."""


class OwnerLink:
    """One attempt's connection to its current owner. Calls wait through failovers, until the attempt is revoked."""

    def __init__(
        self,
        holder: Holder,
        held: Held,
        clock: Clock,
        on_notice: Callable[[AttemptNotice], None],
        on_revoked: Callable[[str], None],
    ) -> None:
        self.assignment = held.assignment
        self.on_notice = on_notice
        self.steps = held.assignment.steps
        """The number of entries in the journal's step log, including those sent but not yet acknowledged."""
        self.log_bytes = held.assignment.log_bytes
        """The size of the task's journal, with all that has been sent."""
        self.has_late_child = False
        """Whether a child has expired, or was refused as too late, with a deadline no earlier than this task's."""
        self._holder = holder
        self._held = held
        self._clock = clock
        self._deadline = Deadline(held.assignment, clock)
        self._on_revoked = on_revoked
        self._loop = asyncio.get_running_loop()
        self._awaited_writes: deque[_AwaitedWrite] = deque()
        self._replies: dict[int, asyncio.Future[AttemptReply]] = {}
        self._confirmations: list[asyncio.Future[None]] = []
        self._request_numbers = itertools.count(1)
        self._buffered: AttemptWrite | None = None
        """The log lines, records, names of steps and consumed signals that are merged into the next write."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._revocation = ""
        """Why the attempt was revoked, if it was."""
        self._reads = Reads()
        self._transaction_reads: defaultdict[int, Reads] = defaultdict(Reads)
        self._forgotten_values: dict[str, Item] = {}
        """Reads since the last commit point that `forget_reads` has dropped. The commit still checks their versions."""

    # The holder's calls. See `Listener`.

    def on_ack(self, number: int) -> None:
        while self._awaited_writes and self._awaited_writes[0].number <= number:
            awaited = self._awaited_writes.popleft()
            if not awaited.future.done():
                awaited.future.set_result(awaited.result() if awaited.result else None)

    def on_reply(self, reply: AttemptReply) -> None:
        future = self._replies.get(reply.number)
        if future and not future.done():
            future.set_result(reply)

    def on_confirmed(self) -> None:
        while self._confirmations:
            future = self._confirmations.pop()
            if not future.done():
                future.set_result(None)

    def on_revoked(self, reason: str) -> None:
        self._revocation = reason
        self._on_revoked(reason)
        pending: list[asyncio.Future[Any]] = [*self._replies.values(), *self._confirmations]
        pending += [awaited.future for awaited in self._awaited_writes]
        call_in_slices(self._fail_revoked, pending)

    def _fail_revoked(self, future: asyncio.Future[Any]) -> None:
        if not future.done():
            future.set_exception(TaskCancelled(self._revocation))
            future.exception()  # Mark it as retrieved, because its caller may have been cancelled too.

    def _new_future(self) -> asyncio.Future[Any]:
        """Return a future for an answer of the owner. Raises TaskCancelled if none can come."""
        if self._revocation:
            raise TaskCancelled(self._revocation)
        return self._loop.create_future()

    # Writes

    def write(self, write: AttemptWrite) -> int:
        """Send a write together with the buffered entries, and return its number."""
        if self._buffered is not None:  # The buffered entries are older, so they go first.
            self._buffered.MergeFrom(write)
            write = self._buffered
            self._buffered = None
        if self._flush_timer:
            self._flush_timer.cancel()
            self._flush_timer = None
        self.steps += len(write.steps)
        self.log_bytes += write.ByteSize()
        return self._holder.write(self._held, write)

    def until_stored(self, number: int, result: Callable[[], object] | None = None) -> asyncio.Future[Any]:
        """Return a future that gets `result()` once a write is durable, or TaskCancelled if the attempt is revoked."""
        future = self._new_future()
        self._awaited_writes.append(_AwaitedWrite(number, future, result))
        return future

    def note(self, entry: task_pb2.JournalEntry) -> None:
        """Add an entry for people (attempt/log.py), without waiting for it."""
        entry.attempt = self.assignment.attempt
        buffered = self._buffer()
        if entry.kind in ("line", "inputs"):
            buffered.lines.append(entry.SerializeToString())
        else:  # Model calls and failures are shown among the steps.
            buffered.steps.append(entry.SerializeToString())

    def announce_step(self, name: str) -> None:
        """Tell the owner that a turn's step has begun. Only the task's row keeps that."""
        self._buffer().starting_steps.append(name)

    def drop_signals(self, ids: Iterable[str]) -> None:
        """Tell the owner that the entries so far have consumed some signals."""
        self._buffer().consumed.extend(ids)

    def _buffer(self) -> AttemptWrite:
        """Return the buffered write, creating it if needed. It is sent with the next write, or after LINE_DELAY_S."""
        if self._buffered is None:
            self._buffered = AttemptWrite()
            self._flush_timer = self._loop.call_later(LINE_DELAY_S, self._flush)
        return self._buffered

    def _flush(self) -> None:
        self._flush_timer = None
        if self._held.is_current and not self._held.last_write:  # Nothing may follow the result.
            self.write(AttemptWrite(is_lazy=True))

    def append(
        self, request: Append, result: Callable[[], object] | None = None, resident_usage: TurnUsage | None = None
    ) -> asyncio.Future[Any] | None:
        """Append entries atomically. Return a future as `until_stored` does, or None if the write is lazy."""
        write = write_of_append(request, self.assignment.attempt, thread=self.assignment.thread)
        if resident_usage:
            write.resident_usage.CopyFrom(resident_usage)
        for key in request.logs:  # The handler must see what it has appended.
            self._reads.logs.pop(key, None)
        is_only_output = not write.steps and not write.appends.mutations
        is_lazy = request.is_lazy or (is_only_output and self._held.unacked_bytes < UNACKED_BYTES_MAX)
        write.is_lazy = is_lazy
        number = self.write(write)
        return None if is_lazy else self.until_stored(number, result)

    def commit_write(
        self, changes: Changes, entries: Iterable[JournalEntry] = (), *, is_early: bool = False
    ) -> AttemptWrite:
        """Return the write that commits a handler's changes. A key that it read must still have that version."""
        write = write_of_entries(entries, self.assignment.attempt, thread=self.assignment.thread)
        write.is_early_commit = is_early
        target = write.appends if is_early else write.changes
        add_changes(target, changes, read=self._reads.values | self._forgotten_values)
        return write

    async def transact(self, request: Transact) -> bool:
        """Commit a transaction unless something that it read has changed, and return whether it was committed.

        The outcome is read from the journal, so it is the same after a change of owner.
        """
        reads = self._transaction_reads.pop(request.number, Reads())
        write = write_of_transaction(request, reads, self.assignment.attempt)
        number = self.write(write)
        position = self.steps
        self.steps += 1  # The owner adds the outcome.
        await self.until_stored(number)
        reply = await self.ask(AttemptRequest(steps_after=position))
        outcome = reply.entries[0] if reply.entries else b""
        if outcome == write.transaction.refused_step:
            return False
        if outcome != write.transaction.accepted_step:
            raise CoordinatorError("the worker that owns this task has recorded no outcome of the transaction")
        for key in (*request.changes.writes, *request.changes.logs):  # The handler must see the new values.
            self._reads.values.pop(key, None)
            self._reads.logs.pop(key, None)
            self._forgotten_values.pop(key, None)
        self._reads.key_lists = {}
        self._reads.schedule_rates = None
        return True

    def forget_reads(self, *, has_committed: bool) -> None:
        """Make later reads see the current state. The next commit still checks the versions that were read first."""
        self._forgotten_values = {} if has_committed else self._reads.values | self._forgotten_values
        self._reads = Reads()

    # Requests

    async def ask(self, request: AttemptRequest) -> AttemptReply:
        """Send a request to the task's owner, and return the reply. Raises the reply's error, or TaskCancelled."""
        number = next(self._request_numbers)
        request.number = number
        future = self._new_future()
        self._replies[number] = future
        self._holder.request(self._held, request)
        try:
            reply: AttemptReply = await future
        except asyncio.CancelledError:
            self._holder.request(self._held, AttemptRequest(number=number, is_withdrawn=True))
            raise
        finally:
            del self._replies[number]
        if reply.HasField("error"):
            raise error_of_detail(reply.error)
        return reply

    @property
    def is_confirmed(self) -> bool:
        """Whether the owner has confirmed the attempt recently enough for a step to start without asking again."""
        return self._holder.is_confirmed(self._held)

    async def confirm(self) -> None:
        """Wait for a recent confirmation from the owner that the attempt is still current. Raises TaskCancelled."""
        held = self._held
        asked_s = self._clock.monotonic()
        while not self.is_confirmed:
            # Accept the answer to anything sent after this call. Otherwise a slow owner could never confirm in time.
            if held.confirmed_s >= asked_s and self._holder.has_lease(held):
                return
            confirmation = self._new_future()
            self._confirmations.append(confirmation)
            if held.stream:
                self._holder.ping(held.stream)
            await confirmation

    async def serve(self, request: LinkRequest) -> Response:
        """Serve a request that needs nothing but the owner."""
        match request:
            case ReadLog():
                reads = self._reads_for(request)
                return request.respond(await read_log(self._ask_state, request, reads))
            case ReadKeys(prefix):
                reads = self._reads_for(request)
                return request.respond(await read_keys(self._ask_state, prefix, reads))
            case ListSchedules():
                return request.respond(await read_schedule_rates(self._ask_state, self._reads))
            case ForgetReads():
                self.forget_reads(has_committed=False)
                return request.respond(None)
            case ReadThread():
                return request.respond(await self._read_thread(ThreadRange(**asdict(request))))
            case SearchThreads():
                reply = await self.ask(AttemptRequest(search_threads=ThreadSearch(**asdict(request))))
                return request.respond(base64.b64encode(reply.thread_matches.SerializeToString()).decode())
            case ListThreads(start, limit):
                reply = await self.ask(AttemptRequest(list_threads=ThreadListRange(start=start, limit=limit)))
                return request.respond(base64.b64encode(reply.thread_list.SerializeToString()).decode())
            case ReadSecret(name):
                reply = await self.ask(AttemptRequest(read_secret=name))
                return request.respond(reply.secret or None)
            case ReadConnection(name):
                reply = await self.ask(AttemptRequest(read_connection=name))
                return request.respond(reply.connection.SerializeToString().hex())
            case WriteConnection(write):
                await self.ask(AttemptRequest(write_connection=ConnectionWrite.FromString(bytes.fromhex(write))))
                return request.respond(None)
            case ReadBrowserProfile():
                reply = await self.ask(AttemptRequest(reads_browser_profile=True))
                return request.respond(base64.b64encode(reply.browser_profile.SerializeToString()).decode())
            case WriteBrowserProfile(write):
                change = BrowserProfileWrite.FromString(base64.b64decode(write))
                await self.ask(AttemptRequest(write_browser_profile=change))
                return request.respond(None)
            case ReadJournal(cursor):
                return request.respond(await self.read_journal(cursor))
            case Submit(submission):
                return request.respond(await self.submit(submission))
            case CheckSubmission(submission):
                return request.respond(await self.submit(submission, is_check=True))
            case SendSignal(task_id, signal):
                sent = task_pb2.SignalTaskRequest(id=task_id, signal=task_pb2.TaskSignal(**vars(signal)))
                await self.ask(AttemptRequest(signal=sent))
                return request.respond(None)
            case _:
                assert_never(request)

    # Reads

    def _reads_for(self, request: ReadState | ReadLog | ReadKeys) -> Reads:
        if request.transaction:
            return self._transaction_reads[request.transaction]
        return Reads() if request.is_fresh else self._reads

    async def read_state(self, request: ReadState) -> str | None:
        """Return the value of a key in the user's state, or None if it has none.

        Repeated reads return the same value, unless `request.is_fresh`.
        """
        item = self._reads_for(request).values.get(request.key)
        if item is None:
            reply = await self.ask(AttemptRequest(read=ReadRequest(keys=[request.key])))
            item = reply.read.items[0] if reply.read.items else Item()
            # Concurrent reads must all return the version that the commit checks.
            item = self._reads_for(request).values.setdefault(request.key, item)
        return item.value.decode(errors="surrogateescape") if item.version else None

    async def _ask_state(self, request: ReadRequest | ScanRequest) -> Any:
        if isinstance(request, ReadRequest):
            return (await self.ask(AttemptRequest(read=request))).read
        return (await self.ask(AttemptRequest(scan=request))).scan

    async def _read_thread(self, wanted: ThreadRange) -> str:
        try:
            reply = await self.ask(AttemptRequest(read_thread=wanted))
        except Refused:  # There is no such thread.
            return ""
        return base64.b64encode(reply.thread_page.SerializeToString()).decode()

    async def read_journal(self, cursor: str) -> tuple[list[JournalEntry], str]:
        """Answer a `ReadJournal` with a page and the next cursor. A cursor counts the steps and then the outputs."""
        start = int(cursor or 0)
        page = await self._journal_page(start)
        entries = []
        for data in page:
            stored = task_pb2.JournalEntry.FromString(data)
            if stored.kind != "call":  # Those are for people, and no replay claims them.
                entry = JournalEntry(
                    kind=cast(Any, stored.kind),
                    key=stored.key,
                    name=stored.name,
                    value=stored.value,
                    started_unix_ms=stored.started_unix_ms,
                    finished_unix_ms=stored.finished_unix_ms,
                    details=stored.details,
                )
                entries.append(entry)
        end = start + len(page)
        has_more = bool(page) and end < self.assignment.steps + self.assignment.outputs
        return entries, str(end) if has_more else ""

    async def _journal_page(self, start: int) -> list[bytes]:
        """Return entries of earlier attempts. What this attempt has added since is cut off."""
        assignment = self.assignment
        if assignment.journal:  # A short journal comes whole with the assignment.
            return assignment.journal[:]
        if start < assignment.steps:
            reply = await self.ask(AttemptRequest(steps_after=start))
            return reply.entries[: assignment.steps - start]
        outputs_read = start - assignment.steps
        if outputs_read < assignment.outputs:
            reply = await self.ask(AttemptRequest(outputs_after=outputs_read))
            return reply.entries[: assignment.outputs - outputs_read]
        return []

    # Other tasks

    async def take_pending(self, request: TakePending) -> list[tuple[str, str]]:
        """Reserve queued messages for this attempt, and return the task id and arguments of each."""
        reply = await self.ask(AttemptRequest(take=TakeRequest(**asdict(request))))
        return [(task.id, task.arguments) for task in reply.tasks]

    async def submit(self, submission: Submission, *, is_check: bool = False) -> str:
        """Serve a `Submit` or a `CheckSubmission`, and return the child's id."""
        request = child_request(submission)
        child = request.submission
        child.is_check = is_check
        now_ms = self._clock.wall_ms()
        if submission.is_awaited and self.assignment.deadline_unix_ms:
            left_s = self._deadline.left_s()
            left_s = max(left_s, child.delay_s + 0.001)  # A deadline that is not after the delay would be invalid.
            child.deadline_s = min(child.deadline_s or left_s, left_s)
        try:
            reply = await self.ask(AttemptRequest(child=request))
        except WouldMissDeadline:
            self._note_late_child(now_ms + 1000 * child.deadline_s)
            raise
        return reply.tasks[0].id

    async def outcome(self, task_id: str) -> task_pb2.Task:
        """Wait for a task to end. Raises TaskNotFound or WaitCycle."""
        reply = await self.ask(AttemptRequest(result_of=task_id))
        (task,) = reply.tasks
        if task.state == task_pb2.TASK_STATE_EXPIRED:
            self._note_late_child(task.expires_unix_ms)
        elif task.state == task_pb2.TASK_STATE_FAILED:
            error_type, _, members = task.error.partition(": ")
            if error_type == WaitCycle.__name__ and self.assignment.task_id in members:
                # Retrying a task that is part of the cycle would only keep its user's serial tasks blocked.
                raise WaitCycle(members)
        return task

    def _note_late_child(self, expires_ms: float) -> None:
        if 0 < self.assignment.deadline_unix_ms <= expires_ms + DEADLINE_SLACK_MS:
            self.has_late_child = True
