"""Test handlers in memory, without a cluster."""

from __future__ import annotations

import asyncio
import contextvars
import json
import math
import secrets
import tempfile
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Self, assert_never, cast

from coordinator.api.v1.task_pb2 import TaskSignal
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import (
    InvalidArguments,
    InvalidRequest,
    PayloadTooLarge,
    TaskCancelled,
    TaskError,
    TaskFailed,
    TaskFinished,
    TaskNotFound,
    UnknownTask,
)
from coordinator.common.model.keys import SCHEDULE_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.files import remove_tree
from coordinator.features.blobs.reference import NAME_PREFIX, WORKSPACE_KEY, is_file_key
from coordinator.features.schedules.model import Schedule
from coordinator.features.tasks import model
from coordinator.features.tasks.children import Child
from coordinator.features.tasks.functions import (
    Returned,
    TaskFunction,
    check_arguments,
    result_decoder,
    task_name,
)
from coordinator.features.tasks.model_calls import ModelCall
from coordinator.features.tasks.payloads import to_json
from coordinator.features.tasks.schema import find_problem
from coordinator.features.tasks.waits import check_duration, check_room, new_signal
from worker_agent.sandbox.service import Sandboxes, Unmetered
from worker_agent.sdk.app import App
from worker_agent.sdk.cache.tuning import CacheTuning
from worker_agent.sdk.errors import NonDeterministic, Suspended, Throttled
from worker_agent.sdk.in_memory import state as memory_state
from worker_agent.sdk.in_memory.blobs import MemoryBlobs
from worker_agent.sdk.in_memory.clock import VirtualClock
from worker_agent.sdk.in_memory.line import Line, Message
from worker_agent.sdk.in_memory.schedules import VirtualSchedules
from worker_agent.sdk.payloads import encode
from worker_agent.sdk.replay.failures import restore_failure
from worker_agent.sdk.replay.identity import digest
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runner import Runner, describe_error
from worker_agent.sdk.runtime import (
    Append,
    CacheInvalidate,
    CacheVersion,
    Changes,
    CheckSubmission,
    Commit,
    DropSignals,
    FinishBlob,
    ForgetReads,
    FreezeSandbox,
    Invocation,
    JournalEntry,
    ListBlobs,
    ListSchedules,
    Now,
    OpenBlob,
    R,
    ReadBlobPart,
    ReadJournal,
    ReadKeys,
    ReadLog,
    ReadState,
    ReportUsage,
    Request,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SendSignal,
    SettleTokens,
    Signal,
    StartSandbox,
    StartStep,
    StopForMessage,
    StopSandbox,
    Submission,
    Submit,
    TakePending,
    UseNetwork,
    Wait,
    Wakeup,
    WriteBlobPart,
)
from worker_agent.sdk.webhooks.model import BODY_BYTES_MAX, Outcome, Reply, WebhookRequest
from worker_agent.sdk.workspace.serving import AttemptSandbox

PAGE_ENTRIES = 100
REPLAYED_ENTRIES_MAX = 100
"""A task with a longer journal is no longer replayed after each wait."""


@dataclass
class _Task:
    """What the attempts of a task share."""

    attempt: int = 0
    steps: list[JournalEntry] = field(default_factory=list)
    output: list[JournalEntry] = field(default_factory=list)
    interruptions: int = 0
    restarts: int = 0
    offered: set[str] = field(default_factory=set)
    """The messages that it was given."""
    runtime: _MemoryRuntime | None = None
    """Its latest attempt."""


class _Interrupted(Exception):
    """The attempt has stopped for a newer message."""

    def __init__(self, steps_aside: bool) -> None:
        self.steps_aside = steps_aside


class _Conflict(Exception):
    """Another writer has changed a key that the attempt read and wrote."""


@dataclass
class _Item:
    """What the stages of a pipeline item share. A plain task has one too."""

    name: str
    user: str
    signal_ids: set[str] = field(default_factory=set)
    has_finished: bool = False


