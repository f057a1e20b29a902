"""One attempt in `AppTester`. It is `ExecutorAttempt` without the process, the quotas and the time limit.

Every failure is final, so that the test sees it and decides about a retry.
"""

from __future__ import annotations

import asyncio
import json
import math
import secrets
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, assert_never, cast

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptReport, AttemptResult, AttemptWrite
from coordinator.api.v1.resident_pb2 import ResidentReport
from coordinator.common.model.errors import TaskCancelled
from coordinator.features.tasks.model import ERROR_CHARS_MAX
from coordinator.features.tasks.model_calls import ModelCall
from coordinator.features.tasks.router import task_result
from worker_agent.errors import NeedsResident, NonDeterministic, Released, Suspended, Throttled, user_facing
from worker_agent.handler.runner import Runner, describe_error
from worker_agent.runtime.cache.tuning import CacheTuning
from worker_agent.runtime.replay.branches import started_tasks
from worker_agent.runtime.requests import (
    Append,
    AwaitProvider,
    CacheInvalidate,
    CacheVersion,
    Changes,
    CheckSubmission,
    Commit,
    ConfirmLease,
    DropSignals,
    EndProviderWait,
    FinishBlob,
    ForgetReads,
    FreezeSandbox,
    Invocation,
    JournalEntry,
    Linger,
    ListBlobs,
    ListSchedules,
    ListThreads,
    Now,
    OpenBlob,
    R,
    ReadBlobPart,
    ReadJournal,
    ReadKeys,
    ReadLog,
    ReadSecret,
    ReadState,
    ReadThread,
    ReportResident,
    ReportUsage,
    Request,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SearchThreads,
    SendSignal,
    SettleTokens,
    StartSandbox,
    StartStep,
    StopForMessage,
    StopSandbox,
    Submit,
    TakePending,
    UseNetwork,
    Wait,
    Wakeup,
    WriteBlobPart,
)
from worker_agent.runtime.workspace.serving import AttemptSandbox
from worker_agent.sandbox.service import Sandboxes, Unmetered
from worker_agent.sdk.app import App
from worker_agent.tasks.executor.holder import Held
from worker_agent.tasks.executor.link import OwnerLink
from worker_agent.tasks.executor.waiting import FREE_ENTRIES, Waiter
from worker_agent.tasks.owner.requests import Recheck
from worker_agent.testing.cluster import FOREVER_S, MemoryCluster

PATIENCE_S = 0.25
_OUTPUT_KINDS = ("output", "retraction")


class Tester(Protocol):
    """The part of `AppTester` that its attempts use."""

    secrets: defaultdict[str, dict[str, str]]
    cache_versions: dict[str, int]
    cache_tuning: CacheTuning
    tokens_used: defaultdict[str, float]
    token_budgets: dict[str, float]
    model_calls: list[ModelCall]
    _app: App
    _cluster: MemoryCluster
    _runner: Runner
    _sandboxes: Sandboxes
    _replays: bool
    _running_s: defaultdict[str, float]
    _errors: dict[str, BaseException]
    _output: dict[tuple[str, int], Any]


