"""Test handlers in memory, without a cluster."""

from __future__ import annotations

import asyncio
import contextvars
import json
import math
import secrets
import shutil
import tempfile
import weakref
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self, assert_never, cast

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest, TaskCancelled, TaskFailed, TaskNotFound, UnknownTask
from coordinator.common.model.scope import Scope
from coordinator.features.blobs.reference import NAME_PREFIX
from worker_agent.sdk.app import App
from worker_agent.sdk.cache.tuning import CacheTuning
from worker_agent.sdk.errors import NonDeterministic, Throttled
from worker_agent.sdk.failures import restore_failure
from worker_agent.sdk.identity import digest
from worker_agent.sdk.memory_blobs import MemoryBlobs
from worker_agent.sdk.payloads import encode
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runner import Runner, describe_error
from worker_agent.sdk.runtime import (
    Append,
    CacheInvalidate,
    CacheVersion,
    Changes,
    FinishBlob,
    Invocation,
    JournalEntry,
    ListBlobs,
    OpenBlob,
    R,
    ReadBlobPart,
    ReadJournal,
    ReadState,
    Request,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SettleTokens,
    StartStep,
    Submit,
    WriteBlobPart,
)

PAGE_ENTRIES = 100


@dataclass
class _Task:
    """What the attempts of a task share."""

    attempt: int = 0
    steps: list[JournalEntry] = field(default_factory=list)
    output: list[JournalEntry] = field(default_factory=list)


class AppTester:
    """Runs tasks with the same validation, encoding, steps and batching as a worker. `async with` runs the hooks.

    There are no queues, so priorities, delays, timeouts, serial order and write conflicts do not apply. A child task
    runs when its parent asks for the result.

    A handler that succeeds after it used steps or children is replayed once from its journal, and `run` raises
    NonDeterministic if it then makes other calls. The replay runs no step and changes nothing in the tester, but it
    does repeat the code outside steps. `replay=False` turns it off. Batch handlers are not replayed.
    """

    def __init__(self, app: App, config: ClusterConfig | None = None, *, replay: bool = True) -> None:
        self._app = app
        self._replays = replay
        directory = Path(tempfile.mkdtemp(prefix="app-tester-"))
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        self._settings = SdkSettings.from_config(config or ClusterConfig(), directory)
        self._runner = Runner(app, self._settings)
        self._tasks: defaultdict[str, _Task] = defaultdict(_Task)
        self._output: dict[tuple[str, int], Any] = {}
        self._child_runs: dict[str, asyncio.Task[Any]] = {}
        self.state: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        """Committed values by user and key. Tests may change them."""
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
        await self._runner.close()

    async def run(
        self, name: str, arguments: Mapping[str, Any] | None = None, *, user: str = "", task_id: str = ""
    ) -> Any:
        """Run one attempt of a task or pipeline. Return its result, or raise the handler's exception.

        Repeat a `task_id` to test a retry, which reuses completed steps and children.
        """
        task_id = task_id or secrets.token_hex(12)
        if pipeline := self._app.pipelines.get(name):
            value: Any = arguments
            for index, stage in enumerate(pipeline.stages):
                arguments = {stage.parameter: value} if stage.parameter else value
                value = await self.run(stage.task, arguments, user=user, task_id=f"{task_id}.{index}")
            return value
        if name not in self._app.handlers:
            raise UnknownTask(f"unknown task {name!r}; the app has {', '.join(self._app.handlers)}")
        if self._app.handlers[name].definition.serial and not user:
            raise InvalidRequest(f"task {name!r} is serial; submit it with a user")
        text = encode(arguments or {}, "the arguments", self._settings.payload_bytes_max)
        task = self._tasks[task_id]
        task.attempt += 1
        runtime = _MemoryRuntime(self, Invocation(task_id, task.attempt, name, user, text, task_id, {}), task)
        result, changes, unused = await runtime.run()
        if self._replays and (task.steps or runtime.children) and not self._app.handlers[name].batch_size:
            await _Rehearsal(self, runtime.invocation, task, dict(runtime.reads)).compare(runtime, unused)
        self.unused_steps = unused
        for key, written in changes.writes.items():
            if key.startswith(NAME_PREFIX):
                self._blobs.write_name(user, key, written)
            elif written is None:
                self.state[user].pop(key, None)
            else:
                self.state[user][key] = self._blobs.decode(written)
        return self._blobs.decode(result)

    async def result(self, task_id: str) -> Any:
        """Run a child task unless it has run, and return its result. Raises TaskFailed."""
        name, arguments, user = self.children[task_id]
        if task_id not in self._child_runs:
            run = self.run(name, arguments, user=user, task_id=task_id)
            self._child_runs[task_id] = asyncio.create_task(run, context=contextvars.Context())
        try:
            return await asyncio.shield(self._child_runs[task_id])
        except Throttled:
            self._child_runs.pop(task_id, None)  # It runs again when its parent does.
            raise
        except Exception as error:
            raise TaskFailed(f"task {task_id} ({name}) failed: {describe_error(error)}") from error

    async def check_dependencies(self, timeout_s: float = 30) -> dict[str, str]:
        """Run the health checks. Return each one's error, or "" if it passed."""
        return await self._runner.check_dependencies(timeout_s)


