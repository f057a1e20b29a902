"""Run the `Job` on the standard input, and write its answers to the standard output."""

from __future__ import annotations

import asyncio
import os
import sys
from typing import NoReturn

from coordinator.apps.deployments.rehearsal.job import AppOutline, Failure, Job
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.tasks.model import catalog_of
from worker_agent.base.process.environment import is_secret
from worker_agent.base.process.release import enter_release
from worker_agent.handler.loader import add_app_directory, load_app
from worker_agent.rehearsal.command import Command
from worker_agent.rehearsal.effects import EffectGuard
from worker_agent.rehearsal.hooks import run_startup_hooks
from worker_agent.rehearsal.trials import Trials, refuse_effect
from worker_agent.runtime.llm.metered_http.intercept import meter_clients
from worker_agent.runtime.thread_context import carry_context
from worker_agent.sdk.app import App


def main(job: Job, command: Command) -> None:
    """Raises CoordinatorError if no task can be replayed."""
    for name in filter(is_secret, list(os.environ)):
        del os.environ[name]
    enter_release()
    add_app_directory(job.app)
    carry_context()
    meter_clients()
    guard = EffectGuard(refuse_effect)
    app = load_app(job.app)
    definitions = catalog_of([each.definition for each in app.handlers.values()], app.pipelines.values())
    command.answer(AppOutline(definitions=definitions.SerializeToString(), pools=sorted(app.pools())))
    # Not `asyncio.run`, which would wait for the handlers to end.
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    if job.runs_hooks:
        loop.run_until_complete(run_startup_hooks(app))
    guard.disconnect()
    loop.run_until_complete(_rehearse(job, app=app, guard=guard, command=command))


async def _rehearse(job: Job, *, app: App, guard: EffectGuard, command: Command) -> None:
    command.receiver.start()
    guard.enforce(exempt=command.receiver)  # Before the first await, during which a hook's pool could connect again.
    trials = Trials(app, job, command)
    tasks = await trials.load(job.task_ids)
    _discard_output()
    await trials.run(tasks, may_enter_steps=guard.covers_libraries, has_cut_connections=guard.has_cut_connections)


def _discard_output() -> None:
    """Keep what the handlers print or log, which has their users' values, out of the command's output."""
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, sys.stdout.fileno())
    os.dup2(nothing, sys.stderr.fileno())


def _exit() -> NoReturn:
    """End without the app's threads and exit handlers."""
    os._exit(0)


def _serve() -> NoReturn:
    command = Command()
    try:
        main(command.job, command)
    except CoordinatorError as error:
        command.answer(Failure(str(error)))
    _exit()


if __name__ == "__main__":
    _serve()