class MemoryAttempt:
    """Runs an assignment's handler in this process, and is its `Runtime`."""

    def __init__(self, tester: Tester, held: Held) -> None:
        self.tester, self.cluster = tester, tester._cluster
        self.link = OwnerLink(self.cluster.holder, held, self.cluster.clock, self._on_notice, self._on_revoked)
        self.waiter = Waiter(self.cluster.clock, self._on_wait_change)
        sent = held.assignment
        key = f"{sent.task_id}.{sent.submitted_unix_ms}"
        has_journal = sent.steps + sent.outputs > 0 and not sent.resident_memory_mb
        self.invocation = Invocation(
            sent.task_id, sent.attempt, sent.name, sent.user, sent.arguments, key, {}, has_journal, sent.restarts
        )
        self.journal: list[JournalEntry] = []
        """The journal entries that this attempt has read or added."""
        self.children: set[str] = set()
        self.unrecorded_steps = 0
        """How many steps started but left no result to replay."""
        self.has_polled = False
        """Whether it has dropped its cached reads without a commit point, which `_Rehearsal` cannot repeat."""
        self._held, self._started_s = held, time.monotonic()
        self.invocation = self.invocation._replace(
            patience_s=self.patience_s(), thread=sent.thread, thread_position=sent.thread_position
        )
        self._outputs = sent.outputs
        self._estimates: dict[str, float] = {}
        self._sandbox = AttemptSandbox(tester._sandboxes, Unmetered(), tempfile.gettempdir(), sent)
        self._resident = ResidentReport(state="starting") if sent.resident_memory_mb else None
        self._result: AttemptResult | None = None
        self._is_interruptible = False
        self.cluster.running[held] = self
        self.task = asyncio.create_task(self._run())

    def patience_s(self) -> float:
        """Return a time within which a replay can repeat what the task's attempts have done so far."""
        return PATIENCE_S + self.tester._running_s[self.invocation.task_id] + time.monotonic() - self._started_s

    def stop(self, result: AttemptResult) -> None:
        """Cancel the handler, and report this result however the handler reacts."""
        if self._result is None:
            self._result = result
            self._sandbox.end()
            if self._is_interruptible:
                self.task.cancel()
                self.tester._runner.unblock_threads(self.task)

    def fail(self, error: BaseException) -> None:
        """Stop the attempt, and make its task a dead letter."""
        if self._result is None and self._held.is_current:
            self.tester._errors[self.invocation.task_id] = error
        code, message = user_facing(error) or ("", describe_error(error))
        text = message[:ERROR_CHARS_MAX].encode(errors="replace").decode()
        self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=text, error_code=code))

    def _on_revoked(self, reason: str) -> None:
        self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=reason))

    def _on_notice(self, notice: AttemptNotice) -> None:
        self.waiter.notify(notice)
        if notice.is_cancelled:
            self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CANCELLED, error="cancelled by a caller"))
        if notice.HasField("interruption"):
            cause = notice.interruption
            interrupt = partial(self.tester._runner.interrupt, *self.invocation[:2], cause.message_id, cause.may_take)
            asyncio.get_running_loop().call_soon(interrupt)  # After the handler has been started.

    def _on_wait_change(self) -> None:
        self.cluster.note_change()
        if self._result is None:
            idle_since_ms = self.cluster.clock.wall_ms() if self.waiter.is_idle else 0
            report = AttemptReport(
                idle_since_unix_ms=idle_since_ms, wait=self.waiter.current_wait(), resident=self._resident
            )
            self.cluster.holder.report(self._held, report)

    async def _run(self) -> None:
        write = AttemptWrite()
        try:
            self._on_notice(self._held.assignment.notice)
            if self._result is None:
                write = await self._execute()
        except NeedsResident as error:
            self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, resident=error.name))
        except Released:
            self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED))
        except Suspended:
            self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_SUSPENDED, wait=self.waiter.condition))
        except BaseException as error:
            if self._result is None and (self.task.cancelling() or isinstance(error, GeneratorExit)):
                raise  # The event loop is closing.
            self.fail(error)
        finally:
            if stopping := self._sandbox.end():
                await asyncio.shield(stopping)
            del self.cluster.running[self._held]
            self.tester._running_s[self.invocation.task_id] += time.monotonic() - self._started_s
            self.cluster.note_change()
        if self._held.is_current:
            self.link.write(write if self._result is None else AttemptWrite(result=self._result))
        self._result = self._result or write.result

    async def _execute(self) -> AttemptWrite:
        tester, self._is_interruptible = self.tester, True
        try:
            result, changes, finish_reason = await tester._runner.run(self.invocation, self)
            await asyncio.sleep(0)  # A lazy append may not have started yet.
            has_steps = self.children or any(each.kind not in _OUTPUT_KINDS for each in self.journal)
            is_batch = tester._app.handlers[self.invocation.name].batch_size
            if tester._replays and has_steps and not (is_batch or self.has_polled or self._result):
                await _Rehearsal(self).compare()
            write = await self._commit_write(changes, [])
        finally:
            self._is_interruptible = False
        write.result.outcome, write.result.result = task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result
        write.result.finish_reason = finish_reason
        return write

    async def _commit_write(self, changes: Changes, entries: list[JournalEntry]) -> AttemptWrite:
        await self._prepare(changes.writes, changes.logs)
        return self.link.commit_write(changes, entries)

    async def _prepare(self, values: dict[str, str | None], logs: Iterable[str]) -> None:
        await self.cluster.state.store(self.invocation.user, [*values, *logs])
        for stored in values.values():
            self.cluster.state.add_blob(self.invocation.user, stored)

    def _add_attachments(self, message: dict[str, Any]) -> None:
        for each in message.get("attachments", ()):
            self.cluster.state.add_blob(self.invocation.user, each["reference"])

    def _note(self, entry: JournalEntry) -> None:
        if entry.kind != "event":
            self.journal.append(entry)
        task_id, output = self.invocation.task_id, self.tester._output
        self._outputs += entry.kind in _OUTPUT_KINDS
        if entry.kind == "output":
            output[task_id, self._outputs] = json.loads(entry.value)
        elif entry.kind == "retraction":
            for index in json.loads(entry.value):
                del output[task_id, index]
        elif entry.kind == "step":
            self.unrecorded_steps -= 1

    async def _wait(self, request: Wait) -> Wakeup:
        cluster, until_ms = self.cluster, request.until_unix_ms
        if request.children:  # It may have closed a cycle.
            cluster.driver.start_job(Recheck(cluster.owner.shard, [self.invocation.task_id]))
        leaves = request.activity == "committed" and self.tester._replays and self.link.steps <= FREE_ENTRIES
        # While another branch runs, the wait takes real time.
        is_real = request.activity == "running" and until_ms
        delay_s = (until_ms - cluster.clock.wall_ms()) / 1000
        timer = asyncio.get_running_loop().call_later(delay_s, cluster.move_to, until_ms) if is_real else None
        try:
            return await self.waiter.wait(request, math.inf if self._resident else 0 if leaves else FOREVER_S)
        finally:
            if timer:
                timer.cancel()

    async def call(self, request: Request[R]) -> R:
        """See `Runtime`."""
        if self._result is not None and not isinstance(request, SettleTokens | StopSandbox):
            raise TaskCancelled("the attempt has ended")
        token = started_tasks.set(None)  # The cluster's asyncio tasks are not the handler's.
        try:
            return cast(R, await self._serve(cast(RuntimeRequest, request)))
        finally:
            started_tasks.reset(token)

    async def _serve(self, request: RuntimeRequest) -> Response:
        tester, cluster, link, user = self.tester, self.cluster, self.link, self.invocation.user
        match request:
            case ReadState(key):
                await cluster.state.store(user, [key])
                return request.respond(await link.read_state(key, request.is_fresh))
            case ReadLog() | ReadKeys():
                await cluster.state.store(user, [request.key] if isinstance(request, ReadLog) else None)
                return await link.serve(request)
            case ReadThread() | ListThreads() | SearchThreads():
                return await link.serve(request)
            case ForgetReads() | ListSchedules() | SendSignal() | CheckSubmission():
                self.has_polled |= isinstance(request, ForgetReads)
                return await link.serve(request)
            case ReadSecret(name):
                return request.respond(tester.secrets[user].get(name))
            case Submit(child):
                self._add_attachments(child.message or {})
                self.children.add(task_id := await link.submit(child))
                return request.respond(task_id)
            case ReadJournal(cursor):
                page = await link.read_journal(cursor)
                self.journal += page[0]
                return request.respond(page)
            case Append(entries):
                await self._prepare(request.values, request.logs)
                for event in (each for each in entries if each.kind == "event"):
                    self._add_attachments(json.loads(event.value))
                cluster.state.add_blob(user, request.checkpoint and request.checkpoint.root)
                stored = link.append(request)
                for entry in entries:
                    self._note(entry)
                if stored:
                    await stored
                return request.respond(None)
            case Commit(changes, entries):
                await link.until_stored(link.write(await self._commit_write(changes, entries)))
                for entry in entries:
                    self._note(entry)
                link.forget_reads(has_committed=True)
                self.waiter.note_commit()
                return request.respond(None)
            case StartStep() | Now():
                self.unrecorded_steps += isinstance(request, StartStep)
                return request.respond(cluster.clock.wall_ms())
            case Linger():
                return request.respond(None)
            case Wait():
                return request.respond(await self._wait(request))
            case DropSignals(ids):
                link.drop_signals(self.waiter.drop_signals(ids))
                return request.respond(None)
            case Result(task_id):
                task = await link.outcome(task_id)
                if isinstance(error := tester._errors.get(cluster.find(task_id)[1].task.id), Throttled):
                    raise error  # The child runs again when its parent does.
                return request.respond((task_result(task), task.user))
            case TakePending():
                return request.respond(await link.take_pending(request))
            case StopForMessage(_, steps_aside):
                self.stop(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_INTERRUPTED, steps_aside=steps_aside))
                return request.respond(None)
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart() | ListBlobs():
                return await cluster.blobs.serve(request, user)
            case StartSandbox() | FreezeSandbox() | StopSandbox():
                return await self._sandbox.serve(request)
            case ReportResident(state):
                self._resident = ResidentReport(state=state)
                self._on_wait_change()
                return request.respond(cluster.clock.wall_ms())
            case ConfirmLease():
                return request.respond(FOREVER_S)
            case AwaitProvider():
                cluster.move_to(cluster.clock.wall_ms() + 1000 * request.delay_s)
                return request.respond(True)
            case UseNetwork() | ReportUsage() | EndProviderWait():
                return request.respond(None)
            case CacheVersion(key):
                return request.respond((tester.cache_versions.get(key, 0), tester.cache_tuning))
            case CacheInvalidate(key):
                tester.cache_versions[key] = secrets.randbits(64)
                return request.respond((tester.cache_versions[key], tester.cache_tuning))
            case ReserveTokens(tokens):
                needed = tester.tokens_used[user] + request.usage.tokens
                if not request.is_sent and needed > tester.token_budgets.get(user, math.inf):
                    return request.respond(("", 1.0, f"the token budget of user {user!r} is used up"))
                tester.tokens_used[user] += tokens
                self._estimates[reservation_id := secrets.token_hex(12)] = tokens
                return request.respond((reservation_id, 0, ""))
            case SettleTokens(reservation_id, usage, record):
                tester.tokens_used[user] += usage.tokens - self._estimates.pop(reservation_id, 0)
                if record:
                    tester.model_calls.append(replace(record, usage=usage))
                return request.respond(None)
            case _:
                assert_never(request)


