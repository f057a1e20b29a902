"""Run one task on the in-memory runtime of `AppTester`, with a person in place of the test."""

from __future__ import annotations

import json
from dataclasses import replace

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskCancelled
from coordinator.common.model.scope import Scope
from coordinator.features.tasks.cli.conversation import ReplyPrinter
from coordinator.features.tasks.cli.run import Job
from coordinator.features.tasks.waits import new_signal
from worker_agent.sdk.app import App
from worker_agent.sdk.runtime import Changes, Invocation, JournalEntry, Wait, Wakeup
from worker_agent.sdk.testing import AppTester, _MemoryRuntime, _Task


async def run_task(app: App, config: ClusterConfig, job: Job, printer: ReplyPrinter) -> None:
    """Run one attempt between the app's hooks, and print its reply. Raises the handler's exception."""
    async with _Foreground(app, config, printer) as tester:
        printer.finish(await tester.run(job.name, job.arguments, user=job.user))
        for task_id, (name, *_) in tester.children.items():
            if task_id not in tester._child_runs:
                printer.note(f"child task {name} was not run, because nothing awaited it")


class _Foreground(AppTester):
    """Starts nothing in the background. Skipping a day's wait would otherwise pay for 48 heartbeats."""

    def __init__(self, app: App, config: ClusterConfig, printer: ReplyPrinter) -> None:
        super().__init__(app, config, replay=False)  # A replay would reach each breakpoint twice.
        self.printer = printer

    def _new_runtime(self, invocation: Invocation, task: _Task, item_id: str) -> _MemoryRuntime:
        return _Runtime(self, invocation, task, item_id)

    def _start_child(self, task_id: str) -> None:
        pass

    def _apply(self, user: str, changes: Changes) -> None:
        for name in filter(changes.schedules.get, changes.schedules):
            self.printer.note(f"schedule {name} would run in a cluster")
        super()._apply(user, replace(changes, schedules={}))


class _Runtime(_MemoryRuntime):
    tester: _Foreground

    def _append(self, entry: JournalEntry) -> None:
        super()._append(entry)
        if entry.kind == "output":
            self.tester.printer.show(json.loads(entry.value))
        elif entry.kind == "retraction":
            self.tester.printer.retract()

    async def _wait(self, request: Wait) -> Wakeup:
        tester = self.tester
        if request.activity != "running" and not tester._clock._wakeup(self.item_id, request):
            for name in request.signals:
                try:
                    value = tester.printer.ask(self.invocation.name, name)
                except EOFError:
                    self.stop(error := TaskCancelled(f"the input ended while the task was waiting for {name}"))
                    raise error from None
                if value:
                    tester._signal(self.item_id, new_signal(name, json.loads(value)), Scope())
                    break
        return await super()._wait(request)
