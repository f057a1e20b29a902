"""Run one task on the in-memory runtime of `AppTester`, with a person in place of the test."""

from __future__ import annotations

import asyncio
import json
from copy import copy
from dataclasses import replace
from functools import cached_property
from typing import Any, cast

from coordinator.api.v1.task_pb2 import TaskSubmission, WakeCondition
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads.model import turn_arguments, turn_submission
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.cli.conversation import ReplyPrinter
from coordinator.fleet.tasks.cli.run import Job
from coordinator.fleet.tasks.waits import new_signal
from worker_agent.common.protocol.requests import Changes, JournalEntry, Result, RuntimeRequest, SendSignal, Wait
from worker_agent.sdk.app import App
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.testing import AppTester
from worker_agent.testing.cluster import MemoryCluster
from worker_agent.testing.process.transport import Transport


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
            arguments = turn_arguments(catalog, submission.name, message, json.loads(submission.arguments))
            submission = turn_submission(
                submission.name, message, user=submission.user, thread="main", arguments=arguments
            )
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


class _ForegroundTransport(Transport):
    """Prints the output, asks the person for signals, and starts a child once it is awaited."""

    _test: _Foreground
    _cluster: _Cluster

    async def serve(self, request: RuntimeRequest) -> Any:
        cluster = self._cluster
        if isinstance(request, Result | SendSignal) and request.task_id in cluster.unawaited:
            cluster.driver.apply(cluster.owner.accept, cluster.unawaited.pop(request.task_id))
        elif isinstance(request, Wait):
            asyncio.get_running_loop().call_soon(self._ask_for_signal)  # By then, the wait has begun or is over.
        return await super().serve(request)

    async def prepare_commit(self, changes: Changes) -> Changes:
        for name, definition in changes.schedules.items():
            if definition:
                self._test.printer.note(f"schedule {name} would run in a cluster")
        return await super().prepare_commit(replace(changes, schedules={}, children={}))

    def note_output(self, entry: JournalEntry) -> None:
        super().note_output(entry)
        if entry.kind == "output":
            self._test.printer.show(json.loads(entry.value))
        else:
            self._test.printer.retract()

    def _ask_for_signal(self) -> None:
        """Ask for each signal that the handler waits for, until the person gives one."""
        wait = self._attempt.waiter.current_wait()
        if wait is None or not self._attempt.waiter.is_idle:
            return
        for name in wait.signals:
            try:
                value = self._test.printer.ask(self._assignment.name, name)
            except EOFError:
                self._test._fail(self._attempt, f"the input ended while the task was waiting for {name}")
                return
            if value:
                signal = new_signal(name, json.loads(value))
                signal.sender = _allowed_sender(wait, name)
                tenant, row = self._cluster.find(self._assignment.task_id)
                try:
                    self._cluster.driver.apply(self._cluster.owner.signal, tenant, row, signal)
                except InvalidRequest as error:  # It does not fit the question.
                    self._test.printer.note(str(error))
                    self._ask_for_signal()
                return


def _allowed_sender(wait: WakeCondition, name: str) -> str:
    for rule in wait.senders:
        signal, _, sender = rule.partition(" ")
        if signal == name:
            return sender
    return ""


class _Foreground(AppTester):
    """Starts nothing in the background. Skipping a day's wait would otherwise pay for 48 heartbeats."""

    _cluster_type = _Cluster

    def __init__(self, app: App, config: ClusterConfig, printer: ReplyPrinter) -> None:
        super().__init__(app, config, replay=False)  # A replay would reach each breakpoint twice.
        self.printer = printer

    def _connect(self, attempt: ExecutorAttempt) -> Transport:
        return _ForegroundTransport(attempt, self._cluster, self)
