"""Run the waits that an attempt does not replay: end them, commit the handler's changes, and suspend the handler.

The invariant: the attempt commits or is suspended only while no step or read is in flight, and its branches have had
time to react to all that has happened.

One monitor task serves all waits. It ends them one at a time, and lets the handler react in between. Whenever a step or
a wait begins or ends, it starts its evaluation again. It runs only once the replay is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

from coordinator.fleet.tasks.waits import SIGNALS_MAX
from worker_agent.common.protocol.requests import DropSignals, Result, Runtime, Signal, Wait, Wakeup
from worker_agent.errors import Released, Suspended
from worker_agent.runtime.replay.branches import Branches
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import settle
from worker_agent.runtime.replay.pending import Pending, WaitOutcome, first_due, to_request
from worker_agent.runtime.replay.timeouts import has_deadline, open_timeouts
from worker_agent.runtime.replay.work import Work
from worker_agent.runtime.replay.writer import JournalWriter

CHILD_DELAY_S = 0.05
"""How long a wait for a child's result lasts before it starts the monitor task, which can suspend the attempt."""


class Waits:
    """Ends one attempt's waits for signals, children and times, and commits or suspends the attempt while it waits."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        requests: RequiredRequests,
        fatal: Fatal,
        branches: Branches,
        journal: Journal,
        writer: JournalWriter,
        commits: Commits,
    ) -> None:
        self.consumed_signals: dict[str, None] = {}
        """The ids of the signals that the journal records as consumed, oldest first."""
        self.steps: set[Work] = set()
        """The steps in flight. Call `note_change` after changing this or `open_reads`."""
        self.open_reads = 0
        self.is_draining = False
        """Whether the handler has raised. No further step starts then, and no wait ends."""
        self._runtime = runtime
        self._requests = requests
        self._fatal = fatal
        self._branches = branches
        self._journal = journal
        self._writer = writer
        self._commits = commits
        self._pending: dict[Pending, None] = {}
        """The calls that wait, oldest first."""
        self._holds = 0
        self._timeouts = open_timeouts.get()
        """The attempt's open `asyncio.timeout` blocks, which the monitor could not find in its own context."""
        self._has_new_wait = False
        """Whether a wait has begun since the last commit point."""
        self._monitor: asyncio.Task[None] | None = None
        self._changed: asyncio.Future[None] | None = None
        """The future with which `note_change` wakes the monitor or `drain` when steps, reads or waits change."""
        self._open_request: Wait | None = None
        self._open_reply: asyncio.Future[Wakeup] | None = None
        """The future of the worker's reply to `_open_request`.

        It is reused while the monitor's request is unchanged.
        """

    # What the attempt is doing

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
        running = set(self.steps)
        for pending in self._unended():
            if pending.work:
                running.difference_update(pending.work.chain())
        return running

    def note_change(self) -> None:
        """Wake the monitor task, so that it evaluates the waits again."""
        if self._changed and not self._changed.done():
            self._changed.set_result(None)

    def _unended(self) -> list[Pending]:
        """Return the waits without an outcome. The others stay listed until their callers have resumed."""
        return [each for each in self._pending if not each.future.done()]

    # Waiting

    async def wait(self, pending: Pending) -> WaitOutcome:
        """Block until a wait ends. Return the signal, the id of the task that has ended, or None on timeout."""
        replies = [self._watch_child(pending, task_id) for task_id in pending.children]
        self._has_new_wait = True
        try:
            return await self._block(pending, monitor_delay_s=0)
        finally:
            for reply in replies:
                _discard(reply)

    async def wait_for_child(self, work: Work | None, task_id: str) -> tuple[str, str]:
        """Wait for a child task to end, and return the worker's reply to the `Result` request for it."""
        pending = Pending(work, children=[task_id])
        reply = self._watch_child(pending, task_id)
        try:
            await self._block(pending, monitor_delay_s=CHILD_DELAY_S)
            return reply.result()
        finally:
            _discard(reply)

    def _watch_child(self, pending: Pending, task_id: str) -> asyncio.Future[tuple[str, str]]:
        """Ask for a task's result, and end the wait when the reply arrives."""

        def end_wait(reply: object) -> None:
            if not pending.future.done():
                pending.future.set_result(task_id)

        reply = asyncio.ensure_future(self._runtime.call(Result(task_id)))
        reply.add_done_callback(end_wait)
        return reply

    async def _block(self, pending: Pending, monitor_delay_s: float) -> WaitOutcome:
        self._pending[pending] = None
        self.note_change()
        timer = None
        if monitor_delay_s:
            timer = asyncio.get_running_loop().call_later(monitor_delay_s, self._start_monitor)
        else:
            self._start_monitor()
        try:
            return await self._branches.block(pending.future)
        finally:
            if timer:
                timer.cancel()
            self._pending.pop(pending, None)
            self.note_change()

    # The end of the attempt

    async def finish(self) -> None:
        """Drop the consumed signals that may still be pending, or the next stage of a pipeline would get them."""
        if self.consumed_signals:
            # A task has at most SIGNALS_MAX pending signals, so the older ones have been dropped already.
            latest = list(self.consumed_signals)[-2 * SIGNALS_MAX :]
            await self._requests.call(DropSignals(latest))

    async def drain(self) -> None:
        """Wait until no step is running."""
        self.is_draining = True
        if self._monitor and self._monitor is not asyncio.current_task():
            self._monitor.cancel()
        # A queued step might wait for a branch that can start no further step.
        while self.running() - {outer for each in self.steps if each.is_queued for outer in each.chain()}:
            if self._changed is None or self._changed.done():  # Otherwise another branch is draining too.
                self._changed = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._changed])

    def close(self) -> None:
        """Forget the pending waits and cancel the monitor task, because the handler has ended."""
        self._pending.clear()
        if self._monitor:
            self._monitor.cancel()

    # The monitor

    def _start_monitor(self) -> None:
        if not self._monitor and not self.is_draining:
            # An empty context, because the monitor belongs to no scope and is no branch of the handler.
            self._monitor = asyncio.create_task(self._run_monitor(), context=Context())

    async def _run_monitor(self) -> None:
        try:
            while self._pending:
                await self._evaluate()
        except (Exception, Suspended) as error:
            self._fatal.unwind(error)
        finally:
            self._monitor = None
            _discard(self._open_reply)
            self._open_reply = None

    async def _evaluate(self) -> None:
        """Run one round of the monitor: commit, store a wait's start, end a due wait, or suspend the attempt.

        Raises Suspended or Released to end the attempt.
        """
        changed = asyncio.get_running_loop().create_future()
        self._changed = changed
        await settle()
        request = self._request()

        if request.activity != "running" and any(each.is_leaving for each in self._unended()):
            raise Released("its worker is stopping")

        if request.activity == "committed" and (self._has_new_wait or not self._commits.changes.is_empty):
            # Commit only if nothing has happened since `request` was made. Otherwise evaluate again.
            if not changed.done() and not await self._commits.prepare():
                self._has_new_wait = False
                await self._commits.commit_for_wait()
            return

        if any(each.kind == "wait" for each in self._journal.unsent):
            # No commit point has stored this wait's end time, and a crash must not extend it.
            await self._writer.flush()
            return

        wakeup = await self._ask_worker(request, changed)
        if wakeup is None:
            return
        has_progressed = await self._end_next(wakeup)
        if wakeup.must_suspend and not has_progressed:
            await self._commits.prepare_suspension()
            # A branch may have gone on during that write.
            if self._request() == request and not changed.done():
                raise Suspended

    def _request(self) -> Wait:
        is_running = self.open_reads > 0 or bool(self.running())
        branches = {self._branches.root, *self._branches.tasks}
        has_timer = has_deadline(self._timeouts, branches) if self._timeouts else False
        return to_request(self._unended(), is_running=is_running, is_held=self._holds > 0, has_timer=has_timer)

    async def _ask_worker(self, request: Wait, changed: asyncio.Future[None]) -> Wakeup | None:
        """Return the worker's reply to a `Wait` request, or None as soon as the future `changed` is done."""
        if self._open_reply is None or request != self._open_request:
            _discard(self._open_reply)
            self._open_request = request
            self._open_reply = asyncio.ensure_future(self._runtime.call(request))
        reply = self._open_reply
        either: list[asyncio.Future[Any]] = [reply, changed]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if changed.done():
            return None
        self._open_reply = None
        return reply.result()

    async def _end_next(self, wakeup: Wakeup) -> bool:
        """End the wait whose time or signal came first. Return False if the wakeup has nothing to act on."""
        # The worker shows only the oldest signal of each name, so a spent one may be hiding the next.
        spent = [each.id for each in wakeup.signals if self._is_spent(each)]
        if spent:
            await self._drop_signals(spent)
            return True

        due = first_due(self._unended(), wakeup)
        if due is None:
            return False
        due.pending.ended_ms = wakeup.now_unix_ms
        due.pending.future.set_result(due.signal)
        if due.signal:
            due.pending.signal_id = due.signal.id
            self.consumed_signals[due.signal.id] = None
            await settle()  # The wait records its end. If it is cancelled first, it gives the signal back.
            if due.signal.id in self.consumed_signals:
                await self._drop_signals([due.signal.id])
        return True

    def _is_spent(self, signal: Signal) -> bool:
        """Return whether a signal has been consumed, or answers a question whose wait has ended without it."""
        if signal.id in self.consumed_signals:
            return True
        return bool(signal.asked_unix_ms) and not any(each.takes(signal) for each in self._unended())

    async def _drop_signals(self, signal_ids: list[str]) -> None:
        await self._writer.flush(is_lazy=True)  # The entries that consume them must reach the worker first.
        await self._runtime.call(DropSignals(signal_ids))


def _discard(reply: asyncio.Future[Any] | None) -> None:
    """Cancel the future of a reply, or mark its exception as retrieved if it is already done."""
    if reply is None:
        return
    if not reply.done():
        reply.cancel()
    elif not reply.cancelled():
        reply.exception()  # Otherwise asyncio logs an error as unhandled.
