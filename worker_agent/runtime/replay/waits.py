"""Run the waits that an attempt does not replay: end them, commit the handler's changes, and suspend the handler.

The invariant: the attempt commits or is suspended only while no step or read is in flight, and its branches have had
time to react to all that has happened.

One monitor task serves all waits. It ends them one at a time, and lets the handler react in between. Whenever a step or
a wait begins or ends, it starts its evaluation again. It runs only once the replay is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import cached_property, partial
from typing import Any

from coordinator.fleet.tasks.waits import SIGNALS_MAX, WAITS_MAX
from worker_agent.common.protocol.requests import (
    LISTED_CHILDREN_MAX,
    DropSignals,
    Result,
    Runtime,
    Signal,
    Wait,
    Wakeup,
)
from worker_agent.errors import Released, Suspended
from worker_agent.runtime.replay.branches import Branches
from worker_agent.runtime.replay.commits import Commits
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.open_waits import OpenWaits
from worker_agent.runtime.replay.order import settle
from worker_agent.runtime.replay.pending import Pending, WaitOutcome
from worker_agent.runtime.replay.timeouts import has_deadline, open_timeouts
from worker_agent.runtime.replay.work import Work
from worker_agent.runtime.replay.writer import JournalWriter

CHILD_DELAY_S = 0.05
"""How long a wait for a child's result lasts before it starts the monitor task, which can suspend the attempt."""
MANY_CHILDREN = 16
"""From this many tasks on, a wait finds out which others have ended too, for the next waits of a loop."""
REPEATED_REPLY_S_MAX = 1.0
"""How long to rely on a second reply about a task that had ended. It may have been redriven since."""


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
        """The steps in flight."""
        self.running: set[Work] = set()
        """The steps in flight that are not waiting."""
        self.queued_steps: set[Work] = set()
        """The transactions that wait for another branch to leave the workspace."""
        self.open_reads = 0
        """The number of reads in flight. Call `note_change` after changing this or `queued_steps`."""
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
        """The calls that wait, including those whose waits have ended but that have not resumed yet."""
        self._ended_ids: set[str] = set()
        """The tasks that a wait for many has seen end, but has not returned."""
        self._holds = 0
        self._timeouts = open_timeouts.get()
        """The attempt's open `asyncio.timeout` blocks, which the monitor could not find in its own context."""
        self._has_new_wait = False
        """Whether a wait has begun since the last commit point."""
        self._monitor: asyncio.Task[None] | None = None
        self._changed: asyncio.Future[None] | None = None
        """The future with which `note_change` wakes the monitor or `drain` when steps, reads or waits change."""
        self._version_to_list = -1
        """The `OpenWaits.children_version` at which the worker has advised to suspend, and so needs all their ids."""
        self._open_request: tuple[Wait, int] | None = None
        """The last request to the worker, with the `OpenWaits.children_version` that it was made for."""
        self._open_reply: asyncio.Future[Wakeup] | None = None
        """The future of the worker's reply to `_open_request`.

        It is reused while the monitor's request is unchanged.
        """

    @cached_property
    def _open(self) -> OpenWaits:
        """The waits without an outcome. Created on first use, because most attempts never wait."""
        return OpenWaits()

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

    def add_step(self, work: Work) -> None:
        """Count a step as in flight."""
        self.steps.add(work)
        self.running.add(work)
        self.note_change()

    def remove_step(self, work: Work) -> None:
        """Count a step as ended."""
        self.steps.discard(work)
        self.running.discard(work)
        self.note_change()

    def abandon_steps(self) -> None:
        """Give up on the steps in flight, so that `drain` returns."""
        self.steps.clear()
        self.running.clear()
        self.note_change()

    def note_change(self) -> None:
        """Wake the monitor task, so that it evaluates the waits again."""
        if self._changed and not self._changed.done():
            self._changed.set_result(None)

    # Waiting

    async def wait(self, pending: Pending) -> WaitOutcome:
        """Block until a wait ends. Return the signal, the id of the task that has ended, or None on timeout.

        Each task costs its owner a request. So if one is known to have ended, only that one is asked for at first.
        """
        replies: dict[str, asyncio.Future[tuple[str, str]]] = {}

        def watch(task_ids: Iterable[str]) -> None:
            for task_id in task_ids:
                if task_id not in replies:
                    replies[task_id] = self._watch_child(pending, task_id)

        timer = None
        ended_id = next(filter(self._ended_ids.__contains__, pending.children), None)
        if ended_id:
            self._ended_ids.remove(ended_id)
            watch([ended_id])
            timer = asyncio.get_running_loop().call_later(REPEATED_REPLY_S_MAX, watch, pending.children)
        else:
            watch(pending.children)
        self._has_new_wait = True
        try:
            outcome = await self._block(pending, monitor_delay_s=0)
            if isinstance(outcome, str) and len(replies) >= MANY_CHILDREN:
                await self._receive_replies_so_far(outcome)
                self._ended_ids.update(task_id for task_id, reply in replies.items() if reply.done())
                self._ended_ids.discard(outcome)
            return outcome
        finally:
            if timer:
                timer.cancel()
            for reply in replies.values():
                _discard(reply)

    async def _receive_replies_so_far(self, ended_id: str) -> None:
        """Ask again for a task that has ended. Its reply follows those about the other tasks that have ended."""
        reply = asyncio.ensure_future(self._runtime.call(Result(ended_id)))
        self.open_reads += 1
        self.note_change()
        try:
            await asyncio.wait([reply], timeout=REPEATED_REPLY_S_MAX)
        finally:
            _discard(reply)
            self.open_reads -= 1
            self.note_change()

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
        self._on_begin(pending)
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
            pending.future.cancel()  # An attempt that is unwinding has not awaited it.
            self._pending.pop(pending, None)
            self.note_change()

    def _on_begin(self, pending: Pending) -> None:
        self._open.add(pending)
        pending.future.on_end = partial(self._on_end, pending)
        for work in pending.work.chain() if pending.work else ():
            work.open_waits += 1
            self.running.discard(work)

    def _on_end(self, pending: Pending) -> None:
        self._open.remove(pending)
        for work in pending.work.chain() if pending.work else ():
            work.open_waits -= 1
            if not work.open_waits and work in self.steps:  # An asyncio task may outlive the step that started it.
                self.running.add(work)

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
        while not self.running <= {outer for each in self.queued_steps for outer in each.chain()}:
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

        if request.activity != "running" and self._open.leaving_count:
            raise Released("its worker is stopping")

        if request.activity == "committed" and (self._has_new_wait or not self._commits.changes.is_empty):
            # Commit only if nothing has happened since `request` was made. Otherwise evaluate again.
            if not changed.done() and not await self._commits.prepare():
                self._has_new_wait = False
                await self._commits.commit_for_wait()
            return

        if self._journal.has_unsent_wait:
            # No commit point has stored this wait's end time, and a crash must not extend it.
            await self._writer.flush()
            return

        wakeup = await self._ask_worker(request, changed)
        if wakeup is None:
            return
        has_progressed = await self._end_next(wakeup)
        if has_progressed or not wakeup.must_suspend:
            return
        lacks_children = len(request.children) < len(self._open.children)
        if lacks_children and self._version_to_list != self._open.children_version:
            # Any of them must be able to wake the task, so ask again with the whole list.
            self._version_to_list = self._open.children_version
            return
        await self._commits.prepare_suspension()
        # A branch may have gone on during that write.
        if self._request() == request and not changed.done():
            raise Suspended

    def _request(self) -> Wait:
        is_running = self.open_reads > 0 or bool(self.running)
        activity = self._open.activity(is_running=is_running, is_held=self._holds > 0, has_timer=self._has_timer)
        lists_all = self._version_to_list == self._open.children_version
        return self._open.to_request(activity, children_max=WAITS_MAX if lists_all else LISTED_CHILDREN_MAX)

    def _has_timer(self) -> bool:
        """Return whether a branch is inside `asyncio.timeout`."""
        blocks = self._timeouts
        if not blocks:
            return False
        return has_deadline(blocks, [self._branches.root]) or has_deadline(blocks, self._branches.tasks)

    async def _ask_worker(self, request: Wait, changed: asyncio.Future[None]) -> Wakeup | None:
        """Return the worker's reply to a `Wait` request, or None as soon as the future `changed` is done."""
        # A change among the children that the request leaves out makes it a new wait too.
        versioned = (request, self._open.children_version if request.children else 0)
        if self._open_reply is None or versioned != self._open_request:
            _discard(self._open_reply)
            self._open_request = versioned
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

        due = self._open.first_due(wakeup)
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
        return bool(signal.asked_unix_ms) and not self._open.takes(signal)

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
