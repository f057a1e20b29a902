"""Match the calls of an attempt with the task's journal, and record new ones.

A step's path is the path of its enclosing step, its digest, and its occurrence among equal calls. The key of its entry
is a JSON array: the path, whether the handler's own asyncio task made the call, the ranges of its output, and
its `FileChanges` if it has any.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, NoReturn, cast
from weakref import WeakKeyDictionary

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, VALUE_BYTES_MAX, parse_reference
from coordinator.features.blobs.transfer import is_large, load_value, store_value
from coordinator.features.tasks.children import ENTRY_PREFIX, Child
from coordinator.features.tasks.pacing import count_items
from worker_agent.sdk.argument_cost import SHARED_ITEMS_MAX
from worker_agent.sdk.errors import (
    NeedsOwnProcess,
    NonDeterministic,
    StaleRead,
    StateChanged,
    Suspended,
    Throttled,
    current_throttles,
)
from worker_agent.sdk.invoke import current_caller
from worker_agent.sdk.logs import current_logs, unmuted
from worker_agent.sdk.payloads import ResultType, first_problem
from worker_agent.sdk.replay.committed import Committed, outline
from worker_agent.sdk.replay.failures import restore_failure, store_failure
from worker_agent.sdk.replay.files import FileChanges, StepFiles
from worker_agent.sdk.replay.identity import Identity, current_paths, digest, without_paths
from worker_agent.sdk.replay.kept import KeptValues
from worker_agent.sdk.replay.order import CompletionOrder
from worker_agent.sdk.replay.output import Output, Position, to_ranges
from worker_agent.sdk.replay.reads import Reads
from worker_agent.sdk.replay.survival import Survival, Survived
from worker_agent.sdk.replay.waits import Waits
from worker_agent.sdk.runtime import (
    Append,
    Changes,
    Commit,
    ForgetReads,
    JournalEntry,
    R,
    ReadJournal,
    ReadState,
    Request,
    Runtime,
    StartStep,
)
from worker_agent.sdk.values import TaskBlobs, is_same_value, store_changes

LEASE_CHECK_S = 0.005
"""The reply to an append stands for `StartStep` until the handler yields, or has computed for this long."""
APPEND_REPLY_S_MAX = 0.25
"""A later reply does not, because it may have waited while this process was frozen or blocked."""
APPEND_BYTES = 2 << 20
"""Entries beyond this size go into another request."""
LAZY_CHARS_MAX, LAZY_ENTRY_CHARS = 64 << 10, 256
"""Output is sent without waiting for a reply, until it adds up to this, so that a handler cannot outrun storage."""
NOTES = "/notes/"
"""Begins the path of a note. No handler enters this scope, so a note is never reported as unused."""
UNUSED_NAMES_MAX = 20
CANCELLATION_MARGIN_S = 1.0
CHARS_PER_ITEM = 64
"""Size counts too, because long numbers are slow to decode. SHARED_ITEMS_MAX is then 32 MB."""
CONFLICTS_MAX = 10
"""After so many, a task that is not serial may no longer replace a child either."""


class _Recorded(NamedTuple):
    entry: JournalEntry
    number: int
    """Its place in the journal."""
    output: list[list[int]]
    saved_s: float
    """The total duration of the entries up to this one, which a replay does not spend."""
    files: list[Any]


@dataclass(eq=False)
class _Scope:
    """The handler, a running step, or a cache loader."""

    owner: object
    """The caller that entered it."""
    parent: _Scope | None = None
    name: str = ""
    path: str = ""
    step: str = ""
    """The path of the innermost step. It differs from `path` in a cache loader."""
    occurrences: Counter[str] = field(default_factory=Counter)
    opaque_callers: dict[str, object] = field(default_factory=dict)
    throttles: list[Throttled] = field(default_factory=list)
    output: list[int] = field(default_factory=list)
    name_part: Callable[[], str] | None = None
    """See `Replay.divide`."""
    parts: dict[str, _Scope] = field(default_factory=dict)

    def chain(self) -> Iterator[_Scope]:
        scope: _Scope | None = self
        while scope:
            yield scope
            scope = scope.parent

    def next_path(self, call_digest: str) -> str:
        path = self.peek_path(call_digest)
        self.occurrences[call_digest] += 1
        return path

    def peek_path(self, call_digest: str) -> str:
        return f"{self.path}/{call_digest}.{self.occurrences[call_digest] + 1}"


_current: ContextVar[tuple[Replay, _Scope] | None] = ContextVar("scope", default=None)


class Replay:
    """The journal as one attempt sees it. Create it in the handler's asyncio task."""

    def __init__(
        self, runtime: Runtime, may_resume: bool = False, blob_bytes_max: float = math.inf, is_serial: bool = False
    ) -> None:
        self._is_serial = is_serial
        self.is_shared = False
        """Whether the tasks of other users run in this process too."""
        self._admitted_items = 0
        self.reads = Reads()
        self.waits = Waits(self, runtime)
        self.files = StepFiles(self._fail)
        self.unsent: list[JournalEntry] = []
        """Entries of the step log that go with the next write."""
        self.is_closed = False
        self._lazy_chars = 0
        self._lease_checked_until_s = 0.0
        self.now_ms = 0
        """The cluster's time when the last step started."""
        self._changes = Changes()
        self._committed = Committed()
        self._drawn: set[str] = set()
        """The digests of the replayed calls that have no inputs, such as `ctx.uuid`."""
        self._committing: asyncio.Future[Any] | None = None
        self._stored_answers: dict[str, str] = {}
        """The references for the values of large `value` entries that are not written yet."""
        self._may_resume = may_resume
        self._kept = KeptValues(blob_bytes_max)
        self._views: dict[object, str] = {}
        """The tag of each caller's reads; see reads.py."""
        self._default_view = ""
        self._has_unpinned_reads = False
        self._last_step = ""
        """The path of the latest step in the journal since the last commit point."""
        self._left_after: dict[str, str] = {}
        """For each attempt that stepped aside, its `_last_step`. A replay reads the state again from there on."""
        self._logs = current_logs.get()
        self._runtime = runtime
        self._root = _Scope(current_caller())
        self._loading = asyncio.Lock()
        self._is_loaded = False
        self._error: BaseException | None = None
        """Fails the attempt even if the handler catches it."""
        self._unused: dict[str, _Recorded] = {}
        self._entered = {""}
        """The paths of the scopes that ran in this attempt."""
        self._last_by_name: dict[str, int] = {}
        """The number of the last entry that the handler's own task recorded outside other steps."""
        self._last_used = -1
        self._saved_s = 0.0
        self._orders: dict[str, CompletionOrder] = {}
        self._may_differ = False
        self._recorded_reads: defaultdict[str, set[str]] = defaultdict(set)
        self._reads: dict[str, str] = {}
        self._unsent_reads: list[str] = []
        self._survival = Survival()
        self._replayed_failures: list[tuple[str, Exception]] = []
        self._output = Output()
        self._positions = WeakKeyDictionary[Any, Position]({self._root.owner: Position(0, is_main=True)})

    @property
    def changes(self) -> Changes:
        """What the handler has changed since its last commit point."""
        self.waits.touch()
        return self._changes

    @property
    def step_name(self) -> str:
        """The name of the step or cache loader that the current code runs in, or ""."""
        return self._scope.name

    @property
    def step_path(self) -> str:
        """Identifies the running step, in every attempt."""
        return self._scope.path

    @property
    def _scope(self) -> _Scope:
        current = _current.get()
        scope = current[1] if current and current[0] is self else self._root
        if not scope.name_part or not (name := scope.name_part()):
            return scope
        if name not in scope.parts:
            path = f"{scope.path}/{digest(name)}"
            scope.parts[name] = _Scope(scope.owner, scope, scope.name, path, step=path)
            self._output.restart_step(path)
        return scope.parts[name]

    def attempt(self) -> AbstractContextManager[None]:
        """Return the context manager in which the handler must run."""
        return self._enter(self._root)

    async def read(self, key: str, fetch: Callable[[], Awaitable[str | None]]) -> str | None:
        """Return committed state as text. `key` identifies the question: equal keys must fetch the same thing."""

        async def fetch_again() -> str | None:
            await self.request(ForgetReads())
            return await fetch()

        view = self._views.get(current_caller(), self._default_view)
        text = await self.recall(f"{view} {key}", fetch_again if view else fetch)
        self._has_unpinned_reads |= not self.reads.is_behind and f"{view} {key}" not in self.reads.pinned
        if key not in self._reads and not self.reads.is_behind:
            self._reads[key] = digest(text)
            self._unsent_reads.append(key)
            self._compare_read(key)
        elif view:
            self._may_differ = True
        return text

    async def recall(self, question: str, fetch: Callable[[], Awaitable[str | None]]) -> str | None:
        """Return the answer that the handler got here before a wait, or else fetch it. See reads.py."""
        self.waits.touch()
        if self._may_resume:
            await self._load()
        if self._error:
            raise self._error
        answers, recorded = self.reads.answers, self.reads.recorded
        if question not in answers:
            answers.setdefault(question, recorded[question] if question in recorded else await fetch())
        return answers[question]

    def recorded_like(self, key_prefix: str) -> str | None:
        """Return any answer to such a read, if the handler is repeating committed work."""
        start = f"{self._views.get(current_caller(), self._default_view)} {key_prefix}"
        recorded = self.reads.recorded if self.reads.is_behind else {}
        return next((text for question, text in recorded.items() if question.startswith(start)), None)

    def renew_view(self, tag: str) -> None:
        """Let the current branch read the state again, although there has been no commit point."""
        self._views[current_caller()] = tag

    def keep_for_replays(self, size_bytes: int) -> None:
        """Count stored data that the handler has replaced, but that its replays still need."""
        self._kept.add_bytes(size_bytes)

    def note_unrecorded_input(self) -> None:
        """Allow this attempt to differ from earlier ones, because it used something that the journal does not hold."""
        self._may_differ = True

    def admit(self, text: str) -> str:
        """Count stored JSON that is about to be decoded, and return it.

        A caller can make an app store any number of large values, and decoding them would block a shared process.

        Raises:
            NeedsOwnProcess: The attempt's total is too much for a shared process.
        """
        if self.is_shared:
            self._admitted_items += len(text) // CHARS_PER_ITEM + count_items(text)
            if self._admitted_items > SHARED_ITEMS_MAX:
                self._fail(NeedsOwnProcess("it reads stored values with very many items"))
        return text

    def note_throttle(self, error: Throttled) -> None:
        """Remember a throttle, also one from a thread that does not have the handler's context variables."""
        for scope in self._scope.chain():
            scope.throttles.append(error)

    def check(self) -> None:
        """Raise what the current step or the handler must not outlive, in case it was caught."""
        if self._error:
            raise self._error
        if raised := [each for each in self._scope.throttles if each.__traceback__]:
            raise max(raised, key=lambda each: each.delay_s)

    def explain(self, error: BaseException) -> None:
        """Add a note to an error that ends the attempt, if it comes from a failure that no retry can change."""
        causes = [error]
        for each in causes:
            members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
            linked = (each.__cause__, each.__context__, *members)
            causes += [cause for cause in linked if cause is not None and cause not in causes]
        if name := next((name for name, failure in self._replayed_failures if failure in causes), ""):
            error.add_note(
                f"(step {name!r} was not tried again, because a later step has already acted on its failure; "
                "to retry it, do the cleanup inside that step, or catch the error and call the step again)"
            )

    async def step(
        self,
        identity: Identity,
        function: Callable[[], Awaitable[Any]],
        result_type: ResultType,
        *,
        may_change_files: bool = False,
        appends: Any = None,
    ) -> Any:
        """Return a call's recorded result or raise its recorded failure. If there is neither, run and record it.

        Pass `may_change_files` if the function runs the app's code, which may write to an open workspace.
        """
        self.waits.touch()
        self.waits.open_steps += 1
        try:
            return await self._step(identity, function, result_type, may_change_files, appends)
        finally:
            self.waits.open_steps -= 1

    async def _step(
        self,
        identity: Identity,
        function: Callable[[], Awaitable[Any]],
        result_type: ResultType,
        may_change_files: bool,
        appends: Any,
    ) -> Any:
        scope, caller = self._scope, current_caller()
        if identity.is_opaque and scope.opaque_callers.setdefault(identity.digest, caller) is not caller:
            self._fail(
                InvalidRequest(
                    f"two asyncio tasks or threads call step {identity.name!r}, and a retry could not tell the calls "
                    "apart; use distinct names, or pass what differs as JSON arguments"
                )
            )
        path = scope.next_path(identity.digest)
        survived = self._survival.begin(caller, scope, owns_scope=caller is scope.owner)
        await self._load()
        self.check()
        if recorded := self._unused.pop(path, None):
            entry, value = recorded.entry, await self._in_order(scope, recorded, result_type)
            self._last_used = max(self._last_used, recorded.number)
            if identity.is_opaque and not identity.is_checked and scope is self._root and entry.kind == "step":
                self._drawn.add(identity.digest)
            if path in self._left_after.values():
                self._views, self._default_view = {}, path
            failure = restore_failure(value) if entry.kind == "failure" else None
            if failure is not None or entry.kind == "step":
                await self.files.replay(entry.name, recorded.files)
                originals = [index for start, stop in recorded.output for index in range(start, stop)]
                self._output.replay_step(self._position(), originals)
                self._add_output(originals)
                await self._append([])
                if failure is not None:
                    self._replayed_failures.append((entry.name, failure))
                    raise failure
                return value
            # The handler cancelled this call and went on, as after a timeout. Let it do so again.
            try:
                await asyncio.sleep(recorded.saved_s + CANCELLATION_MARGIN_S)
            except asyncio.CancelledError:
                await self.files.replay(entry.name, recorded.files)
                raise
        else:
            if self.reads.is_behind and scope is self._root and identity.digest in self._drawn:
                self._fail(
                    NonDeterministic(
                        f"the handler calls {identity.name} more often than when the task passed this point, so the "
                        "calls may get each other's results; give the new call a name of its own"
                    )
                )
            self._check_repetition(identity.name)
            if identity.is_checked and caller is self._root.owner:
                self._check_determinism(identity.name)
        step = _Scope(caller, scope, identity.name, path, step=path)
        return await self._execute(step, survived, function, result_type, may_change_files, appends)

    async def run_loader(self, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
        """Run code that a retry may skip, in a scope of its own so that this does not renumber the calls after it."""
        scope = self._scope
        with self._enter(_Scope(current_caller(), scope, name, scope.next_path(digest(name)), scope.step)):
            value = await function()
            self.check()
            return value

    def divide(self, name_part: Callable[[], str], kept_output: list[int]) -> Callable[[str], list[int]]:
        """Divide the running step, which resumes from its notes, so that skipping a part renumbers no other's calls.

        Args:
            name_part: Names the part to which the current code belongs, in every attempt, or returns "".
            kept_output: The output of the parts that earlier attempts have finished.

        Returns:
            A function that takes the output of the parts whose names have a prefix, to note it when they finish.
        """
        scope = self._scope
        self._output.replay_step(self._position(), kept_output)
        self._add_output(kept_output)
        scope.name_part = name_part

        def take_output(prefix: str) -> list[int]:
            finished = [scope.parts.pop(name) for name in list(scope.parts) if name.startswith(prefix)]
            return [index for part in finished for index in part.output]

        return take_output

    async def note(self, topic: str, number: int, name: str, text: str, logs: Any = None) -> None:
        """Record the progress of a running step, as JSON. Unlike a step's result, no call has to ask for it again."""
        if is_large(text, ROW_INLINE_BYTES_MAX):
            text = await self._required(store_value(TaskBlobs(self._runtime), text))
            self._kept.add_step(text)
        key, now_ms = f'["{NOTES}{topic}/{number}",false,[]]', time.time_ns() // 1_000_000
        await self._append([JournalEntry("step", key, name, text, now_ms, now_ms)], logs)

    async def notes(self, topic: str) -> list[str]:
        """Return the notes of earlier attempts on a topic, which are numbered from 0."""
        await self._load()
        texts: list[str] = []
        while recorded := self._unused.pop(f"{NOTES}{topic}/{len(texts)}", None):
            texts.append((await self.loaded(recorded.entry)).value)
        return texts

    async def emit(self, value: str) -> None:
        """Append a JSON value to the output, unless it is already there."""
        self.waits.touch()
        await self._load()
        self.check()
        self._add_output([self._output.emit(self._position(), self._scope.step, value)])
        self._lazy_chars += len(value) + LAZY_ENTRY_CHARS
        if self._lazy_chars > LAZY_CHARS_MAX or self.unsent or len(self._output.unsent) != 1:
            self._lazy_chars = 0
            await self._append([])
        else:
            entries, self._output.unsent = self._output.unsent, []
            await self._runtime.call(Append(entries, is_lazy=True))
            await asyncio.sleep(0)  # It is sent now, even if the handler goes on to compute.

    def retract_step(self) -> None:
        """Retract what the running step has emitted so far."""
        indexes = set(self._scope.output)
        self._output.retract_emitted(indexes)
        for scope in self._scope.chain():
            scope.output = [each for each in scope.output if each not in indexes]

    async def child_key(self, identity: Identity, name: str, user: str, is_detached: bool) -> str:
        """Record a child task before it is submitted, and return a key for it that is the same in every attempt."""
        key = digest(self._scope.peek_path(identity.digest))

        async def describe() -> dict[str, Any]:
            while self._has_unpinned_reads and await self._store_answers():
                pass  # Another branch may have read a large value meanwhile.
            if self._has_unpinned_reads:
                self.unsent += self._record_reads(JournalEntry("pin"))
            return Child(name, user, key, is_detached)._asdict()

        await self.step(identity, describe, ResultType())
        return key

    async def peek(self, identity: Identity) -> JournalEntry | None:
        """Return the result that `step` would replay if it were called now."""
        await self._load()
        recorded = self._unused.get(self._scope.peek_path(identity.digest))
        return recorded.entry if recorded and recorded.entry.kind == "step" else None

    async def loaded(self, entry: JournalEntry) -> JournalEntry:
        """Return an entry with its value, downloaded if that is large."""
        if not parse_reference(entry.value):
            return entry
        return replace(entry, value=await self._required(load_value(TaskBlobs(self._runtime), entry.value)))

    def forget(self, identity: Identity) -> None:
        """Make the next `step` run again. Its entry replaces the one that `peek` has returned."""
        del self._unused[self._scope.peek_path(identity.digest)]

    def unused(self, name_prefix: str) -> Iterator[JournalEntry]:
        """Yield the results with such a name that this attempt has not asked for yet, newest first."""
        entries = (each.entry for each in reversed(self._unused.values()))
        return (entry for entry in entries if entry.kind == "step" and entry.name.startswith(name_prefix))

    async def wait(self, identity: Identity, signal: str, until_ms: Callable[[int], int]) -> JournalEntry:
        """Wait for a time or a signal. See `Waits.wait`."""
        scope, caller = self._scope, current_caller()
        self.waits.touch()
        await asyncio.sleep(0)  # A handler that swallows Suspended in a loop must not block the other tasks.
        await self._load()
        self.check()
        path = scope.next_path(f"{'' if scope.parent else self.reads.passed}-{identity.digest[:16]}")
        # What follows the wait may rest on these failures, as a step would.
        self.unsent += self._survival.take(self._survival.begin(caller, scope, owns_scope=caller is scope.owner))
        return await self.waits.wait(path, identity.name, tuple(scope.chain())[:-1], signal, until_ms)

    async def wait_for_child(self, task_id: str, reply: Awaitable[Any]) -> Any:
        """Await a child's result, in the step that records it."""
        return await self.waits.wait_for_child(task_id, tuple(self._scope.chain())[:-1], reply)

    async def take_turn(self, number: float) -> None:
        """Wait until the handler's earlier recorded calls have returned."""
        await self._orders[""].wait(number)
        self._last_used = max(self._last_used, int(number))

    async def store_large(self) -> bool:
        """Upload the large changes and reads of the next commit point. Return whether there were any."""
        return await store_changes(self._runtime, self._changes) | await self._store_answers()

    async def commit(self) -> None:
        """Make a commit point. Every branch must be blocked, and `store_large` must have found nothing."""
        with self._enter(self._root):
            self.check()
        await self._verify_writes()
        self._kept.add_segment(self.reads.answers, self._changes.writes)
        self._kept.check()
        changes, entries = self._changes, [*self._output.unsent, *self.unsent, *self._survival.end(self._root)]
        self._output.unsent, self.unsent = [], []
        entry = JournalEntry("commit", value=json.dumps(outline(changes), separators=(",", ":")))
        *earlier, last = _split([*entries, *self._record_reads(entry)])
        self._start_segment()
        self._recorded_reads.clear()
        self._last_step = ""
        requests: list[Request[Any]] = [*map(Append, earlier), Commit(changes, last)]
        self._committing = asyncio.gather(*map(self._runtime.call, requests))
        self._committing.add_done_callback(self._on_appended)
        await asyncio.shield(self._committing)

    def pass_commit(self) -> None:
        """Start a new segment. An earlier attempt has committed the changes so far, unless a deployment added them."""
        rest = self._committed.uncommitted(self._changes)
        for key in rest.writes:
            del self._changes.writes[key]
        self._kept.add_segment(self.reads.answers, self._changes.writes)
        self._start_segment()
        self._changes = rest

    def _start_segment(self) -> None:
        self.reads.pass_commit(self._changes.writes)
        self._kept.pass_commit()
        self._changes, self._views, self._reads, self._unsent_reads = Changes(), {}, {}, []
        self._default_view = ""
        self._mute(self.reads.is_behind)

    async def pin(self) -> None:
        """Record what a replay needs to get here again, without committing anything."""
        await self._store_answers()
        await self._append([*self._survival.end(self._root), *self._record_reads(JournalEntry("pin"))])

    async def pin_finished(self, attempt: int) -> None:
        """Record the reads on which the finished steps rest, before the attempt steps aside for a message."""
        pinned_step = ""
        while self._reads and pinned_step != self._last_step:
            if await self._store_answers():
                continue
            pinned_step = self._last_step
            await self._append(self._record_reads(JournalEntry("pin", pinned_step, str(attempt))))

    async def append(self, entries: list[JournalEntry]) -> None:
        """Append entries of the step log, after the unsent ones, and wait until they are durable."""
        await self._append(entries)

    async def append_lazily(self, entry: JournalEntry) -> None:
        """Append an entry that a replay would derive again if it were lost, without waiting if it is the only one."""
        if self.unsent or self._output.unsent or self._unsent_reads:
            await self._append([entry])
        else:
            await self._runtime.call(Append([entry], is_lazy=True))

    async def load(self) -> None:
        """Read the journal, unless that is done."""
        await self._load()

    async def request(self, request: Request[R]) -> R:
        """Make a request whose failure the handler must not survive."""
        return cast(R, await self._required(self._runtime.call(request)))

    def refuse_in_step(self, action: str, advice: str) -> None:
        """Inside a step, raise InvalidRequest and fail the task. A framework would catch it and lose the write."""
        if step := self.step_name:
            self._fail(InvalidRequest(f"step {step!r} {action}, but a retry would skip it; {advice}"))

    def abort(self, error: BaseException) -> None:
        """Make the attempt end with an error, whatever the handler does."""
        self._error = self._error or error
        self._mute(isinstance(error, Suspended))  # Its `finally` blocks run again when it really ends.

    def close(self) -> None:
        """Stop the waits of a handler that has ended."""
        self.is_closed = True
        self.waits.close()
        self._mute(False)

    def _mute(self, is_muted: bool) -> None:
        for log in self._logs:
            log.is_muted = is_muted

    async def _store_answers(self) -> bool:
        # JSON needs up to twelve bytes for a character.
        values = [json.dumps(text) for text in self.reads.unrecorded() if 12 * len(text) > ROW_INLINE_BYTES_MAX]
        new = [each for each in values if is_large(each, ROW_INLINE_BYTES_MAX) and each not in self._stored_answers]
        for value in new:
            self._stored_answers[value] = await store_value(TaskBlobs(self._runtime, is_temporary=True), value)
        return bool(new)

    def _record_reads(self, last: JournalEntry) -> list[JournalEntry]:
        stored, self._stored_answers, self._has_unpinned_reads = self._stored_answers, {}, False
        return [replace(each, value=stored.get(each.value, each.value)) for each in self.reads.record(last)]

    async def _verify_writes(self) -> None:
        """Check the reads that came from the journal. Fetching a key also makes the commit depend on its version."""
        self._committed.check(self._changes, self._reads)
        unpins = []
        for key, seen, is_pinned in self.reads.to_verify(self._changes.writes):
            if await is_same_value(self._runtime, await self._runtime.call(ReadState(key)), seen):
                continue
            if not is_pinned:
                raise StaleRead(f"state key {key!r} changed while the task was waiting; read it again after the wait")
            unpins.append(JournalEntry("unpin", key))
        if unpins:
            await self._runtime.call(Append(unpins))
            raise StateChanged(f"another writer changed state key {unpins[0].key!r}")

    async def finish(self, is_retry: bool) -> list[str]:
        """Complete the journal after the handler has returned. Return the names of the steps that it did not use."""
        if is_retry:  # An earlier attempt may have emitted something, even if this one did not.
            await self._load()
        if self._committing:  # Something outside the handler may have woken it during a commit point.
            await self._committing
        if self.reads.is_behind:
            raise NonDeterministic(
                "the handler returned before a wait that the task has already reached; keep the waits of a handler "
                "while its tasks are waiting, or deploy the new version under another name"
            )
        await self._verify_writes()
        await self.waits.finish()
        self._output.retract_unclaimed()
        await self._append(self._survival.end(self._root))
        names = (each.entry.name for path, each in self._unused.items() if path.rpartition("/")[0] in self._entered)
        return list(dict.fromkeys(names))[:UNUSED_NAMES_MAX]

    async def _in_order(self, scope: _Scope, recorded: _Recorded, result_type: ResultType) -> Any:
        """Return a recorded result, or the text of a failure, when its turn has come."""
        value = None

        async def load() -> None:
            nonlocal value
            entry = await self.loaded(recorded.entry)
            if self.files.paths:
                entry = replace(entry, value=self.files.with_path(entry.value))
            value = self._decode(entry, result_type) if entry.kind == "step" else entry.value

        await self._orders[scope.path].wait(recorded.number, load)
        return value

    async def _execute(
        self,
        step: _Scope,
        survived: Survived,
        function: Callable[[], Awaitable[Any]],
        result_type: ResultType,
        may_change_files: bool,
        appends: Any,
    ) -> Any:
        self._may_differ = True
        files: list[FileChanges] = []
        self._output.restart_step(step.path)
        started_unix_ms, scope = time.time_ns() // 1_000_000, self._scope

        def entry(kind: Literal["step", "failure"], value: str) -> JournalEntry:
            fields = [step.path, step.owner is self._root.owner, to_ranges(step.output), *files]
            key = json.dumps(fields, separators=(",", ":"))
            return JournalEntry(kind, key, step.name, value, started_unix_ms, time.time_ns() // 1_000_000)

        try:
            await self._append([])
            if asyncio.get_running_loop().time() >= self._lease_checked_until_s:
                self.now_ms = await self._required(self._runtime.call(StartStep(self.changes.frees_space)))
            # A step that a deployment has added before a wait runs during the replay, but is not in the log yet.
            with self._enter(step), unmuted(self._logs) if self.reads.is_behind else nullcontext():
                try:
                    async with self.files.step(files) if may_change_files else nullcontext():
                        value = await function()
                except Exception:
                    self.check()
                    raise
                self.check()
            what = f"the result of step {step.name!r}"
            text, value = result_type.store(value, what, VALUE_BYTES_MAX)
            if is_large(text := without_paths(text), ROW_INLINE_BYTES_MAX):
                text = await self._required(store_value(TaskBlobs(self._runtime), text))
                self._kept.add_step(text)
        except (Exception, asyncio.CancelledError) as error:
            self._survival.fail(step.owner, scope, entry("failure", store_failure(error)))
            raise
        finally:
            self._survival.end(step)  # The step's own outcome stands for the failures inside it.
            self._survival.touch(step.owner)
        self._last_step = step.path
        await self._append([*self._survival.take(survived), entry("step", text)], appends(value) if appends else {})
        return value

    @contextmanager
    def _enter(self, scope: _Scope) -> Iterator[None]:
        self._entered.add(scope.path)
        self._position()
        scope_token, paths_token = _current.set((self, scope)), current_paths.set(self.files.paths)
        throttles_token = current_throttles.set(tuple(each.throttles for each in scope.chain()))
        try:
            yield
        except Throttled as error:
            self.note_throttle(error)
            raise
        finally:
            current_throttles.reset(throttles_token)
            current_paths.reset(paths_token)
            _current.reset(scope_token)

    def _check_repetition(self, name: str) -> None:
        """Refuse to replace a child, or a step that may rest on an approval, because of a conflict.

        The other writer may be the child itself, and then every run would start another one.
        """
        keys = self.reads.conflicts
        if not keys or (not self._is_serial and max(Counter(keys).values()) < CONFLICTS_MAX):
            return
        is_guarded = name.startswith(ENTRY_PREFIX) or self.reads.commits
        if is_guarded and any(entry.name == name for entry in self.unused(name)):
            self._fail(
                StaleRead(
                    f"a child or another task changed state key {keys[-1]!r}, which this task read and writes, and "
                    f"running again would repeat {name!r} with other arguments; append to a log instead, or let "
                    "only one of them write the key"
                )
            )

    def _check_determinism(self, name: str) -> None:
        # Unused entries before the last used one are from a path that an earlier attempt has already left.
        if not self._may_differ and self._last_by_name.get(name, -1) > self._last_used:
            self._fail(
                NonDeterministic(
                    f"step {name!r} has another function or other arguments than in an earlier attempt; take times and "
                    "random values from ctx.now(), ctx.uuid() or a step. If you changed the call or an argument's "
                    "fields, restore the code and replay the task: under a new name, the step would run again"
                )
            )

    def _decode(self, entry: JournalEntry, result_type: ResultType) -> Any:
        try:
            return result_type.decode(self.admit(entry.value))
        except ValueError as error:
            self._fail(
                NonDeterministic(
                    f"the recorded result of step {entry.name!r} does not fit its return type "
                    f"({first_problem(error)}); restore the type and replay the task"
                )
            )

    def _fail(self, error: BaseException) -> NoReturn:
        self._error = self._error or error
        raise error from None

    def _position(self) -> Position:
        if (caller := current_caller()) not in self._positions:
            self._positions[caller] = Position(self._positions[self._scope.owner].index)
        return self._positions[caller]

    def _add_output(self, indexes: list[int]) -> None:
        for scope in self._scope.chain():
            if scope.step:
                scope.output += indexes

    def _compare_read(self, key: str) -> None:
        if self._recorded_reads.get(key, set()) - {self._reads[key]}:
            self._may_differ = True

    async def _load(self) -> None:
        if self._is_loaded:
            return
        async with self._loading:
            if self._is_loaded:
                return
            entries: list[JournalEntry] = []
            cursor = ""
            if self._may_resume:
                entries, cursor = await self._required(self._runtime.call(ReadJournal("")))
            while cursor:
                page, cursor = await self._required(self._runtime.call(ReadJournal(cursor)))
                entries += page
            for number, entry in enumerate(entries):
                if entry.kind == "value":
                    entries[number] = await self.loaded(entry)
            for number, entry in enumerate(entries):
                self._index(number, entry)
            by_scope = defaultdict(list, {"": self.waits.finish_loading()})
            for path, recorded in self._unused.items():
                by_scope[path.rpartition("/")[0]].append(recorded.number)
            self._orders = {path: CompletionOrder(numbers) for path, numbers in by_scope.items()}
            for key in self._reads:
                self._compare_read(key)
            self._is_loaded = True
            self._mute(self.reads.is_behind)

    def _index(self, number: int, entry: JournalEntry) -> None:
        if entry.kind == "read":
            self._recorded_reads[entry.key].add(json.loads(entry.value))
        elif entry.kind in ("step", "failure"):
            self._saved_s += max(0, entry.finished_unix_ms - entry.started_unix_ms) / 1000
            path, is_main, output, *files = json.loads(entry.key)
            self._kept.add_step(entry.value)
            self._unused[path] = _Recorded(entry, number, output, self._saved_s, files)
            if entry.kind == "step" and not path.startswith(NOTES):
                self._last_step = path
            if is_main and path.count("/") == 1:
                self._last_by_name[entry.name] = number
        elif entry.kind in ("output", "retraction"):
            self._output.load(entry)
        elif entry.kind in ("wait", "wake"):
            self.waits.load(number, entry, self.reads.commits)
        else:
            self.reads.load(entry)
            if entry.kind == "commit":
                self._committed.load(entry.value)
                self._recorded_reads.clear()
                self._last_step = ""
            elif entry.kind == "pin" and entry.key:
                self._left_after[entry.name] = entry.key

    async def _append(self, steps: list[JournalEntry], logs: Any = None) -> None:
        """Append the unsent output, and steps or failures with the reads that came before them."""
        entries, self._output.unsent = self._output.unsent, []
        steps, self.unsent = [*self.unsent, *steps], []
        if steps:
            keys, self._unsent_reads = self._unsent_reads, []
            new = (key for key in keys if self._reads[key] not in self._recorded_reads.get(key, ()))
            entries += [*(JournalEntry("read", key, value=json.dumps(self._reads[key])) for key in new), *steps]
        if entries:
            # Output is numbered by now, so the requests must go out in this order even if the caller is cancelled.
            sent = asyncio.gather(
                *(
                    self._runtime.call(Append(each, logs=(logs or {}) if each[-1] is entries[-1] else {}))
                    for each in _split(entries)
                )
            )
            sent.add_done_callback(self._on_appended)
            loop = asyncio.get_running_loop()
            stale_at_s = loop.time() + APPEND_REPLY_S_MAX
            if (now_ms := (await asyncio.shield(sent))[-1]) and loop.time() < stale_at_s:
                self.now_ms, self._lease_checked_until_s = now_ms, loop.time() + LEASE_CHECK_S
                loop.call_soon(self._forget_lease_check)

    def _forget_lease_check(self) -> None:
        self._lease_checked_until_s = 0.0

    def _on_appended(self, sent: asyncio.Future[Any]) -> None:
        if not sent.cancelled() and isinstance(error := sent.exception(), Exception):
            self._error = self._error or error

    async def _required(self, reply: Awaitable[Any]) -> Any:
        """Await a reply. Without the journal the attempt cannot go on, so a handler must not survive an error."""
        try:
            return await reply
        except Exception as error:
            self._fail(error)


def _split(entries: list[JournalEntry]) -> Iterator[list[JournalEntry]]:
    batch: list[JournalEntry] = []
    batch_bytes = 0
    for entry in entries:
        size = 64 + sum(len(text.encode()) for text in (entry.key, entry.name, entry.value))
        if batch and batch_bytes + size > APPEND_BYTES:
            yield batch
            batch, batch_bytes = [], 0
        batch.append(entry)
        batch_bytes += size
    yield batch
