"""Run a rehearsal: list the tasks that are under way, choose some, and have another process replay them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.task_pb2 import JournalEntry, TaskInfo
from coordinator.apps.deployments.rehearsal import sample
from coordinator.apps.deployments.rehearsal.account import Account
from coordinator.apps.deployments.rehearsal.job import AppOutline, Job, ReadCall, Verdict
from coordinator.apps.deployments.rehearsal.process import run_process
from coordinator.apps.deployments.rehearsal.reads import Read, ReadBlobPart, make_read
from coordinator.apps.deployments.rehearsal.report import Report, add_verdicts
from coordinator.common.config.loader import config_without_cluster
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError, DefiniteError, Forbidden, TaskNotFound
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.retry import may_retry
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.client import TasksClient, open_router
from coordinator.fleet.tasks.router import check_complete

TASKS_DEFAULT = 200
JOURNALS_PER_TASK = 4
"""For each task that is replayed, this many have their steps compared."""
LIST_S_MAX = 5
"""No further page of tasks is requested after this long."""
CALLS_IN_FLIGHT_MAX = 32


class Sample(NamedTuple):
    """The tasks to replay."""

    tasks: list[TaskInfo]
    under_way: int
    warnings: list[str]


class _Tasks:
    """Reads the cluster's tasks."""

    def __init__(self, connection: Connection) -> None:
        self._thread = connection.thread
        self._router = connection.shared(open_router)

    def take_sample(self, count: int, names: Collection[str]) -> Sample:
        return self._thread.run(self._take_sample(count, names))

    def read(self, task: TaskInfo, read: Read, timeout_s: float) -> bytes:
        """Make a replay's read, unless it is about another user. Raises CoordinatorError."""
        if isinstance(read, ReadBlobPart) and read.user != task.user:
            raise Forbidden("a rehearsal reads only the files of a task's own user")
        return self._thread.run(make_read(self._router, task, read, timeout_s))

    def has_moved_on(self, task: TaskInfo) -> bool:
        """Return whether a task has finished, or has woken up, since it was listed."""
        try:
            now = self._thread.run(self._router.get(task.id))
        except TaskNotFound:
            return True
        has_woken = sample.is_running_code(now) and not sample.is_running_code(task)
        return now.state in model.FINAL_STATES or (has_woken and not now.is_paused)

    async def _take_sample(self, count: int, names: Collection[str]) -> Sample:
        started, warnings = await self._list_started()
        if names:
            started = [task for task in started if task.name in names]
        to_read = sample.choose_to_read(started, JOURNALS_PER_TASK * count)
        journals: dict[str, Sequence[JournalEntry]] = {}
        in_flight = asyncio.Semaphore(CALLS_IN_FLIGHT_MAX)

        async def read(task: TaskInfo) -> None:
            async with in_flight:
                with suppress(TaskNotFound):
                    journals[task.id] = (await self._router.read_journal(task.id, "steps")).entries

        try:
            await asyncio.gather(*map(read, to_read))
        except CoordinatorError as error:
            if not may_retry(error):
                raise
            raise DefiniteError(f"cannot read all journals: {error}; try again, or see `clusterctl status`") from None
        found = [task for task in to_read if task.id in journals]
        return Sample(sample.choose_to_replay(found, journals, count), len(started), warnings)

    async def _list_started(self) -> tuple[list[TaskInfo], list[str]]:
        """Return the unfinished tasks that are worth trying, and why some may be missing."""
        states = [task_pb2.TASK_STATE_WAITING, task_pb2.TASK_STATE_RUNNING]
        request = task_pb2.ListTasksRequest(states=states, limit=model.LIST_TASKS_MAX)
        tasks: dict[str, TaskInfo] = {}
        warnings = []
        ends_s = time.monotonic() + LIST_S_MAX
        while True:
            page = await self._router.list_tasks(request, needs_all=True)
            check_complete(page.silent_shards, "tasks")
            tasks.update((task.id, task) for task in page.tasks)
            if not page.is_truncated or not page.tasks:
                break
            if time.monotonic() > ends_s:
                warnings.append(f"the sample is from the newest {len(tasks):,} unfinished tasks, and there are more")
                break
            request.until_unix_ms = page.tasks[-1].submitted_unix_ms
        return sample.find_candidates(list(tasks.values())), warnings


def take_sample(session: Session, count: int = TASKS_DEFAULT, *, names: Collection[str] = ()) -> Sample:
    """Choose up to `count` tasks, of any name if there are no `names`.

    Raises:
        CoordinatorError: A shard did not answer, or the caller may not read journals.
    """
    return session.client(_Tasks).take_sample(count, names)


def rehearse(
    session: Session,
    app: str,
    chosen: Sample,
    *,
    hash_seed: int,
    environment: Mapping[str, str],
    llm: LlmSettings,
    account: Account | None = None,
    runs_hooks: bool = True,
    moves_running: bool = False,
) -> tuple[AppOutline, Report]:
    """Import an app, and replay a sample with it.

    Args:
        session: Its credentials read the tasks.
        app: As "module:attribute".
        chosen: From `take_sample`.
        hash_seed: That of the cluster's handlers. With another, they would iterate over a set in another order.
        environment: The variables of the process that imports the app.
        llm: The settings that the app will have.
        account: Who that process runs as, instead of this one's account.
        runs_hooks: Whether to run the app's startup hooks, which may connect and write.
        moves_running: Whether running tasks would change to the new code at once.

    Raises:
        CannotRehearse: The app could not be imported or started, or its process has died.
    """
    config = session.load_config() or config_without_cluster()
    job = Job(
        cluster_name=config.name,
        llm=replace(llm, api_key="", api_key_file=""),
        browser=config.browser,
        workspace=config.workspace,
        hash_seed=hash_seed,
        app=app,
        task_ids=[task.id for task in chosen.tasks],
        runs_hooks=runs_hooks,
    )
    tasks = session.client(_Tasks)
    chosen_by_id = {task.id: task for task in chosen.tasks}

    def read(call: ReadCall) -> bytes:
        if call.task_id not in chosen_by_id:
            raise Forbidden("a rehearsal reads only the tasks of its sample")
        return tasks.read(chosen_by_id[call.task_id], call.read, session.timeout_s)

    outline, verdicts = run_process(job, read, environment=environment, account=account)
    for task in chosen.tasks:
        verdict = verdicts.get(task.id)
        if verdict is None:
            reason = "its replay did not finish in time"
            verdicts[task.id] = Verdict(task_id=task.id, outcome="timed_out", reason=reason)
        elif verdict.difference and tasks.has_moved_on(task):
            # What the replay has read of its state may be newer than its journal.
            reason = "it went on during the rehearsal"
            verdicts[task.id] = Verdict(task_id=task.id, outcome="not_checked", reason=reason)
    report = Report(under_way=chosen.under_way, warnings=list(chosen.warnings))
    definitions = session.client(TasksClient).catalog().tasks
    own_names = {name for name, definition in definitions.items() if definition.app == app}
    add_verdicts(report, chosen.tasks, verdicts, own_names=own_names, moves_running=moves_running)
    return outline, report
