"""Run one task on the in-memory runtime of `AppTester`, with a person in place of the test."""

from __future__ import annotations

import json
from copy import copy
from dataclasses import replace
from functools import cached_property
from typing import cast

from coordinator.api.v1.dispatch_pb2 import AttemptWrite
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskCancelled
from coordinator.features.tasks.cli.conversation import ReplyPrinter
from coordinator.features.tasks.cli.run import Job
from coordinator.features.tasks.waits import new_signal
from coordinator.features.threads.model import turn_submission
from worker_agent.runtime.requests import Changes, JournalEntry, Response, Result, RuntimeRequest, SendSignal
from worker_agent.sdk.app import App
from worker_agent.testing import AppTester
from worker_agent.testing.attempt import MemoryAttempt
from worker_agent.testing.cluster import MemoryCluster


async def run_task(app: App, config: ClusterConfig, job: Job, printer: ReplyPrinter) -> None:
    """Run one attempt between the app's hooks, and print its reply. Raises the handler's exception."""
    async with _Foreground(app, config, printer) as tester:
        cast(_Cluster, tester._cluster).message = job.message
        printer.finish(await tester.run(job.name, job.arguments, user=job.user))
        for child in cast(_Cluster, tester._cluster).unawaited.values():
            printer.note(f"child task {child.name} was not run, because nothing awaited it")


class _Cluster(MemoryCluster):
    """Holds each child back until it is awaited."""

    message = ""
    """Makes the task a turn."""

    def submit(self, submission: TaskSubmission) -> str:
        if self.message:
            self.offer()
            catalog, message = self.owner.context.catalog, ThreadEvent(text=self.message)
            arguments = json.loads(submission.arguments)
            submission = turn_submission(catalog, submission.name, submission.user, "main", message, arguments)
        return super().submit(submission)

    @cached_property
    def unawaited(self) -> dict[str, TaskSubmission]:
        return {}

    async def check_arguments(self, submission: TaskSubmission) -> None:
        await super().check_arguments(submission)
        if not submission.is_check or submission.delay_s:  # A delayed child is checked first, and then committed.
            submission.is_check = False
            self.unawaited[submission.id] = copy(submission)
            submission.is_check = True


class _ForegroundAttempt(MemoryAttempt):
    tester: _Foreground
    cluster: _Cluster

    async def _serve(self, request: RuntimeRequest) -> Response:
        cluster = self.cluster
        if isinstance(request, Result | SendSignal) and (child := cluster.unawaited.pop(request.task_id, None)):
            cluster.driver.apply(cluster.owner.accept, child)
        return await super()._serve(request)

    async def _commit_write(self, changes: Changes, entries: list[JournalEntry]) -> AttemptWrite:
        for name in filter(changes.schedules.get, changes.schedules):
            self.tester.printer.note(f"schedule {name} would run in a cluster")
        return await super()._commit_write(replace(changes, schedules={}, children={}), entries)

    def _note(self, entry: JournalEntry) -> None:
        super()._note(entry)
        if entry.kind == "output":
            self.tester.printer.show(json.loads(entry.value))
        elif entry.kind == "retraction":
            self.tester.printer.retract()

    def _on_wait_change(self) -> None:
        super()._on_wait_change()
        cluster, wait = self.cluster, self.waiter.current_wait()
        for name in wait.signals if wait and self.waiter.is_idle else ():
            try:
                value = self.tester.printer.ask(self.invocation.name, name)
            except EOFError:
                self.fail(TaskCancelled(f"the input ended while the task was waiting for {name}"))
                return
            if value:
                signal = new_signal(name, json.loads(value))
                signal.sender = (
                    next((rule.split()[1] for rule in wait.senders if rule.split()[0] == name), "") if wait else ""
                )
                cluster.driver.apply(cluster.owner.signal, *cluster.find(self.invocation.task_id), signal)
                return


class _Foreground(AppTester):
    """Starts nothing in the background. Skipping a day's wait would otherwise pay for 48 heartbeats."""

    _cluster_type, _attempt_type = _Cluster, _ForegroundAttempt

    def __init__(self, app: App, config: ClusterConfig, printer: ReplyPrinter) -> None:
        super().__init__(app, config, replay=False)  # A replay would reach each breakpoint twice.
        self.printer = printer
