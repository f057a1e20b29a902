"""Replay or record `ctx.sleep`, `ctx.wait_for` and `ctx.select`. ../waits.py does the waiting.

A wait is two calls in the journal. Its start (kind "wait") records when it times out, so that no replay extends it. Its
end (kind "wake") records what woke it. The wait's commit point lies between the two.

The invariant: only a recorded end consumes a signal, so a wait that is cancelled or suspended loses none.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple, Protocol

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.unset_lists import join_unset
from coordinator.fleet.tasks.entry_details import WakeCause
from coordinator.fleet.tasks.unset_fields import load_with_unset
from worker_agent.common.protocol.requests import ForgetReads, JournalEntry, Now, Signal
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.matching import Matcher
from worker_agent.runtime.replay.operations.questions import Question, Questions
from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.replay.pending import Pending
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.waits import Waits
from worker_agent.runtime.replay.work import current_work, report_journaled_call
from worker_agent.runtime.replay.writer import JournalWriter


class WaitEnd(NamedTuple):
    """The signal that has ended a wait, with its value as JSON. For a task that has ended, `name` is its id."""

    name: str
    value: str
    sender: str
    until_ms: int = 0
    """When the wait would have timed out."""
    unset_fields: str = ""

    def load(self, decode: Callable[[str], Any] = json.loads) -> Any:
        """Return the value, with its unset fields. Raises what `decode` does."""
        if not self.unset_fields:
            return decode(self.value)
        return load_with_unset(join_unset(self.value, self.unset_fields), decode)


class Approvals(Protocol):
    """Builds the events that the task's owner gets when a wait for an answer begins and ends."""

    def opened(self, started_ms: int, until_ms: int) -> Sequence[JournalEntry]: ...

    def closed(self, end: WaitEnd | None) -> Sequence[JournalEntry]: ...


class _Period(NamedTuple):
    started_ms: int
    until_ms: int


class RecordedWaits:
    """Replays or records the start and the end of each wait of one attempt."""

    def __init__(
        self,
        *,
        requests: RequiredRequests,
        order: Order,
        scopes: Scopes,
        writer: JournalWriter,
        commits: Commits,
        waits: Waits,
        matcher: Matcher,
        questions: Questions,
        fatal: Fatal,
    ) -> None:
        self._requests = requests
        self._order = order
        self._scopes = scopes
        self._writer = writer
        self._commits = commits
        self._waits = waits
        self._matcher = matcher
        self._questions = questions
        self._fatal = fatal

    async def wait(
        self,
        name: str,
        until_ms: Callable[[int], int],
        *,
        signals: Sequence[str] = (),
        children: Sequence[str] = (),
        senders: Sequence[str] = (),
        schema: str = "",
        approvals: Approvals | None = None,
        prompt: str = "",
        needs_prompt: bool = False,
    ) -> WaitEnd | None:
        """Wait for a signal, for one of `children` to end, or for a time. Return the cause, or None on timeout.

        `until_ms` computes the end time from the current time. A replay uses the recorded end time. It must have the
        same `prompt`; see questions.py. With `needs_prompt`, a new wait without one fails the task.
        """
        await asyncio.sleep(0)  # A handler that swallows Suspended in a loop must not block the other tasks.
        self._scopes.refuse_in_other_branch(name)
        self._scopes.refuse_in_transaction(f"calls {name}")
        scope = self._scopes.current()
        path = scope.next_path("w" + digest([name, signals, children])[:16])

        start = self._matcher.begin("wait", scope, path=path, name=name, role="effect")
        record_start = partial(self._record_start, start, until_ms, approvals, prompt=prompt, needs_prompt=needs_prompt)
        period = await self._matcher.replay_or_run(start, run=record_start, decode=_decode_start)

        pending = Pending(
            current_work.get(),
            until_ms=period.until_ms,
            started_ms=period.started_ms,
            signals=signals,
            children=children,
            senders=senders,
            schema=schema,
        )
        end = self._matcher.begin("wake", scope, path=f"{path}e", name=name, role="effect")
        end.started_ms = period.started_ms
        question = await self._questions.load(path, prompt, signals=signals, end_path=end.path)
        is_nested = scope is not self._scopes.root
        wait_for_end = partial(self._wait_for_end, end, pending, approvals, question=question, is_nested=is_nested)
        result = await self._matcher.replay_or_run(end, run=wait_for_end, decode=_decode_end)
        if question.refusal and result and result.name in signals:
            self._fatal.fail(question.refusal)
        return result and result._replace(until_ms=period.until_ms)

    async def _record_start(
        self,
        start: CallRecord,
        until_ms: Callable[[int], int],
        approvals: Approvals | None,
        *,
        prompt: str,
        needs_prompt: bool,
    ) -> _Period:
        await self._order.catch_up(f"calls {start.name}")
        # Only a new wait is refused, so that a deployment does not fail the tasks that are waiting already.
        self._scopes.refuse_in_timeout(start.name)
        if needs_prompt and not prompt.strip():
            problem = f"{start.name} lets the user answer, but has no prompt, so a yes would count for anything"
            advice = 'pass the whole question instead of emitting it, as in prompt=f"Charge {price}?"'
            self._fatal.fail(InvalidRequest(f"{problem}; {advice}"))
        now_ms = await self._requests.call(Now())
        start.started_ms = now_ms
        start.finished_ms = now_ms
        period = _Period(started_ms=now_ms, until_ms=until_ms(now_ms))
        if approvals:
            start.events = approvals.opened(period.started_ms, period.until_ms)
        if prompt:
            self._questions.record(start.path, prompt)
        start.value = str(period.until_ms)
        report_journaled_call()
        await self._matcher.end(start)
        return period

    async def _wait_for_end(
        self, end: CallRecord, pending: Pending, approvals: Approvals | None, *, question: Question, is_nested: bool
    ) -> WaitEnd | None:
        await self._order.catch_up(f"stays in {end.name}")
        commits_before = self._commits.passed
        try:
            # A replay could not resume in the middle of a step or a cache loader.
            with self._waits.hold() if is_nested else nullcontext():
                cause = await self._waits.wait(pending)
            if self._commits.passed == commits_before:
                # The handler may be polling, and no commit point has refreshed its reads.
                await self._requests.call(ForgetReads())

            end.finished_ms = pending.ended_ms
            end.value = "null"
            if isinstance(cause, Signal):
                end.woken_by = WakeCause(
                    cause.name, signal_id=cause.id, sender=cause.sender, unset_fields=cause.unset_fields
                )
                end.value = cause.value
                self._questions.note_answer(question, cause)
            elif cause:
                end.woken_by = WakeCause(cause)
            else:
                self._questions.note_timeout(question)
            result = _decode_end(end, end.value)
            if approvals:
                end.events = approvals.closed(result)
            # After a signal the write can be lazy: the owner has stored the signal and its time, so a replay would
            # reach the same outcome.
            await self._matcher.end(end, write=partial(self._writer.flush, is_lazy=isinstance(cause, Signal)))
        except asyncio.CancelledError:
            # The handler has not seen the signal, so another wait may have it.
            self._waits.consumed_signals.pop(pending.signal_id, None)
            raise
        return result


def _decode_start(record: CallRecord, text: str) -> _Period:
    return _Period(started_ms=record.started_ms, until_ms=int(text))


def _decode_end(record: CallRecord, text: str) -> WaitEnd | None:
    if record.woken_by is None:
        return None
    cause = record.woken_by
    return WaitEnd(name=cause.name, value=text, sender=cause.sender, unset_fields=cause.unset_fields)
