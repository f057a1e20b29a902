"""Run the trials of a job in one process, because importing the app for each would take too long.

Trials start one after another, so that none is slowed by the rest. One that is blocked stays so until all have started,
and then gets a worker's patience. So a rehearsal waits that long once, and not for each task that would pause.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest
from coordinator.client import AsyncClusterClient
from coordinator.common.config.sdk import CacheSettings, SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.deployments.rehearsal.job import Verdict
from coordinator.features.tasks import model
from worker_agent.handler.runner import Runner
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.locations import locate_here
from worker_agent.runtime.resources import SdkSettings
from worker_agent.sdk.app import App
from worker_agent.testing.foreground.stored import Reader, StoredTask
from worker_agent.testing.rehearsal.trial import Trial

LOADS_IN_FLIGHT_MAX = 16
TURN_S = 0.25
"""The next trial starts after this long, even if the handler of the last one is still busy or sleeps."""
HOOK_S_MAX = 5

_on_effect: ContextVar[Callable[[str], object] | None] = ContextVar("on_effect", default=None)
"""Tells the trial or the hook whose code is running that an effect was refused."""


def refuse_effect(description: str) -> NoReturn:
    """Refuse what the `EffectGuard` has caught. Its description is not reported, because a path may name a user."""
    on_effect = _on_effect.get()
    if on_effect:
        place = locate_here()
        on_effect("it connects, writes or starts a program outside a step" + (place and f", at {place}"))
    raise PermissionError(f"a rehearsal has no effects: {description}")


async def try_startup_hooks(app: App) -> bool:
    """Run each hook as far as it gets without an effect. Return whether all have finished."""
    finished = [await _try_hook(hook) for hook in app.startup_hooks]
    return all(finished)


async def _try_hook(hook: Callable[[], object]) -> bool:
    loop = asyncio.get_running_loop()
    is_refused = asyncio.Event()
    context = copy_context()
    context.run(_on_effect.set, lambda _: loop.call_soon_threadsafe(is_refused.set))
    running = asyncio.create_task(invoke(hook), context=context)
    refusal = asyncio.create_task(is_refused.wait())
    await asyncio.wait([running, refusal], timeout=HOOK_S_MAX, return_when=asyncio.FIRST_COMPLETED)
    has_finished = running.done() and not running.cancelled() and not running.exception()
    running.cancel()
    refusal.cancel()
    return has_finished and not is_refused.is_set()


class Trials:
    """Loads and replays tasks, and passes each one's verdict to `report`."""

    def __init__(
        self,
        app: App,
        *,
        config: ClusterConfig,
        reader: Reader,
        cluster: AsyncClusterClient,
        report: Callable[[Verdict], None],
    ) -> None:
        self._app = app
        # Without these settings, a handler has to ask for a sandbox or the cache, and its trial stops there.
        self._config = replace(config, sandbox=SandboxSettings(), cache=CacheSettings())
        self._reader = reader
        self._cluster = cluster
        self._report = report
        self._in_flight = asyncio.Semaphore(LOADS_IN_FLIGHT_MAX)
        self._running: list[asyncio.Task[None]] = []

    async def load(self, task_ids: list[str]) -> list[StoredTask]:
        """Return the tasks that need a replay, and report the others."""
        loaded = await asyncio.gather(*map(self._load, task_ids))
        return [stored for stored in loaded if stored]

    async def _load(self, task_id: str) -> StoredTask | None:
        try:
            async with self._in_flight:
                task = await self._reader.call(self._cluster.task_router.get(task_id))
                stored = StoredTask(self._reader, self._cluster, task)
                await stored.load()
        except CoordinatorError as error:
            reason = f"its journal cannot be read ({type(error).__name__})"
            self._report(Verdict(task_id=task_id, outcome="not_checked", reason=reason))
            return None
        handler = self._app.handlers.get(task.name)
        if task.state in model.FINAL_STATES or task.id != task_id:  # A pipeline item's next stage has another id.
            self._report(Verdict(task_id=task_id, outcome="not_checked", reason="it went on during the rehearsal"))
        elif handler is None:
            self._report(Verdict(task_id=task_id, outcome="not_checked", reason="this app has no task of that name"))
        elif not stored.entries or handler.definition.resident_memory_mb:  # A resident starts from its checkpoint.
            self._report(Verdict(task_id=task_id, outcome="continues"))
        else:
            return stored
        return None

    async def run(self, tasks: list[StoredTask], *, may_enter_steps: bool, have_hooks_run: bool) -> None:
        """Return once every task has a verdict, which a handler can delay for ever."""
        all_started = asyncio.Event()
        trials = []
        for stored in tasks:
            trial = Trial(
                stored,
                read_state=self._read_state,
                all_started=all_started,
                may_enter_steps=may_enter_steps,
                have_hooks_run=have_hooks_run,
            )
            trials.append(trial)
            self._start(trial)
            either: list[asyncio.Future[Any]] = [trial.verdict, trial.is_blocked]
            await asyncio.wait(either, timeout=TURN_S, return_when=asyncio.FIRST_COMPLETED)
        all_started.set()
        await asyncio.gather(*(trial.verdict for trial in trials))

    def _start(self, trial: Trial) -> None:
        settings = SdkSettings.from_config(self._config, Path(tempfile.mkdtemp()))
        context = copy_context()
        context.run(_on_effect.set, trial.stop_soon)
        trial.verdict.add_done_callback(lambda verdict: self._report(verdict.result()))
        self._running.append(asyncio.create_task(trial.run(Runner(self._app, settings, trial)), context=context))

    async def _read_state(self, user: str, request: ReadRequest | ScanRequest) -> Any:
        request.user = user
        request.include_hidden = isinstance(request, ReadRequest)  # For the files of a workspace.
        return await self._reader.call(self._cluster.task_router.calls.call(request, self._cluster.state.timeout_s))
