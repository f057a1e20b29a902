"""Run the trials of a job in one process, because importing the app for each would take too long.

Trials start one after another, so that none is slowed by the rest. One that is blocked stays so until all have started,
and then gets a worker's patience. So a rehearsal waits that long once, and not for each task that would pause.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, NoReturn

from coordinator.api.v1.task_pb2 import TaskInfo
from coordinator.apps.deployments.rehearsal.job import Job, Verdict
from coordinator.apps.deployments.rehearsal.reads import GetTask
from coordinator.common.config.sdk import CacheSettings, SandboxSettings
from coordinator.fleet.tasks import model
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.handler.runner import Runner
from worker_agent.rehearsal.command import Command, ReadFailed
from worker_agent.rehearsal.stored import StoredTask
from worker_agent.rehearsal.trial import Trial
from worker_agent.runtime.locations import locate_here
from worker_agent.sdk.app import App

LOADS_IN_FLIGHT_MAX = 16
TURN_S = 0.25
"""The next trial starts after this long, even if the handler of the last one is still busy or sleeps."""
CROWD = 4
CROWDED_TURN_S = 5
"""A turn is this much longer while `CROWD` trials are busy. Many on one core would all seem to have stalled."""
CAUGHT_UP_S = 10
"""After this long without a verdict, the trials that have caught up with their running tasks are left."""
_WENT_ON = "it went on during the rehearsal"

_on_effect: ContextVar[Callable[[str], object] | None] = ContextVar("on_effect", default=None)
"""Tells the trial whose code is running that an effect was refused."""


def refuse_effect(description: str) -> NoReturn:
    """Refuse what the `EffectGuard` has caught. Its description is not reported, because a path may name a user."""
    on_effect = _on_effect.get()
    if on_effect:
        place = locate_here()
        on_effect("it connects, writes or starts a program outside a step" + (place and f", at {place}"))
    raise PermissionError(f"a rehearsal has no effects: {description}")


class Trials:
    """Loads and replays tasks, and passes each one's verdict to the command."""

    def __init__(self, app: App, job: Job, command: Command) -> None:
        self._app = app
        self._job = job
        self._command = command
        self._report = command.answer
        self._in_flight = asyncio.Semaphore(LOADS_IN_FLIGHT_MAX)
        self._running: list[asyncio.Task[None]] = []

    async def load(self, task_ids: list[str]) -> list[StoredTask]:
        """Return the tasks that need a replay, and report the others."""
        self._command.report_progress()
        loaded = await asyncio.gather(*map(self._load, task_ids))
        return [stored for stored in loaded if stored]

    async def _load(self, task_id: str) -> StoredTask | None:
        read = partial(self._command.read, task_id)
        try:
            async with self._in_flight:
                task = TaskInfo.FromString(await read(GetTask()))
                stored = StoredTask(task, read)
                await stored.load()
        except ReadFailed as error:
            if error.is_task_gone:
                self._report(Verdict(task_id=task_id, outcome="not_checked", reason=_WENT_ON))
            else:
                reason = f"its journal cannot be read ({error})"
                self._report(Verdict(task_id=task_id, outcome="unreadable", reason=reason))
            return None
        self._command.report_progress()
        handler = self._app.handlers.get(task.name)
        if task.state in model.FINAL_STATES or task.id != task_id:  # A pipeline item's next stage has another id.
            self._report(Verdict(task_id=task_id, outcome="not_checked", reason=_WENT_ON))
        elif handler is None:
            self._report(Verdict(task_id=task_id, outcome="no_handler"))
        elif not stored.entries or handler.definition.resident_memory_mb:  # A resident starts from its checkpoint.
            self._report(Verdict(task_id=task_id, outcome="continues"))
        else:
            return stored
        return None

    async def run(self, tasks: list[StoredTask], *, may_enter_steps: bool, has_cut_connections: bool) -> None:
        """Return once every task has a verdict, which a handler can delay for ever."""
        all_started = asyncio.Event()
        trials = []
        for stored in tasks:
            trial = Trial(
                stored,
                all_started=all_started,
                on_progress=self._command.report_progress,
                may_enter_steps=may_enter_steps,
                has_cut_connections=has_cut_connections,
            )
            trials.append(trial)
            self._start(trial)
            await _wait_for_any([trial], TURN_S)
            busy = [each for each in trials if each.is_busy]
            if len(busy) >= CROWD:
                await _wait_for_any(busy, CROWDED_TURN_S)
            if not trial.is_busy:
                self._command.report_progress()
        all_started.set()
        await _wait_for_verdicts(trials)

    def _start(self, trial: Trial) -> None:
        settings = SdkSettings(
            cluster_name=self._job.cluster_name,
            directory=tempfile.mkdtemp(),
            llm=self._job.llm,
            browser=self._job.browser,
            workspace=self._job.workspace,
            hash_seed=self._job.hash_seed,
            # Without these settings, a handler has to ask for a sandbox or the cache, and its trial stops there.
            cache=CacheSettings(),
            sandbox=SandboxSettings(),
        )
        context = copy_context()
        context.run(_on_effect.set, trial.stop_soon)
        trial.verdict.add_done_callback(lambda verdict: self._report(verdict.result()))
        self._running.append(asyncio.create_task(trial.run(Runner(self._app, settings, trial)), context=context))


async def _wait_for_any(trials: list[Trial], timeout_s: float) -> None:
    """Wait until one of the trials has a verdict or is blocked."""
    events: list[asyncio.Future[Any]] = []
    for trial in trials:
        events += [trial.verdict, trial.is_blocked]
    await asyncio.wait(events, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)


async def _wait_for_verdicts(trials: list[Trial]) -> None:
    pending = {trial.verdict for trial in trials}
    while pending:
        decided, pending = await asyncio.wait(pending, timeout=CAUGHT_UP_S, return_when=asyncio.FIRST_COMPLETED)
        for trial in trials:
            if not decided and trial.has_caught_up:
                trial.leave()
