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
from coordinator.common.model.errors import InvalidRequest, TaskFailed, UnknownTask
from worker_agent.sdk.app import App
from worker_agent.sdk.cache.tuning import CacheTuning
from worker_agent.sdk.payloads import encode
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runner import Runner, describe_error
from worker_agent.sdk.runtime import (
    CacheInvalidate,
    CacheVersion,
    Emit,
    Invocation,
    R,
    ReadState,
    Request,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SaveStep,
    SettleTokens,
    Submit,
)


class AppTester:
    """Runs tasks with the same validation, encoding, steps and batching as a worker. `async with` runs the hooks.

    There are no queues, so priorities, delays, timeouts, serial order and write conflicts do not apply. A child task
    runs when its parent asks for the result.
    """

    def __init__(self, app: App, config: ClusterConfig | None = None) -> None:
        self._app = app
        directory = Path(tempfile.mkdtemp(prefix="app-tester-"))
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        self._settings = SdkSettings.from_config(config or ClusterConfig(), directory)
        self._runner = Runner(app, self._settings)
        self._attempts: dict[str, Invocation] = {}
        self._child_runs: dict[str, asyncio.Task[Any]] = {}
        self.state: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        """Committed values by user and key. Tests may change them."""
        self.cache_versions: dict[str, int] = {}
        """The versions of cache keys. Testers that share this dictionary act as instances of one cluster."""
        self.cache_tuning = CacheTuning()
        self.output: list[Any] = []
        """All emitted values."""
        self.tokens_used: defaultdict[str, float] = defaultdict(float)
        """Tokens charged, by user. An unsettled reservation counts at its estimate."""
        self.token_budgets: dict[str, float] = {}
        """Optional limits on `tokens_used`. Beyond them, `ctx.quota.reserve` raises Throttled."""
        self.children: dict[str, tuple[str, dict[str, Any], str]] = {}
        """The name, arguments and user of each submitted child task, by id."""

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
        previous = self._attempts.get(task_id)
        attempt, steps = (previous.attempt + 1, previous.steps) if previous else (1, {})
        invocation = self._attempts[task_id] = Invocation(task_id, attempt, name, user, text, task_id, steps, {})
        result, writes = await self._runner.run(invocation, _MemoryRuntime(self, invocation))
        for key, written in writes.items():
            if written is None:
                self.state[user].pop(key, None)
            else:
                self.state[user][key] = json.loads(written)
        return json.loads(result)

    async def result(self, task_id: str) -> Any:
        """Run a child task unless it has run, and return its result. Raises TaskFailed."""
        name, arguments, user = self.children[task_id]
        if task_id not in self._child_runs:
            run = self.run(name, arguments, user=user, task_id=task_id)
            self._child_runs[task_id] = asyncio.create_task(run, context=contextvars.Context())
        try:
            return await self._child_runs[task_id]
        except Exception as error:
            raise TaskFailed(f"task {task_id} ({name}) failed: {describe_error(error)}") from error

    async def check_dependencies(self, timeout_s: float = 30) -> dict[str, str]:
        """Run the health checks. Return each one's error, or "" if it passed."""
        return await self._runner.check_dependencies(timeout_s)


@dataclass
class _MemoryRuntime:
    tester: AppTester
    invocation: Invocation
    estimates: dict[str, float] = field(default_factory=dict)

    async def call(self, request: Request[R]) -> R:
        return cast(R, await self._serve(cast(RuntimeRequest, request)))

    async def _serve(self, request: RuntimeRequest) -> Response:
        tester, user = self.tester, self.invocation.user
        match request:
            case ReadState(key):
                return request.respond(json.dumps(tester.state[user][key]) if key in tester.state[user] else None)
            case CacheVersion(key):
                return request.respond((tester.cache_versions.get(key, 0), tester.cache_tuning))
            case CacheInvalidate(key):
                tester.cache_versions[key] = secrets.randbits(64)
                return request.respond((tester.cache_versions[key], tester.cache_tuning))
            case SaveStep(name, value):
                self.invocation.steps[name] = value
                return request.respond(None)
            case Emit(value):
                tester.output.append(json.loads(value))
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
                tester.children[child.idempotency_key] = (child.name, json.loads(child.arguments), child.user)
                return request.respond(child.idempotency_key)
            case Result(task_id):
                return request.respond(await tester.result(task_id))
            case _:
                assert_never(request)
