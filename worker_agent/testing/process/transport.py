"""Carry a handler's requests to its `ExecutorAttempt`, and connect them to the test.

On the way, the state that the test has changed is stored, and what the handler does is noted. Only requests about the
virtual clock and the test's secrets are answered here.
"""

from __future__ import annotations

import asyncio
import contextvars
import json
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, cast

from msgspec import structs

from coordinator.common.model.errors import TaskCancelled, TaskFailed
from coordinator.common.runtime.shielding import shield
from coordinator.fleet.tasks.model_calls import ModelCall
from worker_agent.common.protocol import requests
from worker_agent.common.protocol.channel import resolved
from worker_agent.common.protocol.requests import Changes, JournalEntry, Request, RuntimeRequest
from worker_agent.errors import Throttled
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.testing.cluster import FOREVER_S, MemoryCluster

OUTPUT_KINDS = ("output", "retraction")


class Test(Protocol):
    """The part of `AppTester` that a transport reads and fills."""

    model_calls: list[ModelCall]
    _errors: dict[str, BaseException]
    _output: dict[tuple[str, int], Any]

    @property
    def secrets(self) -> dict[str, dict[str, str]]:
        """By user and name."""


@dataclass
class Trace:
    """What one attempt has done, for the check of its replay."""

    journal: list[JournalEntry] = field(default_factory=list)
    """The entries that it has read or added."""
    children: set[str] = field(default_factory=set)
    unrecorded_steps: int = 0
    """How many steps started but left no result to replay."""
    has_polled: bool = False
    """Whether it has dropped its cached reads without a commit point."""


class Transport:
    """The `Runtime` of one attempt."""

    def __init__(self, attempt: ExecutorAttempt, cluster: MemoryCluster, test: Test) -> None:
        self.trace = Trace()
        self._attempt = attempt
        self._assignment = attempt.link.assignment
        self._cluster = cluster
        self._test = test
        self._outputs = self._assignment.outputs
        """The length of the task's output log."""
        self._serving: set[asyncio.Task[Any]] = set()
        self._awaited_ids: dict[asyncio.Future[Any], str] = {}
        """By the future of each open `Result` request, the id of its task."""

    def call[R](self, request: Request[R]) -> asyncio.Future[R]:
        """Serve a request in an asyncio task of its own, as the channel to a handler process does."""
        # In the handler's context, that task would count as one of its branches.
        work = asyncio.create_task(self._serve_or_refuse(cast(RuntimeRequest, request)), context=contextvars.Context())
        self._serving.add(work)
        work.add_done_callback(self._forget)
        if isinstance(request, requests.Append) and request.is_lazy:
            return resolved(None)
        reply = shield(work)
        if isinstance(request, requests.Result | requests.Wait | requests.Linger):  # Only waits can be interrupted.
            reply.add_done_callback(lambda _: work.cancel())
        if isinstance(request, requests.Result):
            self._awaited_ids[reply] = request.task_id
            reply.add_done_callback(self._awaited_ids.pop)
        return reply

    def _forget(self, work: asyncio.Task[Any]) -> None:
        self._serving.remove(work)
        if not work.cancelled():
            work.exception()  # The handler may have stopped waiting for it.

    async def prepare_commit(self, changes: Changes) -> Changes:
        """Store what the test has changed in the keys of a commit, and return what to commit."""
        await self._cluster.state.store(self._assignment.user, [*changes.writes, *changes.logs])
        return changes

    async def _serve_or_refuse(self, request: RuntimeRequest) -> Any:
        try:
            return await self.serve(request)
        except asyncio.CancelledError:
            raise TaskCancelled("the attempt has ended") from None

    async def serve(self, request: RuntimeRequest) -> Any:
        """Return the answer to a request."""
        cluster = self._cluster
        user = self._assignment.user
        match request:
            case requests.Now():  # The executor rounds up, but the virtual clock has no fractions.
                return cluster.clock.wall_ms()
            case requests.ConfirmLease():
                return FOREVER_S
            case requests.AwaitProvider():
                cluster.move_to(cluster.clock.wall_ms() + 1000 * request.delay_s)
                return True
            case requests.ReadSecret(name):
                return self._test.secrets[user].get(name)
            case requests.Wait():
                return await self._wait(request)
            case requests.Result():
                return await self._wait_for_child(request)
            case requests.Append():
                await cluster.state.store(user, [*request.values, *request.logs])
                stored = self._attempt.serve_at_once(request)
                if stored is None:
                    raise TaskCancelled("the attempt has ended")
                if not request.is_failure_report:  # No replay sees that.
                    self._note_entries(request.entries)
                await stored
                return None  # Without the executor's leave to start the next step, so that the trace sees each start.
            case requests.Commit():
                request.changes = await self.prepare_commit(request.changes)
            case requests.Transact():
                await cluster.state.store(user)
                request.changes = await self.prepare_commit(request.changes)
            case requests.ReadState() | requests.ReadLog():
                await cluster.state.store(user, [request.key])
            case requests.ReadKeys():
                await cluster.state.store(user)
        response = await self._attempt.serve(request)
        self._observe(request, response)
        return response

    async def _wait(self, request: requests.Wait) -> Any:
        cluster = self._cluster
        if len(request.children) == requests.LISTED_CHILDREN_MAX:  # The clock may jump only if no child has ended.
            request = structs.replace(request, children=sorted(set(self._awaited_ids.values())))
        if request.children:  # It may have closed a cycle, which an owner looks for only now and then.
            cluster.recheck(self._assignment.task_id)
        if request.activity != "running" or not request.until_unix_ms:
            return await self._attempt.serve(request)
        # The clock does not jump while another branch runs, so this wait takes real time.
        delay_s = (request.until_unix_ms - cluster.clock.wall_ms()) / 1000
        timer = asyncio.get_running_loop().call_later(delay_s, cluster.move_to, request.until_unix_ms)
        try:
            return await self._attempt.serve(request)
        finally:
            timer.cancel()

    async def _wait_for_child(self, request: requests.Result) -> Any:
        try:
            return await self._attempt.serve(request)
        except TaskFailed:
            _, child = self._cluster.find(request.task_id)
            error = self._test._errors.get(child.task.id)
            if isinstance(error, Throttled):  # In a cluster it would wait. Here it runs again when its parent does.
                raise error from None
            raise

    def _observe(self, request: RuntimeRequest, response: Any) -> None:
        match request:
            case requests.Commit():
                self._note_entries(request.entries)
            case requests.Transact():
                self._note_entries([request.entry if response else request.refusal])
            case requests.ReadJournal():
                entries, _ = response
                self.trace.journal += entries
            case requests.StartStep():
                self.trace.unrecorded_steps += 1
            case requests.Submit():
                self.trace.children.add(response)
            case requests.ForgetReads():
                self.trace.has_polled = True
            case requests.SettleTokens(_, usage, record) if record:
                self._test.model_calls.append(replace(record, usage=usage))

    def _note_entries(self, entries: list[JournalEntry]) -> None:
        for entry in entries:
            if entry.kind != "event":  # That is stored in a thread.
                self.trace.journal.append(entry)
            if entry.kind == "step":
                self.trace.unrecorded_steps -= 1
            elif entry.kind in OUTPUT_KINDS:
                self.note_output(entry)

    def note_output(self, entry: JournalEntry) -> None:
        """Show the test an emitted value or a retraction."""
        task_id = self._assignment.task_id
        self._outputs += 1
        if entry.kind == "output":
            self._test._output[task_id, self._outputs] = json.loads(entry.value)
        else:
            for index in json.loads(entry.value):
                del self._test._output[task_id, index]
