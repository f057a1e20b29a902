"""Match the calls of an attempt with the task's journal, and record new ones.

A handler *matches* a journal entry by making the same call again, and then gets the recorded outcome.

The invariant: nothing new happens until the handler has matched every ordered entry. A replay that cannot do so has had
no effect, and its task is paused. journal.py decides which entries are ordered, and order.py when they return.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any, NoReturn, cast
from weakref import WeakKeyDictionary

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, VALUE_BYTES_MAX, parse_reference
from coordinator.features.blobs.transfer import is_large, load_value, store_value
from coordinator.features.tasks.json_budget import count_items
from worker_agent.errors import (
    NeedsOwnProcess,
    NonDeterministic,
    Released,
    StaleRead,
    Suspended,
    Throttled,
    current_throttles,
)
from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.logs import current_logs
from worker_agent.runtime.replay.branches import Branches, started_tasks
from worker_agent.runtime.replay.committed import Committed, outline
from worker_agent.runtime.replay.failures import mark_restart, restore_failure, store_failure
from worker_agent.runtime.replay.files import StepFiles
from worker_agent.runtime.replay.identity import CallIdentity, current_paths, digest, without_paths
from worker_agent.runtime.replay.journal import NOTES, PART, CallRecord, Journal, Role
from worker_agent.runtime.replay.order import Order, settle
from worker_agent.runtime.replay.output import Output, Position, to_ranges
from worker_agent.runtime.replay.reads import Reads
from worker_agent.runtime.replay.resending import WAIT_S_MAX, ProviderWait, call_patiently
from worker_agent.runtime.replay.scopes import CallScope
from worker_agent.runtime.replay.waits import Approvals, Pending, WaitEnd, Waits, Work
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.requests import (
    Changes,
    Checkpoint,
    EntryKind,
    ForgetReads,
    Invocation,
    JournalEntry,
    Linger,
    Now,
    R,
    ReadJournal,
    ReadState,
    Request,
    Runtime,
    Signal,
    StartStep,
)
from worker_agent.runtime.values.argument_cost import SHARED_ITEMS_MAX
from worker_agent.runtime.values.blobs import TaskBlobs, is_same_value, store_changes
from worker_agent.runtime.values.payloads import ResultType, first_problem

LAZY_CHARS_MAX, LAZY_ENTRY_CHARS = 64 << 10, 256
"""Output is sent without waiting for a reply, until it adds up to this, so that a handler cannot outrun storage."""
CACHE_DELAY_S = 0.05
"""A cached model reply is written after this delay, unless its step has finished by then and no longer needs it."""
CHARS_PER_ITEM = 64
"""This many characters count as one item, because long numbers are slow to decode. SHARED_ITEMS_MAX is then 32 MB."""

Logs = dict[str, list[str]]

_current: ContextVar[tuple[Replay, CallScope] | None] = ContextVar("scope", default=None)
_work: ContextVar[Work | None] = ContextVar("work", default=None)
acts_for_handler = ContextVar("acts_for_handler", default=False)
step_hint = ContextVar("step_hint", default="")
"""Appended to errors about what a step must not do. An adapter sets it, because a tool's author has written no step."""


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class Replay:
    """The journal as one attempt sees it. Create it in the handler's asyncio task."""

    def __init__(self, runtime: Runtime, invocation: Invocation, is_outage: Callable[[Exception], object]) -> None:
        self.changes = Changes()
        """What the handler has changed since its last commit point."""
        self.copies: dict[str, Any] = {}
        """Values to `remember` before a commit point or suspension, because other tasks may then delete the
        originals."""
        self.is_closed = False
        self.before_action: Callable[[], Awaitable[None]] | None = None
        """Awaited before a new step starts or a value is emitted."""
        self.journal = Journal()
        self.branches = Branches()
        self.order = Order(self.branches, self._pass_commit, self._pause)
        self.order.patience_s = invocation.patience_s
        if invocation.was_paused:
            self.order.linger = partial(runtime.call, Linger())
        self.waits = Waits(self, runtime)
        self.files = StepFiles(self.fail)
        self._output = Output()
        self.writer = JournalWriter(runtime, self.journal, self._output, self.abort)
        self.commits_passed = 0
        self.covers = 0
        """The number of open `Adapter.covered` blocks. Steps and reads that begin in one are not ordered."""
        self._runtime = runtime
        self._is_outage = is_outage
        _work.set(None)  # In AppTester, a child's task starts with its parent's variables.
        self._is_shared = invocation.is_shared
        self._admitted_items = self._lazy_chars = 0
        self._logs = current_logs.get()
        self._root = CallScope(current_caller())
        self._error: BaseException | None = None
        """An error that ends the attempt even if the handler catches it."""
        self._positions: WeakKeyDictionary[Any, Position] = WeakKeyDictionary()
        self._positions[self._root.owner] = Position(0, is_main=True)

    @cached_property
    def _reads(self) -> Reads:
        return Reads()

    @cached_property
    def _committed(self) -> Committed:
        return Committed()

    async def load(self) -> None:
        """Read the journal, before the handler starts."""
        entries: list[JournalEntry] = []
        page, cursor = await self.request(ReadJournal(""))
        while cursor:
            entries += page
            page, cursor = await self.request(ReadJournal(cursor))
        steps: list[JournalEntry] = []
        for entry in (*entries, *page):
            (self._output.load if entry.kind in ("output", "retraction") else steps.append)(entry)
        self.journal.load(steps)
        for record in self.journal.unmatched.values():
            if record.kind == "wake":
                self.waits.consumed |= dict.fromkeys(record.details[1:2])
        self.order.load(self.journal.unmatched.values(), self.journal.last_number)
        self._mute(self.is_behind)

    # Scopes

    @property
    def scope(self) -> CallScope:
        """The scope of the current code."""
        current = _current.get()
        scope = current[1] if current and current[0] is self else self._root
        if not scope.name_part or not (name := scope.name_part()):
            return scope
        if name not in scope.parts:
            path = f"{scope.path}{PART}{digest(name)}"
            scope.parts[name] = CallScope(scope.owner, scope, scope.name, path, path, is_covered=True)
            self._output.restart_step(path)
        return scope.parts[name]

    @property
    def step_name(self) -> str:
        """The name of the step or cache loader that the current code runs in, or ""."""
        return self.scope.name

    @property
    def is_behind(self) -> bool:
        """Whether the handler is repeating code that precedes its last commit point."""
        return self.commits_passed < self.journal.commits

    def attempt(self) -> AbstractContextManager[None]:
        """Return the context manager in which the handler must run."""
        return self._enter(self._root)

    async def run_loader(self, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
        """Run a cache loader in its own scope, whose entries a replay does not have to match."""
        scope = self.scope
        with self._enter(CallScope(current_caller(), scope, name, scope.next_path(digest(name)), scope.step, True)):
            value = await function()
            self.check()
            return value

    def divide(self, name_part: Callable[[], str], kept_output: list[int]) -> Callable[[str], list[int]]:
        """See `Adapter.divide`."""
        scope = self.scope
        self._output.replay_step(self._position(), kept_output)
        self._add_output(kept_output)
        scope.name_part, scope.is_covered = name_part, True

        def take_output(prefix: str) -> list[int]:
            finished = [scope.parts.pop(name) for name in list(scope.parts) if name.startswith(prefix)]
            for part in finished:
                self.journal.discard_inside(part.path)
            return [index for part in finished for index in part.output]

        return take_output

    @contextmanager
    def _enter(self, scope: CallScope) -> Iterator[None]:
        self._position()
        tokens: tuple[Any, ...] = (
            _current.set((self, scope)),
            current_paths.set(self.files.paths),
            current_throttles.set(scope.throttle_lists()),
            started_tasks.set(None if scope.parent else self.branches.tasks),
        )
        try:
            yield
        except Throttled as error:
            self.note_throttle(error)
            raise
        finally:
            for token in tokens:
                token.var.reset(token)

    # Errors that end the attempt even if the handler catches them

    def note_throttle(self, error: Throttled) -> None:
        """Remember a throttle, also one from a thread that does not have the handler's context variables."""
        for scope in self.scope.chain():
            scope.throttles.append(error)

    def check(self) -> None:
        """Raise the attempt's fatal error, or a throttle of the current scope, in case the handler caught it."""
        if self._error:
            raise self._error
        if (throttles := self.scope.throttles) and (raised := [each for each in throttles if each.__traceback__]):
            raise max(raised, key=lambda each: each.delay_s)

    def abort(self, error: BaseException) -> None:
        """Make the attempt end with an error, whatever the handler does."""
        self._error = self._error or error
        # Mute the log during a suspension: the `finally` blocks run again when the handler really ends.
        self._mute(isinstance(error, Suspended))

    def fail(self, error: BaseException) -> NoReturn:
        """Like `abort`, and raise the error."""
        self.abort(error)
        raise error from None

    def unwind(self, error: BaseException) -> None:
        """Like `abort`, and stop the handler."""
        self.abort(error)
        self.branches.unwind(error)

    def refuse_in_step(self, action: str, advice: str) -> None:
        """Inside a step, raise InvalidRequest and fail the task, even if a framework catches the error."""
        if step := self.step_name:
            self.fail(InvalidRequest(f"step {step!r} {action}, but a retry would skip it; {advice}{step_hint.get()}"))

    def admit(self, text: str) -> str:
        """Count stored JSON that is about to be decoded, and return it.

        A caller can make an app store any number of large values, and decoding them would block a shared process.

        Raises:
            NeedsOwnProcess: The attempt's total is too much for a shared process.
        """
        if self._is_shared:
            self._admitted_items += len(text) // CHARS_PER_ITEM + count_items(text)
            if self._admitted_items > SHARED_ITEMS_MAX:
                self.fail(NeedsOwnProcess("it reads stored values with very many items"))
        return text

    async def request(self, request: Request[R]) -> R:
        """Make a request. If it fails, the attempt ends even if the handler catches the error."""
        return cast(R, await self._required(self._runtime.call(request)))

    async def _required(self, reply: Awaitable[Any]) -> Any:
        try:
            return await reply
        except Exception as error:
            self.fail(error)

    def _pause(self, missing: CallRecord, action: str) -> None:
        what = {"read": "a read of", "wait": "the wait", "wake": "the end of"}.get(missing.kind, "step")
        difference = f"the journal has {what} {missing.name!r} next, but the handler {action}"
        if key := self.journal.stale_key:
            advice = "make the tasks serial, or append to a log instead"
            self.unwind(StaleRead(f"another writer changed state key {key!r}, and {difference}; {advice}"))
        else:
            advice = "roll back, or use ctx.patched; take times and random values from ctx.now(), ctx.uuid() or a step"
            self.unwind(NonDeterministic(f"{difference}; {advice}"))

    def out_of_time(self) -> tuple[float, str]:
        """Return the time left on the running steps' own timeouts, and the name of a step that must not repeat.

        It is called when the task's timeout expires. If the handler has already raised, or its replay is stuck, it ends
        the attempt for that reason, and returns one second so that no timeout is reported.
        """
        if self.waits.is_draining:
            self.waits.steps.clear()
            self.waits.note_change()
            return 1, ""
        if missing := self.order.first_missing():
            self._pause(missing, self.order.difference())
            return 1, ""
        running, now_s = self.waits.running(), asyncio.get_running_loop().time()
        innermost = running - {each.parent for each in running}
        left_s = max((each.until_s - now_s for each in running), default=0)
        return max(0, left_s), min((each.name for each in innermost if not each.may_repeat), default="")

    # Calls

    def _begin(self, kind: EntryKind, scope: CallScope, path: str, name: str, role: Role) -> CallRecord:
        self.check()
        # A wait stays ordered even in a `covered` block, because its commit point follows it.
        is_covered = scope.is_covered or (self.covers and kind in ("step", "read"))
        record = CallRecord(kind, path, name, role, self.order.returned, is_ordered=not is_covered)
        record.started_ms = _now_ms()
        return record

    async def _call(
        self, call: CallRecord, execute: Callable[[], Awaitable[Any]], decode: Callable[[CallRecord, str], Any]
    ) -> Any:
        """Replay a call's entry through `decode` if it has one. Otherwise run `execute`, which must call `_end`."""
        recorded = self.journal.unmatched.pop(call.path, None)
        is_cancelled = recorded is not None and recorded.is_cancellation
        self.order.open_calls += 1
        try:
            if recorded and not is_cancelled:
                return await self._match(recorded, decode)
            if recorded:  # The call was cancelled last time, so allow for the same timeout to pass again.
                self.order.allow(max(0, recorded.finished_ms - recorded.started_ms) / 1000)
            try:
                return await execute()
            except Exception as error:
                self.check()
                if not call.number:
                    call.kind, call.value, call.events = "failure", store_failure(error), ()
                    await self._end(call)
                raise
        except asyncio.CancelledError as error:
            if is_cancelled and recorded and not self._error:
                await self.files.replay(recorded.name, recorded.details)
            elif call.number and call.checkpoint:
                pass  # The result is being stored with its checkpoint, so a replay must not repeat the turn.
            elif not self._error:  # Record the cancellation. It replaces any outcome that the handler has not seen.
                record = CallRecord("failure", call.path, call.name, call.role, call.began, value=store_failure(error))
                record.started_ms, record.finished_ms = call.started_ms, _now_ms()
                record.details = call.details if call.kind == "step" else []
                self.order.add(self.journal.add(record))
            raise
        finally:
            self.order.open_calls -= 1

    async def _match(self, record: CallRecord, decode: Callable[[CallRecord, str], Any]) -> Any:
        value = None

        async def load() -> None:
            nonlocal value
            if record.kind != "failure":
                value = decode(record, await self.loaded(record))

        await self.order.wait_in_order(record, load())
        if record.kind in ("step", "failure"):
            await self.files.replay(record.name, record.details)
        if record.output:
            originals = [index for start, stop in record.output for index in range(start, stop)]
            self._output.replay_step(self._position(), originals)
            self._add_output(originals)
        if record.kind == "failure":
            raise cast(Exception, restore_failure(record.value, record.name))
        return value

    async def _end(self, call: CallRecord, write: Callable[[], Awaitable[None]] | None = None) -> None:
        """Record a call's outcome, and wait until it may return. Without `write`, it shares the next write."""
        if self.order.is_replaying:
            if self._may_overtake(call):
                call.is_ordered = False
            else:
                await self.order.catch_up(f"ends step {call.name!r}")
        # The handler has already raised. It never sees this result, which therefore compensates for no failure.
        if self.waits.is_draining:
            call.is_ordered, call.began = False, 0
        call.finished_ms = call.finished_ms or _now_ms()
        self.order.add(self.journal.add(call))
        await self.order.wait_in_order(call, write and write())

    def _may_overtake(self, call: CallRecord) -> bool:
        """Return whether a new call may run during the replay."""
        return call.role == "read" or (call.role == "model" and bool(self.journal.stale_key))

    async def loaded(self, record: CallRecord) -> str:
        """Return an entry's value, downloaded if it is large."""
        if not parse_reference(record.value):
            return record.value
        return cast(str, await self._required(load_value(TaskBlobs(self._runtime), record.value)))

    async def read(self, key: str, fetch: Callable[[], Awaitable[str | None]], question: object = None) -> str | None:
        """Replay or record a read: the value of `key`, or the answer to a JSON `question` about it, from `fetch`.

        Reads by the scope's own asyncio task are not ordered, so a deployment may add and remove them. Reads by other
        asyncio tasks and threads are ordered.
        """
        scope = self.scope
        is_own = current_caller() is scope.owner
        path = scope.next_path("r" + digest([key, question, self.commits_passed if is_own else None])[:16])
        call = self._begin("read", scope, path, key, "read")
        call.is_ordered &= not is_own

        async def execute() -> str | None:
            text = await fetch()
            call.value = json.dumps(text)
            await self._end(call)
            return text

        self.waits.open_reads += 1
        try:
            text: str | None = await self._call(call, execute, lambda _, stored: json.loads(stored))
        finally:
            self.waits.open_reads -= 1
            self.waits.note_change()
        if question is None:
            self._reads.add(key, text, is_replayed=not call.number)
        return text

    async def read_again(self, key: str) -> NoReturn:
        """End the attempt, so that the next one reads a key anew."""
        self.journal.revise([], [], stale_key=key)
        self._output.unsent = [] if self.order.is_replaying else self._output.unsent
        await self.writer.flush()
        self.fail(Released(f"another writer changed state key {key!r}"))

    async def step(
        self,
        identity: CallIdentity,
        function: Callable[[], Awaitable[Any]],
        result_type: ResultType,
        *,
        may_change_files: bool = False,
        appends: Callable[[Any], Logs] | None = None,
        events: Callable[[Any], Sequence[JournalEntry]] | None = None,
        checkpoint: Callable[[], Checkpoint] | None = None,
    ) -> Any:
        """Return a call's recorded result or raise its recorded failure. If there is neither, run and record it.

        Pass `may_change_files` if the function runs the app's code, which may write to an open workspace. `appends` and
        `events` turn the result into what is stored with it, in logs and in threads. So is a `checkpoint`.
        """
        scope, caller = self.scope, current_caller()
        if identity.is_opaque and scope.opaque_callers.setdefault(identity.digest, caller) is not caller:
            self.fail(
                InvalidRequest(
                    f"two asyncio tasks or threads call step {identity.name!r}, and a retry could not tell the calls "
                    "apart; use distinct names, or pass what differs as JSON arguments"
                )
            )
        call = self._begin("step", scope, path := scope.next_path(identity.digest), identity.name, identity.role)

        async def execute() -> Any:
            if self.order.is_replaying and path not in self.journal.unfinished and not self._may_overtake(call):
                is_changed = any(each.name == call.name for each in self.unmatched_steps())
                await self.order.catch_up(f"calls step {call.name!r}{' with other inputs or code' * is_changed}")
            step = CallScope(caller, scope, call.name, path, path, not call.is_ordered)
            async with self.working(call.name, identity.role):
                value = await self._run(call, step, function, may_change_files)
                text, value = result_type.store(value, f"the result of step {call.name!r}", VALUE_BYTES_MAX)
                call.value, call.logs = await self._stored(without_paths(text)), appends(value) if appends else {}
                call.events, call.checkpoint = events(value) if events else (), checkpoint() if checkpoint else None
                self.journal.discard_inside(path)
                await self._end(call, self.writer.flush)
            return value

        def decode(record: CallRecord, text: str) -> Any:
            try:
                return result_type.decode(self.admit(self.files.with_path(text)))
            except ValueError as error:
                problem = f"the recorded result of step {record.name!r} does not fit its return type"
                self.fail(NonDeterministic(f"{problem} ({first_problem(error)}); restore the type"))

        value = await self._call(call, execute, decode)
        if identity.role == "effect" and (work := _work.get()):
            for each in work.chain():
                each.has_effects = True
        return value

    @asynccontextmanager
    async def working(self, name: str, role: Role, is_node: bool = False) -> AsyncIterator[None]:
        """Wait until a step may start, and count it as in flight for the duration of the block."""
        if self.before_action and role in ("effect", "model"):
            await self.before_action()
        parent, writer = _work.get(), self.writer
        if self.waits.is_draining:
            await self.waits.wait(Pending(parent))
        self.waits.steps.add(work := Work(name, parent, role, may_repeat=role != "effect", is_node=is_node))
        self.waits.note_change()
        token = _work.set(work)
        try:
            if asyncio.get_running_loop().time() >= writer.may_start_until_s:
                if not (now_ms := await self.request(StartStep(self.changes.frees_space))):
                    await self.order.catch_up(f"calls step {name!r}")
                    await self.waits.wait(Pending(work, is_leaving=True))
                writer.now_ms = now_ms
            yield
        except Exception as error:
            if work.may_have_effects:
                mark_restart(error)
            raise
        finally:
            _work.reset(token)
            self.waits.steps.discard(work)
            self.waits.note_change()

    @property
    def work(self) -> Work | None:
        """The innermost step in flight around the current code."""
        return _work.get()

    def provider_wait(self, wait_s_max: float = WAIT_S_MAX) -> ProviderWait | None:
        """Return the waits of a model request, or None outside steps and in a model step. Any thread may ask."""
        work = _work.get()
        is_in_flight = work in self.waits.steps  # A task or thread may outlive the step that started it.
        if work and is_in_flight and (work.role != "model" or work.is_node):
            return ProviderWait(self._runtime, work, wait_s_max)
        return None

    def _waiting_in_place(self, function: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        """Make a model step that is a part of another step wait as a whole, after it has tried its own fallbacks."""
        work = _work.get()
        if work and work.parent:
            return partial(call_patiently, function, ProviderWait(self._runtime, work), self._is_outage)
        return function

    async def _run(
        self, call: CallRecord, step: CallScope, function: Callable[[], Awaitable[Any]], has_files: bool
    ) -> Any:
        self._output.restart_step(step.path)
        if self._output.unsent and not self.order.is_replaying:
            await self.writer.flush_output()
        call.started_ms = _now_ms()
        if call.role == "model":
            function = self._waiting_in_place(function)
        try:
            with self._enter(step):
                try:
                    if has_files and self.files.is_recording:
                        async with self.files.step(call.details):
                            value = await function()
                    else:
                        value = await function()
                except Exception as error:
                    self.check()
                    # A cached model reply may have caused the failure.
                    if step.cached_calls and not self._is_outage(error):
                        self.journal.revise(step.cached_calls, [])
                    raise
                self.check()
                return value
        except (Exception, Throttled, asyncio.CancelledError) as error:
            if call.role == "model":  # The handler may go on with another model's reply.
                with self._enter(step):
                    self.retract_step()
            if step.cached_calls and not isinstance(error, asyncio.CancelledError):  # The attempt may end at once.
                await self.writer.flush()
            raise
        finally:
            call.output = to_ranges(step.output)

    async def _stored(self, text: str) -> str:
        if is_large(text, ROW_INLINE_BYTES_MAX):
            text = await self._required(store_value(TaskBlobs(self._runtime), text))
        return text

    def peek(self, identity: CallIdentity) -> CallRecord | None:
        """Return the result that `step` would replay if it were called now."""
        record = self.journal.unmatched.get(self.scope.peek_path(identity.digest))
        return record if record and record.kind == "step" else None

    def unmatched_steps(self) -> list[CallRecord]:
        """Return the results that this attempt has not asked for yet."""
        return [each for each in self.journal.unmatched.values() if each.kind == "step"]

    def reopen(self, record: CallRecord) -> None:
        """Drop a step's entry so that it runs again. Later entries need no match, because its result will differ."""
        later = [each for each in self.journal.unmatched.values() if each.began >= record.number]
        self.journal.revise([record.number], [each.number for each in later])
        self.order.release([self.journal.unmatched.pop(record.path), *later])

    async def wait(
        self,
        name: str,
        until_ms: Callable[[int], int],
        signals: Sequence[str] = (),
        children: Sequence[str] = (),
        senders: Sequence[str] = (),
        approvals: Approvals | None = None,
    ) -> WaitEnd | None:
        """Wait for a signal, for one of `children` to end, or for a time. Return what ended the wait, or None on time.

        `until_ms` computes the end time from the current time. A replay uses the recorded end time.
        """
        await asyncio.sleep(0)  # A handler that swallows Suspended in a loop must not block the other tasks.
        self._require_own_task(name)
        scope, work = self.scope, _work.get()
        path = scope.next_path("w" + digest([name, signals, children])[:16])
        start = self._begin("wait", scope, path, name, "effect")

        async def begin() -> tuple[int, int]:
            await self.order.catch_up(f"calls {name}")
            start.started_ms = start.finished_ms = await self.request(Now())
            start.events = approvals.opened() if approvals else ()
            start.value = str(end_ms := until_ms(start.started_ms))
            await self._end(start)
            return start.started_ms, end_ms

        async def block() -> WaitEnd | None:
            await self.order.catch_up(f"stays in {name}")
            commits = self.commits_passed
            try:
                with self.waits.hold() if scope.parent else nullcontext():
                    outcome = await self.waits.wait(pending)
                # The handler may be polling, and no commit point has refreshed its reads.
                if commits == self.commits_passed:
                    await self.request(ForgetReads())
                end.value, end.finished_ms = "null", pending.ended_ms
                if is_signal := isinstance(outcome, Signal):
                    end.details, end.value = [outcome.name, outcome.id, outcome.sender], outcome.value
                elif outcome:
                    end.details = [outcome]
                end.events = approvals.closed(decode(end, end.value)) if approvals else ()
                # After a signal the write can be lazy: the owner has stored the signal and its time, so a replay would
                # reach the same outcome.
                await self._end(end, lambda: self.writer.flush(is_lazy=is_signal))
            except asyncio.CancelledError:
                self.waits.consumed.pop(pending.signal_id, None)
                raise
            return decode(end, end.value)

        def decode(record: CallRecord, value: str) -> WaitEnd | None:
            return WaitEnd(record.details[0], value, "".join(record.details[2:])) if record.details else None

        started_ms, end_ms = await self._call(start, begin, lambda record, text: (record.started_ms, int(text)))
        pending, end = (
            Pending(work, end_ms, started_ms, signals, children, senders),
            self._begin("wake", scope, f"{path}e", name, "effect"),
        )
        end.started_ms = started_ms
        return cast(WaitEnd | None, await self._call(end, block, decode))

    def _require_own_task(self, name: str) -> None:
        if self.scope is self._root and current_caller() is not self._root.owner and not acts_for_handler.get():
            self.fail(
                InvalidRequest(
                    f"{name} was called in another asyncio task or thread than the handler's own; to wait for the "
                    "first of several signals, tasks and a timeout, use ctx.select"
                )
            )

    @property
    def last_outputs(self) -> Sequence[str]:
        """The end of the task's output, as JSON values."""
        return self._output.last

    # Recorded values that a replay does not have to match

    async def recall(self, name: str) -> Any:
        """Return what was given to `remember`, or None."""
        record = self.journal.values.get(name)
        return json.loads(await self.loaded(record)) if record else None

    def remember(self, name: str, value: Any, role: Role = "bookkeeping") -> CallRecord:
        """Record a JSON value with the next write. A `name` under a step's path lasts only until that step ends."""
        record = CallRecord("value", name, "", role, self.order.returned, value=json.dumps(value))
        self.journal.values[name] = record
        return self.journal.add(record)

    async def cached_call(self, request_digest: str) -> tuple[str, str | None]:
        """Return a cache key ("slot") for a model call, and an earlier attempt's reply. Outside steps the key is ""."""
        if not (scope := self.scope).step:
            return "", None
        if (work := _work.get()) and work.is_node:
            work.may_repeat = True
        if record := self.journal.values.get(slot := scope.next_path(f"m{request_digest}")):
            self._note_cached(record)
        return slot, await self.recall(slot)

    def cache_call(self, slot: str, text: str) -> None:
        """Cache a model call's reply under its key from `cached_call`. It is written after `CACHE_DELAY_S`."""
        self._note_cached(self.remember(slot, text))
        del self.journal.values[slot]  # Only a later attempt asks for it.
        asyncio.get_running_loop().call_later(CACHE_DELAY_S, self._write_cache)

    def _note_cached(self, record: CallRecord) -> None:
        for scope in self.scope.chain():
            scope.cached_calls.append(record.number)

    def _write_cache(self) -> None:
        if not self.is_closed and not self.order.is_replaying and any(e.kind == "value" for e in self.journal.unsent):
            asyncio.ensure_future(self.writer.flush()).add_done_callback(lambda e: e.cancelled() or e.exception())

    async def note(
        self,
        topic: str,
        number: int,
        name: str,
        text: str,
        logs: Logs,
        is_progress: bool,
        events: Sequence[JournalEntry],
    ) -> None:
        """See `Adapter.note`."""
        record = CallRecord("step", f"{NOTES}{topic}/{number}", name, "bookkeeping", value=await self._stored(text))
        record.logs, record.is_progress, record.started_ms = logs, is_progress, _now_ms()
        record.events = events
        await self._end(record, self.writer.flush)

    async def notes(self, topic: str) -> list[str]:
        """See `Adapter.notes`."""
        texts: list[str] = []
        while record := self.journal.unmatched.pop(f"{NOTES}{topic}/{len(texts)}", None):
            texts.append(await self.loaded(record))
        return texts

    # Output

    async def emit(self, value: str) -> None:
        """Append a JSON value to the output, unless it is already there."""
        self.check()
        if self.before_action:
            await self.before_action()
        self._add_output([self._output.emit(self._position(), self.scope.step, value)])
        self._lazy_chars += len(value) + LAZY_ENTRY_CHARS
        if not (is_lazy := self._lazy_chars <= LAZY_CHARS_MAX):
            self._lazy_chars = 0
        if not self.order.is_replaying:
            await self.writer.flush_output(is_lazy=is_lazy)
        # Send it now, even if the handler goes on to compute. A replay yields too, to keep the same order.
        await asyncio.sleep(0)

    def retract_step(self) -> None:
        """Retract what the running step has emitted so far."""
        indexes = set(self.scope.output)
        self._output.retract_emitted(indexes)
        for scope in self.scope.chain():
            scope.output = [each for each in scope.output if each not in indexes]

    def _position(self) -> Position:
        if (caller := current_caller()) not in self._positions:
            self._positions[caller] = Position(self._positions[self.scope.owner].index)
        return self._positions[caller]

    def _add_output(self, indexes: list[int]) -> None:
        for scope in self.scope.chain():
            if scope.step:
                scope.output += indexes

    # Commit points

    async def commit_now(self) -> None:
        """See `Context.commit`."""
        self.refuse_in_step("calls ctx.commit", "call it after the step")
        self._require_own_task("ctx.commit")
        if record := self.journal.unmatched.pop(path := self._root.next_path("commit"), None):
            await self.order.wait_in_order(record)
            self.check()
            return
        await self.order.catch_up("calls ctx.commit")
        while await self.prepare_commit():
            pass
        await self.commit(path)

    async def prepare_commit(self) -> bool:
        """Do the next thing that must precede `commit`. Return False, without suspending, if nothing is left."""
        self._remember_copies()
        if not self.order.is_idle:
            await settle()
            return True
        return (
            await store_changes(self._runtime, self.changes) or await self._verify() or await self.writer.store_large()
        )

    async def commit(self, path: str = "") -> None:
        """Commit the handler's changes. `path` identifies an explicit `ctx.commit`, and is empty for that of a wait."""
        with self._enter(self._root):
            self.check()
        changes, journal = self.changes, self.journal
        record = CallRecord(
            "commit", path or f"/{journal.commits}", path and "ctx.commit", "effect", self.order.returned
        )
        record.value, record.is_ordered = json.dumps(outline(changes), separators=(",", ":")), True
        self.order.returned, journal.commits, journal.stale_key = journal.add(record).number, journal.commits + 1, ""
        self.writer.send(changes)
        self._start_segment(Changes())
        await self.writer.flush(is_lazy=True)

    async def prepare_suspension(self) -> None:
        """Write the entries that a replay needs to reach this point again."""
        self._remember_copies()
        await self.writer.flush()

    def _remember_copies(self) -> None:
        while self.copies:
            self.remember(*self.copies.popitem())

    def _pass_commit(self, record: CallRecord) -> None:
        """Replay a commit point: discard the changes that it committed, and keep any that a deployment has added."""
        try:
            rest = self._committed.uncommitted(record.value, self.changes)
        except NonDeterministic as error:
            self.unwind(error)
            return
        for key in rest.writes:
            del self.changes.writes[key]
        self._start_segment(rest)

    def _start_segment(self, changes: Changes) -> None:
        self._reads.pass_commit(self.changes.writes)
        self.changes, self.commits_passed = changes, self.commits_passed + 1
        self._mute(self.is_behind)

    async def _verify(self) -> bool:
        """Check that replayed or older reads of the written keys are still current. Return whether there were any.

        Fetching a key also makes the commit conditional on its version.
        """
        self._committed.check(self.changes, self._reads.current)
        for key, seen, is_committed in (unverified := self._reads.take_unverified(self.changes.writes)):
            if not await is_same_value(self._runtime, await self.request(ReadState(key)), seen):
                if is_committed:  # A commit or an approval may depend on the old value, so a retry is not safe.
                    problem = f"state key {key!r} changed while the task was waiting"
                    self.fail(StaleRead(f"{problem}; read it again after the wait"))
                await self.read_again(key)
        return bool(unverified)

    async def drain(self) -> None:
        """Let the steps in flight be recorded after the handler has raised, so that a retry does not repeat them."""
        if not self._error and not self.order.is_replaying:
            await self.waits.drain()

    async def finish(self) -> None:
        """Complete the journal after the handler has returned."""
        if not self.changes.is_empty:
            await self._verify()
        await self.waits.finish()
        self._output.retract_unmatched()
        self.journal.unsent = [each for each in self.journal.unsent if each.role != "read" and each.kind != "value"]
        await self.writer.flush()

    def close(self) -> None:
        """Stop the calls of a handler that has ended."""
        self.is_closed = True
        self.waits.close()
        self.order.close()
        self.branches.release()
        self._mute(False)

    def _mute(self, is_muted: bool) -> None:
        for log in self._logs:
            log.is_muted = is_muted
