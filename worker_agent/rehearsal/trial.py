"""Replay one task as its next attempt would, up to the first thing that would be new.

The invariant: a trial changes nothing, and reports a difference only if the replay itself raises `NonDeterministic`.
Where a trial has to stop before the end of the journal, the task is not checked.

Unlike `clusterctl replay`, which shows a past attempt, a trial reads the user's current state where the journal
has no answer, because the next attempt would.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, NoReturn, cast

from coordinator.api.v1.state_pb2 import ReadRequest, ReadResponse, ScanRequest, ScanResponse
from coordinator.apps.deployments.rehearsal import reads
from coordinator.apps.deployments.rehearsal.job import Outcome, Verdict
from coordinator.apps.deployments.rehearsal.sample import is_running_code
from coordinator.fleet.tasks.differences import Difference
from worker_agent.common.protocol import requests
from worker_agent.common.protocol.requests import Request
from worker_agent.errors import NonDeterministic
from worker_agent.handler.runner import Runner
from worker_agent.rehearsal.command import ReadFailed
from worker_agent.rehearsal.stored import GRAPH_RUN_PREFIX, StoredTask
from worker_agent.runtime.locations import locate_raise
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.fatal import Fatal
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order
from worker_agent.tasks.executor.attempt.messages import PATIENCE_S
from worker_agent.tasks.executor.owners.user_state import Reads, read_keys, read_log

BLOCKED_S = 0.01
"""After this long, a blocked replay asks to `Linger`, and the next trial starts. That decides nothing."""
_CONNECTION_DOUBT = "the cause may be that it uses a connection outside a step, which a rehearsal cuts"


class _Stopped(BaseException):
    """Unwinds a handler whose trial has its verdict."""


class Trial:
    """The `Runtime` and the `Inspector` of one replay.

    Args:
        stored: The task, with its journal loaded.
        all_started: Set once every trial has started. Only then does a blocked replay use up its patience.
        on_progress: Called when the handler repeats a recorded call, and when it is first blocked.
        may_enter_steps: Whether the kernel refuses the effects of an unfinished step that has recorded calls inside.
        has_cut_connections: Whether the import or a startup hook had opened a connection, which now fails.
    """

    def __init__(
        self,
        stored: StoredTask,
        *,
        all_started: asyncio.Event,
        on_progress: Callable[[], None],
        may_enter_steps: bool,
        has_cut_connections: bool,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.verdict: asyncio.Future[Verdict] = self._loop.create_future()
        self.is_blocked: asyncio.Future[None] = self._loop.create_future()
        """Done once the handler has waited for an entry that it does not match."""
        self._stored = stored
        self._all_started = all_started
        self._may_enter_steps = may_enter_steps
        self._has_cut_connections = has_cut_connections
        self._reads = Reads()
        self._has_entered_graph = False
        self._on_progress = on_progress
        self._is_watching = False
        self._checks: list[Callable[[], asyncio.Task[None]]] = []
        """Each starts a function from `add_check`."""
        self._checking: asyncio.Task[None] | None = None

    @property
    def has_caught_up(self) -> bool:
        """Whether it has repeated the whole journal of a running task, which may be at work outside a step for long."""
        return self._is_watching and not self._order.is_replaying and is_running_code(self._stored.task)

    @property
    def is_busy(self) -> bool:
        """Whether its handler is still working through the journal."""
        return not (self.verdict.done() or self.is_blocked.done() or self.has_caught_up)

    async def run(self, runner: Runner) -> None:
        """Run the handler until there is a verdict. The runner's inspector must be this trial."""
        attempt = self._stored.task.attempts[-1].number + 1
        invocation = self._stored.invocation(attempt, patience_s=BLOCKED_S)._replace(was_paused=True, is_rehearsal=True)
        running = asyncio.current_task()
        assert running is not None
        self.verdict.add_done_callback(lambda _: running.cancel())
        try:
            await runner.run(invocation, self)
        except NonDeterministic as error:
            self._differs(error.difference)
        except BaseException as error:
            place = locate_raise(error)
            self._decide(
                "not_checked", reason=f"the handler raises {type(error).__name__}" + (place and f" at {place}")
            )
        else:
            self._decide("continues")

    # The verdict

    def leave(self) -> None:
        """End a trial that has caught up, without waiting for its handler's next call."""
        self._decide("not_checked", reason="it has repeated its journal, and is at work outside a step")

    def stop_soon(self, reason: str) -> None:
        """Like `_stop`, from any thread."""
        self._loop.call_soon_threadsafe(self._stop, reason)

    def _stop(self, reason: str) -> None:
        """End the trial before something new. `reason` says what that is, in case the replay is not over."""
        if isinstance(self._fatal.error, NonDeterministic):
            self._differs(self._fatal.error.difference)
        elif self._fatal.error:
            self._decide("not_checked", reason=f"its attempt would end with {type(self._fatal.error).__name__}")
        elif self._checking:
            self._decide("not_checked", reason=f"its graph may no longer ask the open question; before that, {reason}")
        elif self._order.is_replaying:
            self._decide("not_checked", reason=reason)
        else:
            self._decide("continues")

    def _stop_and_unwind(self, reason: str) -> NoReturn:
        self._stop(reason)
        raise _Stopped

    def _differs(self, difference: Difference) -> None:
        is_in_doubt = self._has_cut_connections and difference.may_be_io_error
        self._decide("differs", difference=difference, reason=_CONNECTION_DOUBT if is_in_doubt else "")

    def _decide(self, outcome: Outcome, *, difference: Difference | None = None, reason: str = "") -> None:
        """Keep the first verdict. A handler that catches `_Stopped` goes on in a way that the real task would not."""
        if not self.verdict.done():
            verdict = Verdict(task_id=self._stored.task.id, outcome=outcome, difference=difference, reason=reason)
            self.verdict.set_result(verdict)

    # The inspector

    def watch(self, order: Order, fatal: Fatal) -> None:
        self._order = order
        self._fatal = fatal
        self._is_watching = True

    def add_check(self, check: Callable[[], Coroutine[Any, Any, None]]) -> None:
        context = copy_context()
        self._checks.append(lambda: asyncio.create_task(check(), context=context))

    async def _run_checks(self) -> None:
        if not self._may_enter_steps:
            self._decide("not_checked", reason="trying the question of its graph needs Linux with Landlock")
            return
        try:
            for start in self._checks:
                await start()
        except BaseException as error:
            self._stop(f"it raises {type(error).__name__}")
        else:
            self._decide("continues")

    def on_match(self, record: CallRecord) -> None:
        self._on_progress()

    def before_step(self, call: CallRecord, journal: Journal) -> None:
        # A graph compares itself with its checkpoint before it starts a node, and the trial stops at that start.
        is_graph = call.name.startswith(GRAPH_RUN_PREFIX)
        if not is_graph and not (call.path in journal.unfinished and self._order.is_replaying):
            self._stop_and_unwind("a step would run again")
        if not self._may_enter_steps:
            self._decide("not_checked", reason="it is inside a step, and entering that needs Linux with Landlock")
        if self.verdict.done():
            raise _Stopped
        self._has_entered_graph = self._has_entered_graph or is_graph

    # The runtime

    async def call[R](self, request: Request[R]) -> R:
        if not self.verdict.done():
            try:
                return cast(R, await self._serve(request))
            except ReadFailed as error:
                outcome: Outcome = "unreadable" if error.is_transient else "not_checked"
                self._decide(outcome, reason=f"a read from the cluster failed with {error}")
        raise _Stopped

    async def _serve(self, request: object) -> object:
        stored = self._stored
        match request:
            case requests.ReadJournal():
                return list(stored.entries), ""
            case requests.Linger():
                if not self.is_blocked.done():
                    self.is_blocked.set_result(None)
                    self._on_progress()
                await self._all_started.wait()
                await asyncio.sleep(PATIENCE_S)
                return None
            case requests.Commit() if self._checks:
                return None  # It is dropped. No node would start while it is unanswered.
            case requests.Wait() if self._checks:
                # They get a task of their own, because this request is cancelled when a node starts.
                self._checking = self._checking or asyncio.create_task(self._run_checks())
                await asyncio.wait([self.verdict])
            case requests.StartStep() if self._has_entered_graph:
                self._stop_and_unwind("a node of its graph would run")
            case requests.Now() | requests.StartStep():
                return time.time_ns() // 1_000_000
            case requests.Append() | requests.DropSignals() | requests.ForgetReads() | requests.SettleTokens():
                return None
            case requests.ReserveTokens(record=None):  # ctx.quota.reserve, around steps that may be recorded.
                return requests.ReserveOutcome("rehearsal")
            case requests.Submit(child) if child.idempotency_key in stored.child_ids:
                return stored.child_ids[child.idempotency_key]
            case requests.TakePending():
                return await stored.taken_messages(request, self)
            case requests.OpenBlob() | requests.WriteBlobPart() | requests.FinishBlob():
                return await stored.uploads.serve(request)
            case requests.ReadBlobPart():
                return await stored.read_blob_part(request)
            case requests.ReadThread():
                return await stored.read_thread(request)
            case requests.ReadState(key):
                response = await self._send(ReadRequest(keys=[key]))
                return response.items[0].value.decode() if response.items else None
            case requests.ReadLog(is_fresh=is_fresh):
                return await read_log(self._send, request, Reads() if is_fresh else self._reads)
            case requests.ReadKeys(prefix):
                return await read_keys(self._send, prefix, self._reads)
            case requests.StartSandbox():
                self._stop_and_unwind("it runs a program outside a step")
            case requests.CacheVersion() | requests.CacheInvalidate():
                self._stop_and_unwind("it uses ctx.cache outside a step")
            case requests.ReserveTokens():
                self._stop_and_unwind("it calls a model outside a step")
        self._stop_and_unwind(f"it needs an answer that was not recorded ({type(request).__name__})")

    async def _send(self, request: ReadRequest | ScanRequest) -> Any:
        serialized = request.SerializeToString()
        if isinstance(request, ReadRequest):
            return ReadResponse.FromString(await self._stored.read(reads.ReadState(serialized)))
        return ScanResponse.FromString(await self._stored.read(reads.ScanState(serialized)))