@dataclass
class _Rehearsal:
    """Replays a successful attempt before it commits, with the state that it has read, and without any effect."""

    original: MemoryAttempt
    children: set[str] = field(default_factory=set)
    has_new_step: bool = False

    async def compare(self) -> None:
        """Raise NonDeterministic if the replay makes other calls than the original."""
        original, problem, cause = self.original, "", None
        try:
            invocation = original.invocation._replace(may_resume=True, patience_s=original.patience_s())
            await original.tester._runner.run(invocation, self)
            if self.children - original.children:
                problem = "submitted another child task"
        except NonDeterministic:
            raise
        except Exception as error:
            problem, cause = f"raised {describe_error(error)}", error
        if self.has_new_step:
            if original.unrecorded_steps:  # A replay may run a failed step again, so this proves nothing.
                return
            problem = "called a new step, or a step with other arguments"
        if problem:
            raise NonDeterministic(
                f"a replay of task {original.invocation.name!r} {problem}; take times, random values and other "
                "changing inputs from ctx.now(), ctx.uuid() or a step"
            ) from cause

    async def call(self, request: Request[R]) -> R:
        return cast(R, await self._serve(request))

    async def _serve(self, request: Request[Any]) -> object:
        match request:
            case StartStep():
                self.has_new_step = True
                raise TaskCancelled("a replay in AppTester runs no step")
            case ReadJournal():
                return sorted(self.original.journal, key=lambda each: each.kind in _OUTPUT_KINDS), ""
            case Append() | DropSignals() | SettleTokens() | SendSignal():
                return None
            case Wait("running"):
                await asyncio.Event().wait()
            case Commit() | Wait():
                raise TaskCancelled("it began a new wait")
            case ReserveTokens():
                return "replay", 0, ""
            case Submit(child):
                self.children.add(task_id := await self.original.link.submit(child, is_check=True))
                return task_id
        return await self.original.call(request)