@dataclass
class _MemoryRuntime:
    tester: AppTester
    invocation: Invocation
    task: _Task
    reads: dict[str, str | None] = field(default_factory=dict)
    estimates: dict[str, float] = field(default_factory=dict)
    children: set[str] = field(default_factory=set)
    unrecorded_steps: int = 0
    """How many steps started but left nothing to replay."""
    has_ended: bool = False

    @property
    def _scope(self) -> Scope:
        definition = self.tester._app.handlers[self.invocation.name].definition
        return Scope.of_handler(self.invocation.user, definition.cross_user)

    async def run(self) -> tuple[str, Changes, list[str]]:
        try:
            return await self.tester._runner.run(self.invocation, self)
        finally:
            self.has_ended = True

    async def call(self, request: Request[R]) -> R:
        if self.has_ended and not isinstance(request, SettleTokens):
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

    async def _serve(self, request: RuntimeRequest) -> Response:
        tester, user = self.tester, self.invocation.user
        match request:
            case ReadState(key):
                text = json.dumps(tester.state[user][key]) if key in tester.state[user] else None
                if key.startswith(NAME_PREFIX):
                    text = await tester._blobs.read_name(user, key)
                return request.respond(self.reads.setdefault(key, text))
            case ListBlobs():
                page = await tester._blobs.serve(request, user)
                return request.respond(json.loads(self.reads.setdefault(repr(request), json.dumps(page)) or ""))
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart():
                return await tester._blobs.serve(request, user)
            case CacheVersion(key):
                return request.respond((tester.cache_versions.get(key, 0), tester.cache_tuning))
            case CacheInvalidate(key):
                tester.cache_versions[key] = secrets.randbits(64)
                return request.respond((tester.cache_versions[key], tester.cache_tuning))
            case ReadJournal(cursor):
                journal, end = self.task.steps + self.task.output, int(cursor or 0) + PAGE_ENTRIES
                return request.respond((journal[end - PAGE_ENTRIES : end], str(end) if end < len(journal) else ""))
            case Append(entries):
                for entry in entries:
                    self._append(entry)
                return request.respond(None)
            case StartStep():
                self.unrecorded_steps += 1
                return request.respond(None)
            case ReserveTokens(tokens):
                if tester.tokens_used[user] + tokens > tester.token_budgets.get(user, math.inf):
                    return request.respond(("", 1.0, f"the token budget of user {user!r} is used up"))
                tester.tokens_used[user] += tokens
                self.estimates[reservation_id := secrets.token_hex(12)] = tokens
                return request.respond((reservation_id, 0, ""))
            case SettleTokens(reservation_id, tokens):
                tester.tokens_used[user] += tokens - self.estimates.pop(reservation_id)
                return request.respond(None)
            case Submit(child):
                self._scope.check(child.user)
                task_id = self._child_id(child.idempotency_key)
                tester.children[task_id] = (child.name, tester._blobs.decode(child.arguments), child.user)
                return request.respond(task_id)
            case Result(task_id):
                if not (known := tester.children.get(task_id)) or not self._scope.covers(known[2], known[0]):
                    raise TaskNotFound(f"task {task_id} not found")
                return request.respond((json.dumps(await tester.result(task_id)), known[2]))
            case _:
                assert_never(request)


class _Rehearsal(_MemoryRuntime):
    """Replays a successful attempt with the state that it read, and without any effect."""

    async def compare(self, original: _MemoryRuntime, original_unused: list[str]) -> None:
        """Raise NonDeterministic if the replay makes other calls than the original."""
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
            case Append():
                return request.respond(None)
            case ReserveTokens():
                return request.respond(("replay", 0, ""))
            case SettleTokens():
                return request.respond(None)
            case Submit(child):
                self._scope.check(child.user)
                return request.respond(self._child_id(child.idempotency_key))
        return await super()._serve(request)