class AppTester:
    """Runs tasks with the same validation, encoding, steps and batching as a worker. `async with` runs the hooks.

    There are no queues, so priorities, timeouts and serial order do not apply. A child task runs when
    its result is asked for, or the test signals it or calls `advance`. Delayed children and schedules run when their
    time comes. `send` queues a message for a turn to take.

    Time is virtual. `run` and `result` skip ahead whenever all tasks wait. To act during a wait, `start` the task, and
    then `signal` it or `advance` the clock. A handler is replayed after each wait, as after a long one in a cluster.

    A handler that succeeds after it used steps or children is replayed once from its journal, and `run` raises
    NonDeterministic if it then makes other calls. The replay runs no step and changes nothing in the tester, but it
    does repeat the code outside steps. `replay=False` turns it off. Batch handlers are not replayed.
    """

    def __init__(self, app: App, config: ClusterConfig | None = None, *, replay: bool = True) -> None:
        self._app = app
        self._replays = replay
        directory = Path(tempfile.mkdtemp(prefix="app-tester-"))
        weakref.finalize(self, remove_tree, directory)
        self._settings = SdkSettings.from_config(config or ClusterConfig(), directory)
        self._runner = Runner(app, self._settings)
        self._sandboxes = Sandboxes(self._settings.sandbox)
        self._tasks: defaultdict[str, _Task] = defaultdict(_Task)
        self._output: dict[tuple[str, int], Any] = {}
        self._child_runs: dict[str, asyncio.Task[Any]] = {}
        self._clock = VirtualClock()
        self._items: dict[str, _Item] = {}
        self._line = Line()
        self._sent: dict[str, tuple[str, dict[str, Any], str]] = {}
        self._cancelled: set[str] = set()
        self._schedules = VirtualSchedules(self._clock, self._spawn)
        self._due_ms: dict[str, int] = {}
        """When each delayed child may start."""
        self._is_advancing = False
        self.state: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        """Committed values by user and key; a log is a list. Tests may change them."""
        self._blobs = MemoryBlobs()
        self.blobs = self._blobs.named
        """The content of the committed `ctx.blobs`, by user and name. Tests may change it."""
        self.cache_versions: dict[str, int] = {}
        """The versions of cache keys. Testers that share this dictionary act as instances of one cluster."""
        self.cache_tuning = CacheTuning()
        self.unused_steps: list[str] = []
        """The names of the recorded steps that the last successful attempt did not ask for."""
        self.tokens_used: defaultdict[str, float] = defaultdict(float)
        """Tokens charged, by user. An unsettled reservation counts at its estimate."""
        self.model_calls: list[ModelCall] = []
        """The model calls of all tasks, with their prompts, replies, tokens and cost."""
        self.token_budgets: dict[str, float] = {}
        """Optional limits on `tokens_used`. Beyond them, `ctx.quota.reserve` raises Throttled."""
        self.children: dict[str, tuple[str, dict[str, Any], str]] = {}
        """The name, arguments and user of each submitted child task, by id."""

    @property
    def output(self) -> list[Any]:
        """The emitted values of all tasks, without those that were retracted."""
        return list(self._output.values())

    async def __aenter__(self) -> Self:
        await self._runner.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for run in self._child_runs.values():
            run.cancel()
        await asyncio.gather(*self._child_runs.values(), return_exceptions=True)
        await self._runner.close()

    async def run(
        self,
        name: TaskFunction[Returned] | str,
        arguments: Mapping[str, Any] | None = None,
        *,
        user: str = "",
        task_id: str = "",
    ) -> Returned:
        """Run one attempt of a task or pipeline. An exception of the handler is raised as it is.

        Args:
            name: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            task_id: Repeat an id to test a retry, which reuses completed steps and children.

        Returns:
            The result as the function's return type, or as plain JSON for a name.

        Raises:
            InvalidRequest: The task is unknown, or the arguments or the result do not fit their types.
            NonDeterministic: A replay of the handler makes other calls.

        Examples:
            ```python
            async with AppTester(app) as tester:
                assert await tester.run(chat, {"message": "hi"}, user="ann")
            ```
        """
        task_id = task_id or secrets.token_hex(12)
        decode = result_decoder(name)
        check_arguments(name, arguments)
        name = task_name(name)
        self._begin(task_id, name, user)
        try:
            with self._clock.skipping(task_id):
                value = await self._run_item(name, arguments, user, task_id)
        finally:
            self._clock.end(task_id)
        return cast(Returned, decode(to_json(value)) if decode else value)

    async def start(
        self, name: TaskFunction | str, arguments: Mapping[str, Any] | None = None, *, user: str = "", task_id: str = ""
    ) -> str:
        """Run a task until it waits or ends, and return its id, for `signal` and `result`.

        Args:
            name: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            task_id: The id to give it. By default, a random one.

        Raises:
            UnknownTask: The app has no such task.
        """
        task_id = task_id or secrets.token_hex(12)
        check_arguments(name, arguments)
        name = task_name(name)
        if name not in self._app.pipelines:
            self._check(name, user)
        self._spawn(name, arguments, user, task_id)
        await self._clock.settle()
        return task_id

    async def webhook(self, url: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> Reply:
        """Deliver a request to a webhook, run its task until that waits or ends, and return the reply.

        An exception of the webhook's code is raised as it is.

        Args:
            url: The path with any query.
            body: The request's body.
            headers: Its headers, including the signature.

        Raises:
            Forbidden: The signature is wrong.
            InvalidRequest: The app has no such webhook, or the body is too large.
        """
        path, _, query = url.partition("?")
        if (webhook := self._app.webhooks.get(path)) is None:
            raise InvalidRequest(f"the app has no webhook {path!r}; use {', '.join(self._app.webhooks) or 'none'}")
        if len(body) > BODY_BYTES_MAX:
            raise PayloadTooLarge(f"the request body exceeds {BODY_BYTES_MAX} bytes; send less")
        request = WebhookRequest(path, query, {name.lower(): value for name, value in (headers or {}).items()}, body)
        request = replace(request, id=await webhook.verify(request))
        if isinstance(routed := await webhook.route(request, self._app.submittable()), Reply):
            return routed
        outcome = Outcome(task_id := digest([routed.name, routed.user, routed.idempotency_key]), "pending")
        if task_id not in self._items:
            if handler := self._app.handlers.get(routed.name):
                handler.decode(routed.arguments)  # A dispatcher refuses invalid arguments at once.
            await self.start(routed.name, json.loads(routed.arguments), user=routed.user, task_id=task_id)
        if routed.wait_s and self._child_runs[task_id].done():
            try:
                outcome = Outcome(task_id, "succeeded", await self.result(task_id))
            except TaskError:
                outcome = Outcome(task_id, "failed")
        return await webhook.answer(request, outcome)

    def now(self) -> datetime:
        """Return the virtual time, which `ctx.now` also shows. It starts at the real time."""
        return datetime.fromtimestamp(self._clock.now_ms / 1000, UTC)

    async def advance(self, seconds: float) -> None:
        """Move the clock on, and run what becomes due in order. Return when all tasks wait or have ended.

        Args:
            seconds: How far to move it.

        Raises:
            InvalidRequest: The number is negative.
        """
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < 1e10:
            raise InvalidRequest(f"cannot advance by {seconds!r}; pass a number of seconds that is not negative")
        for task_id in [each for each in self.children if each not in self._due_ms]:
            self._start_child(task_id)
        self._is_advancing = True
        try:
            await self._clock.advance(math.ceil(seconds * 1000))
        finally:
            self._is_advancing = False

    async def signal(self, task_id: str, name: str, value: Any = True, *, idempotency_key: str = "") -> None:
        """Send a signal like `TaskHandle.signal`. Return when all tasks wait or have ended.

        Args:
            task_id: The task's id.
            name: The name that the handler waits for.
            value: What its `wait_for` returns.
            idempotency_key: The task takes only one signal with the same name and key.

        Raises:
            TaskNotFound: The id is unknown.
            TaskFinished: The task has finished.
        """
        self._signal(task_id, new_signal(name, value, idempotency_key), Scope())
        if task_id in self.children:
            self._start_child(task_id)
        await self._clock.settle()

    def send(
        self, name: TaskFunction | str, arguments: Mapping[str, Any] | None = None, *, user: str, on_busy: str = ""
    ) -> str:
        """Queue a message for a serial task, and return its id.

        A running or later turn can take it, and `on_busy` applies as in a cluster. `result` runs it if no turn does.

        Args:
            name: The task's function or name.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            on_busy: "queue" or "interrupt". By default, as the task is declared.

        Raises:
            InvalidRequest: The task is unknown or not serial.
        """
        check_arguments(name, arguments)
        name = task_name(name)
        self._check(name, user)
        if not (definition := self._app.handlers[name].definition).serial:
            raise InvalidRequest(f"task {name!r} has no line to wait in; declare it serial=True, or use `start`")
        interrupts = (model.parse_on_busy(on_busy) or definition.on_busy) == model.ON_BUSY["interrupt"]
        text = encode(arguments or {}, "the arguments", self._settings.payload_bytes_max)
        self._line.messages[task_id := secrets.token_hex(12)] = Message(name, user, text)
        self._sent[task_id], self._items[task_id] = (name, json.loads(text), user), _Item(name, user)
        if interrupts and (turn := self._line.running(name, user)) and turn.task_id in self._items:
            task = self._tasks[turn.task_id]
            if task.interruptions < model.INTERRUPTIONS_MAX:
                self._runner.interrupt(turn.task_id, task.attempt, task_id, may_take=True)
        return task_id

    def cancel(self, task_id: str) -> None:
        """Cancel a task and its descendants, except for detached ones. `run` and `result` then raise TaskCancelled.

        Args:
            task_id: The task's id.
        """
        pending = [] if self._has_finished(task_id) else [task_id]
        while pending:
            if not self._has_finished(item_id := pending.pop()):
                self._cancelled.add(item_id)
            if not self._taker_id(item_id):
                self._line.messages.pop(item_id, None)
            for stage_id, task in self._tasks.items():
                if task.runtime and task.runtime.item_id == item_id:
                    children = (child for entry in task.steps if (child := Child.of(entry)) and not child.is_detached)
                    pending += [digest([stage_id, child.key]) for child in children]
                    task.runtime.stop(TaskCancelled(f"task {item_id} was cancelled"))

    def _has_finished(self, task_id: str) -> bool:
        return task_id in self._items and self._items[task_id].has_finished

    def _taker_id(self, task_id: str) -> str:
        """Return the turn that has taken a message, for good or for now, or ""."""
        if (message := self._line.messages.get(task_id)) and message.taker:
            return message.taker.task_id
        return next((each for each in self._line.turns if task_id in self._tasks[each].offered), "")

    def schedules(self, user: str) -> dict[str, Schedule]:
        """Return a user's schedules by name. They run as the clock moves on.

        Args:
            user: The user's id.
        """
        return self._schedules.describe(user)

    def waits_for(self, task_id: str) -> list[str]:
        """Return the names of the signals that a task is waiting for.

        Args:
            task_id: The task's id.
        """
        return list(wait.signals) if (wait := self._clock.waits.get(task_id)) else []

    def _signal(self, task_id: str, signal: TaskSignal, scope: Scope) -> None:
        task_id = self._taker_id(task_id) or task_id
        if child := self.children.get(task_id):
            self._items.setdefault(task_id, _Item(child[0], child[2]))
        if not (item := self._items.get(task_id)) or not scope.covers(item.user, item.name):
            raise TaskNotFound(f"task {task_id} not found")
        if signal.id in item.signal_ids:
            return
        if item.has_finished:
            raise TaskFinished(f"task {task_id} has already ended, so it cannot take signal {signal.name!r}")
        pending = self._clock.signals.setdefault(task_id, {})
        buffered = [TaskSignal(**vars(each)) for each in pending.values()]
        check_room(task_id, buffered, signal, signal.name in self.waits_for(task_id))
        item.signal_ids.add(signal.id)
        pending[signal.id] = Signal(signal.id, signal.name, signal.value, self._clock.now_ms)
        self._clock.notify()

    def _begin(self, task_id: str, name: str, user: str) -> None:
        self._items.setdefault(task_id, _Item(name, user)).has_finished = False
        self._clock.begin(task_id)

    def _spawn(
        self,
        name: str,
        arguments: Mapping[str, Any] | None,
        user: str,
        task_id: str,
        on_end: Callable[[asyncio.Task[Any]], None] = lambda _: None,
    ) -> None:
        """Run a task in the background, for `result`. The clock stands still until `on_end` has been called."""
        self._begin(task_id, name, user)
        run = asyncio.create_task(self._run_item(name, arguments, user, task_id), context=contextvars.Context())
        run.add_done_callback(on_end)
        run.add_done_callback(lambda _: self._clock.end(task_id))
        self._child_runs[task_id] = run

    async def _run_item(self, name: str, arguments: Mapping[str, Any] | None, user: str, task_id: str) -> Any:
        if (due_ms := self._due_ms.get(task_id, 0)) > self._clock.now_ms and task_id not in self._cancelled:
            await self._clock.wait(task_id, Wait("committed", due_ms, [], []))
        result = await self._run_stage(name, arguments, user, task_id, task_id)
        self._items[task_id].has_finished = True  # After an error, the test may still retry it.
        return result

    def _check(self, name: str, user: str) -> None:
        if name not in self._app.handlers:
            raise UnknownTask(f"unknown task {name!r}; the app has {', '.join(self._app.handlers)}")
        if self._app.handlers[name].definition.serial and not user:
            raise InvalidRequest(f"task {name!r} is serial; submit it with a user")

    def _check_schema(self, name: str, arguments: str) -> None:
        """Apply a dispatcher's check, which is stricter than pydantic's conversions."""
        handler = self._app.handlers[name]
        if problem := find_problem(handler.definition.arguments_schema, arguments, may_backtrack=False):
            handler.decode(arguments)  # Its error says more.
            raise InvalidArguments(f"invalid arguments for {name}: {problem}")

    async def _run_stage(
        self, name: str, arguments: Mapping[str, Any] | None, user: str, task_id: str, item_id: str
    ) -> Any:
        if pipeline := self._app.pipelines.get(name):
            value: Any = arguments
            for index, stage in enumerate(pipeline.stages):
                arguments = {stage.parameter: value} if stage.parameter else value
                value = await self._run_stage(stage.task, arguments, user, f"{task_id}.{index}", item_id)
            return value
        self._check(name, user)
        text = encode(arguments or {}, "the arguments", self._settings.payload_bytes_max)
        self._check_schema(name, text)
        with self._line.turn(task_id, name, user) as turn:
            turn.result = await self._run_turn(name, text, user, task_id, item_id)
        return json.loads(turn.result)

    async def _run_turn(self, name: str, text: str, user: str, task_id: str, item_id: str) -> str:
        task = self._tasks[task_id]
        task.attempt += 1
        while True:
            if item_id in self._cancelled:
                raise TaskCancelled(f"task {item_id} was cancelled")
            invocation = Invocation(task_id, task.attempt, name, user, text, task_id, {}, True, task.restarts)
            runtime = task.runtime = self._new_runtime(invocation, task, item_id)
            try:
                result, changes, unused = await runtime.run()
                if self._replays and (task.steps or runtime.children) and not self._app.handlers[name].batch_size:
                    await _Rehearsal(self, invocation, task, item_id, dict(runtime.reads)).compare(runtime, unused)
                if not runtime.conflicts(changes):
                    break
                task.attempt += 1
            except (Suspended, _Conflict):
                task.attempt += 1
            except _Interrupted as interruption:
                task.attempt += 1
                task.interruptions += 1
                task.restarts += not interruption.steps_aside
                if interruption.steps_aside:
                    await self._step_aside(task_id, name, user)
        self.unused_steps = unused
        self._apply(user, changes)
        self._line.commit(task_id, changes.taken)
        return self._blobs.load(result)

    def _new_runtime(self, invocation: Invocation, task: _Task, item_id: str) -> _MemoryRuntime:
        return _MemoryRuntime(self, invocation, task, item_id)

    async def _step_aside(self, task_id: str, name: str, user: str) -> None:
        """Run the queued messages in order, each until it ends or waits."""
        self._clock.end(task_id)
        try:
            for message_id in self._line.waiting(name, user):
                if message_id in self._line.waiting(name, user):
                    self._spawn(*self._sent[message_id], message_id)
                    await asyncio.sleep(0)
                    if turn := self._line.turns.get(message_id):
                        with self._clock.skipping(message_id):
                            await turn.released.wait()
        finally:
            self._clock.begin(task_id)

    def _apply(self, user: str, changes: Changes) -> None:
        self._schedules.check(user, changes.schedules)
        names = {key: text for key, text in changes.writes.items() if key.startswith(NAME_PREFIX)}
        writes = {key: text and self._blobs.load(text) for key, text in changes.writes.items() if not is_file_key(key)}
        if writes or changes.logs:
            memory_state.commit(self.state[user], replace(changes, writes=writes))
        for key, text in names.items():
            self._blobs.write_name(user, key, text)
        if WORKSPACE_KEY in changes.writes:
            self._blobs.workspaces[user] = changes.writes[WORKSPACE_KEY]
        self._schedules.commit(user, changes.schedules)
        for task_id, child in changes.children.items():
            self._add_child(task_id, child)

    def _add_child(self, task_id: str, child: Submission) -> None:
        self.children[task_id] = (child.name, json.loads(self._blobs.load(child.arguments)), child.user)
        if child.delay_s and task_id not in self._due_ms:
            self._due_ms[task_id] = self._clock.now_ms + math.ceil(1000 * child.delay_s)
            self._clock.call_at(self._due_ms[task_id], partial(self._start_child, task_id))
        elif self._is_advancing:
            self._start_child(task_id)

    def _start_child(self, task_id: str) -> None:
        if task_id not in self._child_runs and task_id not in self._cancelled and not self._has_finished(task_id):
            self._spawn(*(self._sent.get(task_id) or self.children[task_id]), task_id)

    def _check_child(self, child: Submission) -> None:
        """Refuse what a dispatcher would."""
        name = pipeline.stages[0].task if (pipeline := self._app.pipelines.get(child.name)) else child.name
        self._check(name, child.user)
        check_duration(child.delay_s, "delay_s")
        self._app.handlers[name].decode(arguments := self._blobs.load(child.arguments))
        self._check_schema(name, arguments)

    async def result(self, task_id: str, task: TaskFunction[Returned] | str = "") -> Returned:
        """Return the result of a started task, or of a child, which runs unless it has.

        Args:
            task_id: The task's id.
            task: The task's function, to get the result as its return type instead of plain JSON.

        Raises:
            TaskError: It failed or was cancelled.
            TaskNotFound: The id is unknown.
        """
        decode, value = result_decoder(task), await self._outcome(task_id)
        return cast(Returned, decode(to_json(value)) if decode else value)

    async def _outcome(self, task_id: str) -> Any:
        while message := self._line.messages.get(task_id):
            if not (turn := message.taker or self._line.running(message.name, message.user)):
                break
            with self._clock.skipping(turn.task_id):
                await (turn.ended if message.taker else turn.released).wait()
            if message.taker is turn and turn.ended.is_set():
                return turn.outcome()
        if task_id not in self.children and task_id not in self._child_runs and task_id not in self._sent:
            raise TaskNotFound(f"task {task_id} not found; use an id from `start`, `send` or `children`")
        with self._clock.skipping(task_id):
            return await self._result(task_id)

    async def _result(self, task_id: str) -> Any:
        if task_id not in self._child_runs:
            self._spawn(*(self._sent.get(task_id) or self.children[task_id]), task_id)
        try:
            return await asyncio.shield(self._child_runs[task_id])
        except Throttled:
            self._child_runs.pop(task_id, None)  # It runs again when its parent does.
            raise
        except Exception as error:
            if task_id in self._cancelled:
                raise
            raise TaskFailed(f"task {task_id} ({self._items[task_id].name}) failed: {describe_error(error)}") from error

    async def check_dependencies(self, timeout_s: float = 30) -> dict[str, str]:
        """Run the health checks. Return each one's error, or "" if it passed.

        Args:
            timeout_s: The time limit, in seconds.
        """
        return await self._runner.check_dependencies(timeout_s)


@dataclass
class _MemoryRuntime:
    tester: AppTester
    invocation: Invocation
    task: _Task
    item_id: str
    reads: dict[str, Any] = field(default_factory=dict)
    first_reads: dict[str, str | None] = field(default_factory=dict)
    """The values that its next commit depends on."""
    estimates: dict[str, float] = field(default_factory=dict)
    children: set[str] = field(default_factory=set)
    unrecorded_steps: int = 0
    """How many steps started but left nothing to replay."""
    has_ended: bool = False
    has_polled: bool = False
    """Whether it has read a key again without a commit point, which a rehearsal cannot repeat."""
    has_committed: bool = False
    stop_scope: asyncio.Timeout = field(default_factory=lambda: asyncio.timeout(None))
    stopped_by: Exception | None = None
    running: object = None
    """The asyncio task of the attempt."""

    def __post_init__(self) -> None:
        self._sandbox = AttemptSandbox(self.tester._sandboxes, Unmetered(), tempfile.gettempdir())

    @property
    def _scope(self) -> Scope:
        definition = self.tester._app.handlers[self.invocation.name].definition
        return Scope.of_handler(self.invocation.user, definition.cross_user)

    async def run(self) -> tuple[str, Changes, list[str]]:
        self.running = asyncio.current_task()
        try:
            async with self.stop_scope:
                return await self.tester._runner.run(self.invocation, self)
        finally:
            self.has_ended = True
            if stopping := self._sandbox.end():
                await asyncio.shield(stopping)
            if self.stopped_by:  # Whatever the handler made of its cancellation.
                raise self.stopped_by from None

    def conflicts(self, changes: Changes) -> bool:
        """Return whether a key that it read and writes has changed."""
        keys = changes.writes.keys() & self.first_reads.keys()
        return any(self._committed(key) != self.first_reads[key] for key in keys)

    def _committed(self, key: str) -> str | None:
        if key == WORKSPACE_KEY:
            return self.tester._blobs.workspaces.get(self.invocation.user)
        return memory_state.read_value(self.tester.state[self.invocation.user], key)

    def stop(self, cause: Exception) -> None:
        """Cancel the handler, and make `run` raise `cause`."""
        if not self.has_ended:
            self.has_ended, self.stopped_by = True, cause
            self.stop_scope.reschedule(0)
            self._sandbox.end()
            self.tester._runner.unblock_threads(self.running)

    async def call(self, request: Request[R]) -> R:
        if self.has_ended and not isinstance(request, SettleTokens | StopSandbox):
            raise TaskCancelled("the attempt has ended")
        return cast(R, await self._serve(cast(RuntimeRequest, request)))

    def _child_id(self, key: str) -> str:
        self.children.add(task_id := digest([self.invocation.idempotency_key, key]))
        return task_id

    def _append(self, entry: JournalEntry) -> None:
        task_id, output = self.invocation.task_id, self.tester._output
        (self.task.output if entry.kind in ("output", "retraction") else self.task.steps).append(entry)
        if entry.kind == "output":
            output[task_id, len(self.task.output)] = json.loads(entry.value)
        elif entry.kind == "retraction":
            for index in json.loads(entry.value):
                del output[task_id, index]
        elif entry.kind == "step" or (entry.kind == "failure" and restore_failure(entry.value) is not None):
            self.unrecorded_steps -= 1

    async def _wait(self, request: Wait) -> Wakeup:
        released = self.tester._line.turns[self.invocation.task_id].released
        if request.activity == "committed":
            released.set()
        wakeup = await self.tester._clock.wait(self.item_id, request)
        released.clear()
        is_replayed = self.tester._replays and len(self.task.steps) <= REPLAYED_ENTRIES_MAX
        if is_replayed and self.has_committed and request.activity == "committed":
            return Wakeup(0, [], must_suspend=True)
        return wakeup

    async def _serve(self, request: RuntimeRequest) -> Response:
        tester, user = self.tester, self.invocation.user
        match request:
            case ReadState(key):
                if key.startswith(NAME_PREFIX):
                    return request.respond(self.reads.setdefault(key, await tester._blobs.read_name(user, key)))
                if key not in self.reads:
                    self.reads[key] = self._committed(key)
                self.first_reads.setdefault(key, self.reads[key])
                return request.respond(self.reads[key])
            case ReadLog():
                return request.respond(memory_state.read_log(tester.state[user], request, self.reads))
            case ReadKeys(prefix):
                return request.respond(memory_state.read_keys(tester.state[user], prefix, self.reads))
            case ListBlobs():
                page = await tester._blobs.serve(request, user)
                return request.respond(json.loads(self.reads.setdefault(repr(request), json.dumps(page)) or ""))
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart():
                return await tester._blobs.serve(request, user)
            case StartSandbox() | FreezeSandbox() | StopSandbox():
                return await self._sandbox.serve(request)
            case UseNetwork():
                return request.respond(None)
            case CacheVersion(key):
                return request.respond((tester.cache_versions.get(key, 0), tester.cache_tuning))
            case CacheInvalidate(key):
                tester.cache_versions[key] = secrets.randbits(64)
                return request.respond((tester.cache_versions[key], tester.cache_tuning))
            case ReadJournal(cursor):
                journal, end = self.task.steps + self.task.output, int(cursor or 0) + PAGE_ENTRIES
                return request.respond((journal[end - PAGE_ENTRIES : end], str(end) if end < len(journal) else ""))
            case Append(entries, _):
                for entry in entries:
                    self._append(entry)
                return request.respond(None)
            case StartStep():
                self.unrecorded_steps += 1
                return request.respond(tester._clock.now_ms)
            case Now():
                return request.respond(tester._clock.now_ms)
            case Commit(changes, entries):
                if self.conflicts(changes):
                    self.stop(_Conflict())
                    raise TaskCancelled("the attempt has ended")
                for entry in entries:
                    self._append(entry)
                tester._apply(user, changes)
                tester._line.commit(self.invocation.task_id, changes.taken)
                self.task.interruptions = 0
                self.reads, self.first_reads, self.has_committed = {}, {}, True
                return request.respond(None)
            case ForgetReads():
                self.reads, self.has_polled = {}, True
                return request.respond(None)
            case Wait():
                return request.respond(await self._wait(request))
            case DropSignals(ids):
                for each in ids:
                    tester._clock.signals[self.item_id].pop(each, None)
                return request.respond(None)
            case SendSignal(task_id, signal):
                tester._signal(task_id, TaskSignal(**vars(signal)), self._scope)
                return request.respond(None)
            case ReserveTokens(tokens):
                if not request.is_sent and tester.tokens_used[user] + tokens > tester.token_budgets.get(user, math.inf):
                    return request.respond(("", 1.0, f"the token budget of user {user!r} is used up"))
                tester.tokens_used[user] += tokens
                self.estimates[reservation_id := secrets.token_hex(12)] = tokens
                return request.respond((reservation_id, 0, ""))
            case ReportUsage():
                return request.respond(None)
            case SettleTokens(reservation_id, usage, record):
                tester.tokens_used[user] += usage.tokens - self.estimates.pop(reservation_id, 0)
                if record:
                    tester.model_calls.append(replace(record, usage=usage))
                return request.respond(None)
            case Submit(child):
                self._scope.check(child.user)
                if child.name in tester._app.handlers:
                    tester._check_child(child)
                task_id = self._child_id(child.idempotency_key)
                tester._add_child(task_id, child)
                return request.respond(task_id)
            case CheckSubmission(child):
                self._scope.check(child.user)
                tester._check_child(child)
                return request.respond(self._child_id(child.idempotency_key) if child.delay_s else "")
            case ListSchedules():
                rates = json.dumps(tester._schedules.rates(user))
                return request.respond(self.reads.setdefault(SCHEDULE_PREFIX, rates) or "")
            case Result(task_id):
                if not (known := tester.children.get(task_id)) or not self._scope.covers(known[2], known[0]):
                    raise TaskNotFound(f"task {task_id} not found")
                return request.respond((json.dumps(await tester._result(task_id)), known[2]))
            case TakePending():
                is_stage = self.item_id != self.invocation.task_id
                found = [] if is_stage else tester._line.take(self.invocation.name, user, request)
                self.task.offered.update(message_id for message_id, _ in found)
                return request.respond(found)
            case StopForMessage(_, steps_aside):
                self.stop(_Interrupted(steps_aside))
                return request.respond(None)
            case _:
                assert_never(request)


class _Rehearsal(_MemoryRuntime):
    """Replays a successful attempt with the state that it read, and without any effect."""

    async def compare(self, original: _MemoryRuntime, original_unused: list[str]) -> None:
        """Raise NonDeterministic if the replay makes other calls than the original."""
        if original.has_polled:
            return
        problem, cause = "", None
        try:
            *_, unused = await self.run()
            if skipped := [name for name in unused if name not in original_unused]:
                problem = f"skipped step {skipped[0]!r}"
            elif self.children - original.children:
                problem = "submitted another child task"
        except NonDeterministic:
            raise
        except Exception as error:
            problem, cause = f"raised {describe_error(error)}", error
        if self.unrecorded_steps:
            if original.unrecorded_steps:  # A replay must run an interrupted step again, so this proves nothing.
                return
            problem = "called a new step, or a step with other arguments"
        if problem:
            raise NonDeterministic(
                f"a replay of task {self.invocation.name!r} {problem}; take times, random values and other changing "
                "inputs from ctx.now(), ctx.uuid() or a step"
            ) from cause

    async def _serve(self, request: RuntimeRequest) -> Response:
        match request:
            case StartStep():
                self.unrecorded_steps += 1
                raise TaskCancelled("a replay in AppTester runs no step")
            case Append() | DropSignals():
                return request.respond(None)
            case Wait("running"):
                await asyncio.Event().wait()
            case Commit() | Wait():
                raise TaskCancelled("it began a new wait")
            case ReserveTokens():
                return request.respond(("replay", 0, ""))
            case SettleTokens():
                return request.respond(None)
            case Submit(child):
                self._scope.check(child.user)
                return request.respond(self._child_id(child.idempotency_key))
        return await super()._serve(request)
