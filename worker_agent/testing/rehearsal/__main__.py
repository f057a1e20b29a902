"""Run the `Job` on the standard input, and write its answers to the standard output."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

import msgspec

from coordinator.client import AsyncClusterClient
from coordinator.common.config.loader import config_without_cluster
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.rpc.locator import ClusterLocator
from coordinator.common.runtime.files import TEMPORARY_VARIABLES
from coordinator.features.deployments.rehearsal.job import Account, Answer, AppCode, Failure, Job
from worker_agent.handler.loader import add_app_directory, load_app, locate_error
from worker_agent.process.environment import is_secret
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.llm.intercept import meter_clients
from worker_agent.runtime.thread_context import carry_context
from worker_agent.sdk.app import App
from worker_agent.testing.foreground.effects import EffectGuard
from worker_agent.testing.foreground.stored import Reader
from worker_agent.testing.rehearsal.trials import Trials, refuse_effect, try_startup_hooks


def main(job: Job, answer: Callable[[Answer], None]) -> None:
    """Raises CoordinatorError if no task can be replayed."""
    locator = ClusterLocator(job.config_path, job.addresses, job.certificate_directory, job.identity_name)
    config = locator.load_config() or config_without_cluster()
    credentials = locator.credentials()
    if credentials:
        credentials.stop_polling()  # The app's account may not read the files.
    cluster = AsyncClusterClient(locator.masters()[0], timeout_s=job.timeout_s, credentials=credentials)

    _enter(job.code)
    add_app_directory(job.code.app)
    carry_context()
    meter_clients()
    guard = EffectGuard(refuse_effect)
    app = load_app(job.code.app)
    # Not `asyncio.run`, which would wait for the handlers to end.
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    if job.runs_hooks:
        loop.run_until_complete(_run_hooks(app))
    guard.disconnect()
    loop.run_until_complete(_rehearse(job, app=app, config=config, cluster=cluster, guard=guard, answer=answer))


def _enter(code: AppCode) -> None:
    """Take on the account, the directory and the variables of the app's workers."""
    scratch = tempfile.gettempdir()
    if code.account:
        _become(code.account, scratch)
    try:
        os.chdir(code.directory)
    except OSError as error:
        raise ConfigError([f"cannot enter the app's directory {code.directory}: {error.strerror}"]) from None
    os.environ.update(code.variables | dict.fromkeys(TEMPORARY_VARIABLES, scratch))
    for name in filter(is_secret, list(os.environ)):
        del os.environ[name]
    # A cache that this process wrote could belong to another user than the worker.
    sys.dont_write_bytecode = True


def _become(account: Account, scratch: str) -> None:
    """Give up root's rights, so that the import has only those that it has in a worker."""
    if sys.platform != "win32":
        import pwd

        with suppress(KeyError):  # A container may run as a user without a name.
            os.environ["HOME"] = pwd.getpwuid(account.user_id).pw_dir
        os.chown(scratch, account.user_id, account.group_ids[0])
        os.setgroups(account.group_ids)
        os.setgid(account.group_ids[0])
        os.setuid(account.user_id)


async def _run_hooks(app: App) -> None:
    for hook in app.startup_hooks:
        try:
            await invoke(hook)
        except Exception as error:
            raise ConfigError([f"a startup hook failed: {locate_error(error)}"]) from None


async def _rehearse(
    job: Job,
    *,
    app: App,
    config: ClusterConfig,
    cluster: AsyncClusterClient,
    guard: EffectGuard,
    answer: Callable[[Answer], None],
) -> None:
    # On a thread, because a handler may block the event loop.
    deadline = threading.Timer(job.duration_s_max, _exit)
    deadline.start()
    reader = Reader()
    reader.start()
    trials = Trials(app, config=config, reader=reader, cluster=cluster, report=answer)
    tasks = await trials.load(job.task_ids)
    _discard_output()
    guard.enforce(exempt=reader)
    have_hooks_run = job.runs_hooks or await try_startup_hooks(app)
    await trials.run(tasks, may_enter_steps=guard.covers_libraries, have_hooks_run=have_hooks_run)


def _discard_output() -> None:
    """Keep what the handlers print or log, which has their users' values, out of the command's output."""
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, sys.stdout.fileno())
    os.dup2(nothing, sys.stderr.fileno())


def _exit() -> NoReturn:
    """End without the app's threads and exit handlers."""
    os._exit(0)


def _serve() -> NoReturn:
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    answers = os.dup(sys.stdout.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # The app may print.

    def answer(message: Answer) -> None:
        os.write(answers, msgspec.json.encode(message) + b"\n")

    try:
        main(job, answer)
    except CoordinatorError as error:
        answer(Failure(str(error)))
    _exit()


if __name__ == "__main__":
    _serve()
