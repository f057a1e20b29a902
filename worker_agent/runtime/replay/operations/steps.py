"""Run a step, or return its recorded outcome.

The invariant: a step's function runs only if the step has no outcome in the journal, the replay is over, and the worker
still holds the task. Its result is durable before the handler sees it.

Two kinds of step may run during a replay: an unfinished one with recorded calls inside, which the handler has to match,
and one without effects (`Matcher.may_overtake`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from coordinator.fleet.tasks.differences import Difference
from coordinator.fleet.tasks.entry_details import Role
from worker_agent.common.protocol.requests import Checkpoint, JournalEntry, Runtime, StartStep
from worker_agent.errors import NonDeterministic, Throttled
from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.emitter import Emitter
from worker_agent.runtime.replay.entries.failures import mark_restart, raise_copy, restore_failure
from worker_agent.runtime.replay.entries.files import StepFiles
from worker_agent.runtime.replay.entries.identity import CallIdentity, without_paths
from worker_agent.runtime.replay.entries.records import CallRecord, Logs
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.kept_steps import KeptOutcome, KeptSteps, kept_steps
from worker_agent.runtime.replay.matching import Inspector, Matcher, now_ms
from worker_agent.runtime.replay.operations.added_inputs import AddedInputs
from worker_agent.runtime.replay.operations.model_calls import ModelCalls, Outcome
from worker_agent.runtime.replay.operations.reads import Reads
from worker_agent.runtime.replay.operations.resending import WAIT_S_MAX, ProviderWait, call_patiently
from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.replay.output import Output
from worker_agent.runtime.replay.pending import Pending
from worker_agent.runtime.replay.scopes import CallScope, Scopes, digest_in_branch
from worker_agent.runtime.replay.state.actions import is_action
from worker_agent.runtime.replay.waits import Waits
from worker_agent.runtime.replay.work import Work, before_effect, current_work, report_action, report_journaled_call
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.tracing import in_step_span, is_traced
from worker_agent.runtime.values.field_changes import RenamedField
from worker_agent.runtime.values.payloads import ResultType, first_problem

StepFunction = Callable[[], Awaitable[Any]]


class Steps:
    """Runs and records the steps of one attempt, or replays their recorded outcomes."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        requests: RequiredRequests,
        fatal: Fatal,
        journal: Journal,
        order: Order,
        scopes: Scopes,
        files: StepFiles,
        output: Output,
        emitter: Emitter,
        writer: JournalWriter,
        commits: Commits,
        waits: Waits,
        matcher: Matcher,
        reads: Reads,
        model_calls: ModelCalls,
        admit: Callable[[str], str],
        is_outage: Callable[[Exception], object],
        inspector: Inspector | None,
        is_turn: bool,
    ) -> None:
        self.before_start: Callable[[], Awaitable[None]] | None = None
        """Awaited before a step starts that has an effect or calls a model."""
        self._runtime = runtime
        self._requests = requests
        self._fatal = fatal
        self._journal = journal
        self._added_inputs = AddedInputs(journal)
        self._order = order
        self._scopes = scopes
        self._files = files
        self._output = output
        self._emitter = emitter
        self._writer = writer
        self._commits = commits
        self._waits = waits
        self._matcher = matcher
        self._reads = reads
        self._model_calls = model_calls
        self._admit = admit
        self._is_outage = is_outage
        self._inspector = inspector
        self._is_turn = is_turn

    async def step(
        self,
        identity: CallIdentity,
        function: StepFunction,
        result_type: ResultType,
        *,
        may_change_files: bool = False,
        appends: Callable[[Any], Logs] | None = None,
        events: Callable[[Any], Sequence[JournalEntry]] | None = None,
        checkpoint: Callable[[], Checkpoint] | None = None,
    ) -> Any:
        """Return a call's recorded result or raise its recorded failure. If there is neither, run and record it.

        Args:
            identity: What identifies the call in another attempt.
            function: What to run.
            result_type: Encodes and decodes the result.
            may_change_files: Whether the function runs the app's code, which may write to an open workspace.
            appends: Turns the result into log entries, which are stored in the same write.
            events: Turns the result into thread events, which are stored in the same write.
            checkpoint: Returns a version of a resident's files, which is stored in the same write.
        """
        outer = self._scopes.current()
        caller = current_caller()
        acts = is_action(identity)
        if acts and outer.parent:
            self._scopes.refuse_in_transaction(f"calls step {identity.name!r}")
        elif acts and not self._matcher.covered_blocks:
            await self._commits.commit_before_action(has_effect=identity.role == "effect")
        if acts and identity.role != "model":
            report_action(identity.name, is_counted=bool(identity.function))
        if identity.digest_without:
            identity = identity._replace(digest=self._added_inputs.choose_digest(identity, outer))
        if identity.is_opaque:
            identity = identity._replace(digest=digest_in_branch(identity.digest))
            self._refuse_second_caller(outer, identity, caller)
        path = outer.next_path(identity.digest)
        call = self._matcher.begin("step", outer, path=path, name=identity.name, role=identity.role)
        call.inputs = identity.inputs
        # An entry that needs no match is only a cache, because nothing would show that it has answered the wrong call.
        if identity.request and call.is_ordered:
            self._match_model_call(call, outer, identity)
            path = call.path
        kept = kept_steps.get() if identity.function or identity.role == "time" else None
        earlier = kept.find(path) if kept else None
        if earlier:
            return self._repeat_kept(result_type, call, earlier)

        async def run_and_record() -> Any:
            if self._order.is_replaying:
                await self._wait_for_end_of_replay(call, identity)
            scope = CallScope(
                owner=caller, parent=outer, name=call.name, path=path, step=path, is_covered=not call.is_ordered
            )
            # Only `ctx.step` has inputs. The thread already shows a framework's tool calls.
            is_announced = self._is_turn and call.role == "effect" and bool(call.inputs)
            async with self.working(call.name, call.role, acts=acts, is_announced=is_announced):
                returned = await self._run(call, scope, function, may_change_files=may_change_files)
                # The handler gets what a replay would decode, and not the object that the function has returned.
                text, value = result_type.store(returned, f"the result of step {call.name!r}", VALUE_BYTES_MAX)
                text = without_paths(text)
                call.value = await self._requests.store(text)
                if events:
                    call.events = await self._requests.store_files(events(value))
                if kept:
                    kept.add_result(path, text)
                if appends:
                    call.logs = appends(value)
                if checkpoint:
                    call.checkpoint = checkpoint()
                if call.request:
                    self._model_calls.note_twins(call, outer)
                if scope.writes_seen:
                    self._reads.record_reads_of_step(scope)
                if outer.transaction:
                    outer.transaction.calls.append(call)
                if call.role == "effect":
                    report_journaled_call()
                self._journal.discard_inside(path)
                await self._matcher.end(call, write=self._writer.flush)
                self._files.settle(path)
            return value

        decode = partial(self._decode, result_type, kept=kept)
        try:
            value = await self._matcher.replay_or_run(call, run=run_and_record, decode=decode)
        except Exception as error:
            if kept:
                kept.add_failure(path, error)
            if identity.function and call.kind == "failure":
                raise_copy(error)
            raise
        if self._journal.values:
            await self._reads.adopt_reads_of_step(path)
        enclosing = current_work.get()
        if enclosing and identity.role == "effect":
            for work in enclosing.chain():
                work.has_effects = True
        return value

    def _match_model_call(self, call: CallRecord, scope: CallScope, identity: CallIdentity) -> None:
        assert identity.request
        call.request = self._model_calls.count(scope, identity.request)
        may_be_new = current_caller() is not scope.owner and not self._commits.is_behind
        try:
            outcome, entry = self._model_calls.match(call, scope, identity, may_be_new=may_be_new)
        except NonDeterministic as error:
            self._fatal.fail(error)
        # With the other outcomes, the call goes on like any step.
        if entry and outcome is Outcome.REUSED:
            call.path = entry.path
        elif entry and outcome is Outcome.OUTDATED:
            self.reopen(entry)

    def _refuse_second_caller(self, scope: CallScope, identity: CallIdentity, caller: object) -> None:
        """Fail the task if two asyncio tasks or threads call the same step with inputs that cannot be compared.

        Only their order would tell the calls apart, and it may vary between attempts.
        """
        first_caller = scope.opaque_callers.setdefault(identity.digest, caller)
        if first_caller is not caller:
            self._fatal.fail(
                InvalidRequest(
                    f"two asyncio tasks or threads call step {identity.name!r}, and a retry could not tell the calls "
                    "apart; use distinct names, or pass what differs as JSON arguments"
                )
            )

    def _repeat_kept(self, result_type: ResultType, call: CallRecord, outcome: KeptOutcome) -> Any:
        """Return or raise what a step has ended with in an earlier run of a graph's node."""
        if not outcome.is_failure:
            return self._decode(result_type, call, outcome.text)
        failure = restore_failure(outcome.text, call.name)
        assert failure is not None  # It is no cancellation.
        raise failure

    def _decode(self, result_type: ResultType, record: CallRecord, text: str, *, kept: KeptSteps | None = None) -> Any:
        if kept:
            kept.add_result(record.path, text)
        try:
            return result_type.decode(self._admit(self._files.with_path(text)))
        except RenamedField as error:
            summary = f"in the recorded result of step {record.name!r}, {error.summary}"
            self._fatal.fail(NonDeterministic(Difference(summary=summary, advice=error.advice, step=record.name)))
        except ValueError as error:
            summary = f"the recorded result of step {record.name!r} does not fit its return type"
            difference = Difference(summary=summary, advice="restore the type", step=record.name)
            self._fatal.fail(NonDeterministic(difference, detail=first_problem(error)))

    # Starting a step

    async def _wait_for_end_of_replay(self, call: CallRecord, identity: CallIdentity) -> None:
        if call.path in self._journal.unfinished or self._matcher.may_overtake(call):
            return
        await self._order.catch_up(f"calls step {call.name!r}", identity=identity)

    @asynccontextmanager
    async def working(
        self, name: str, role: Role, *, is_node: bool = False, acts: bool = True, is_announced: bool = False
    ) -> AsyncIterator[None]:
        """Wait until a step may start, and count it as in flight for the duration of the block.

        With `is_announced`, the worker is sent its name first, so that the turn's end names it even if it is cut off.
        """
        if self._commits.unstarted.dropped and role in ("effect", "model"):
            await self._commits.refuse_dropped_call()
        if self.before_start and role in ("effect", "model"):
            await self.before_start()
        check_effect = before_effect.get()
        if check_effect and role == "effect":
            check_effect(name)
        if self._commits.in_flight:
            await self._commits.until_answered()
        parent = current_work.get()
        if self._waits.is_draining:
            # The handler has raised, so no step starts any more. This wait lasts until the attempt ends.
            await self._waits.wait(Pending(parent))
        work = Work(name=name, parent=parent, role=role, may_repeat=role != "effect", is_action=acts, is_node=is_node)
        self._waits.add_step(work)
        token = current_work.set(work)
        try:
            if is_announced:
                self._writer.announce_step(name)
            # The reply to the last write may have given the permission already.
            if asyncio.get_running_loop().time() >= self._writer.may_start_until_s:
                await self._ask_to_start(work)
            yield
        except Exception as error:
            if work.may_have_effects:
                mark_restart(error)
            raise
        finally:
            current_work.reset(token)
            self._waits.remove_step(work)

    async def _ask_to_start(self, work: Work) -> None:
        cluster_now_ms = await self._requests.call(StartStep(self._commits.changes.frees_space))
        if not cluster_now_ms:
            # The worker is stopping. The waits release the task once the other steps in flight have finished.
            await self._order.catch_up(f"calls step {work.name!r}")
            await self._waits.wait(Pending(work, is_leaving=True))
        self._writer.now_ms = cluster_now_ms

    # Running its function

    async def _run(self, call: CallRecord, scope: CallScope, function: StepFunction, *, may_change_files: bool) -> Any:
        """Call a step's function in its scope, and note its output and file changes in `call`, even if it fails."""
        if self._inspector:
            self._inspector.before_step(call, self._journal)
        self._output.restart_step(scope.path)
        if self._output.unsent and not self._order.is_replaying:
            await self._writer.flush_output()  # The step may take long, and readers should not wait for it.
        call.started_ms = now_ms()
        if call.role == "model":
            function = self._waiting_in_place(function)
        elif call.role == "effect" and is_traced.get():  # A model call gets its span from the meter.
            function = partial(in_step_span, call.name, function)
        try:
            with self._scopes.enter(scope):
                try:
                    if may_change_files and self._files.is_recording:
                        async with self._files.step(call.file_changes, path=call.path, name=call.name):
                            value = await function()
                    else:
                        value = await function()
                except Exception as error:
                    self._scopes.check()
                    self._drop_cached_replies(scope, error)
                    raise
                self._scopes.check()  # A function that has swallowed a throttle may have done only part of its work.
                return value
        except (Exception, Throttled, asyncio.CancelledError) as error:
            await self._clean_up(call, scope, error)
            raise
        finally:
            call.output = tuple(scope.output)

    def _drop_cached_replies(self, scope: CallScope, error: Exception) -> None:
        """Make a retry ask the model again, because one of its replies may have caused the failure."""
        if scope.cached_calls and not self._is_outage(error):
            self._journal.revise(dropped=scope.cached_calls)

    async def _clean_up(self, call: CallRecord, scope: CallScope, error: BaseException) -> None:
        if call.role == "model":
            # Take back the part of the reply that was shown, because the handler may go on with another model's.
            with self._scopes.enter(scope):
                self._emitter.retract_step()
        if scope.cached_calls and not isinstance(error, asyncio.CancelledError):
            await self._writer.flush()  # Store the replies, or that they are dropped. The attempt may end at once.

    # Waiting for a model provider; see resending.py

    def provider_wait(self, wait_s_max: float = WAIT_S_MAX) -> ProviderWait | None:
        """Return a `ProviderWait` with which a model request in the current step can wait out an outage.

        Return None outside steps, and in a step that is itself a model call. Any thread may call this.
        """
        work = current_work.get()
        is_in_flight = work in self._waits.steps  # A task or thread may outlive the step that started it.
        if work and is_in_flight and (work.role != "model" or work.is_node):
            return ProviderWait(self._runtime, work, wait_s_max)
        return None

    def _waiting_in_place(self, function: StepFunction) -> StepFunction:
        """Wrap the function of a model step that is nested in another step, so that it is retried during an outage.

        The whole function is retried, so it tries its own fallbacks first. A top-level step's function is not wrapped.
        """
        work = current_work.get()
        if work and work.parent:
            return partial(call_patiently, function, ProviderWait(self._runtime, work), self._is_outage)
        return function

    # Entries that the handler has not matched yet

    def peek(self, identity: CallIdentity) -> CallRecord | None:
        """Return the result that `step` would replay if it were called now."""
        path = self._scopes.current().peek_path(identity.digest)
        record = self._journal.unmatched.get(path)
        return record if record and record.kind == "step" else None

    def reopen(self, record: CallRecord) -> None:
        """Drop a step's entry so that it runs again. Later entries need no match, because its result will differ."""
        later = [each for each in self._journal.unmatched.values() if each.began_after >= record.number]
        self._journal.revise(dropped=[record.number], released=[each.number for each in later])
        del self._journal.unmatched[record.path]
        self._order.release([record, *later])
