"""Drive a `DispatchMachine` in virtual time, with a dict as its storage."""

from __future__ import annotations

import random
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, TypeVar

from worker_agent.tasks.dispatcher.failures import has_attempts_left
from worker_agent.tasks.dispatcher.table import Turn

from coordinator.api.v1.dispatch_pb2 import AttemptTiming, ExecutorFrame, TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, Task
from coordinator.common.model.clock import ManualClock
from coordinator.features.tasks.model import FINAL_STATES
from coordinator.features.tasks.settings import PoolSettings, TaskSettings
from tests.support.drivers.dispatcher import CATALOG, PARTITION, POOL, hello, result_frame, submission
from worker_agent.tasks.dispatcher.machine import DispatchMachine
from worker_agent.tasks.owner.admission import admit

T = TypeVar("T")


class MachineDriver:
    """Runs each call as one committed turn."""

    def __init__(self, **pool: Any) -> None:
        self.settings = TaskSettings(pools=(PoolSettings(POOL, **pool),))
        self.clock = ManualClock()
        self.stored: dict[str, Task] = {}
        self.assigned: list[TaskAssignment] = []
        self.last = Turn()
        self.committed: dict[str, str] = {}
        """The result in each task's journal, if it has one."""
        self.open_heads: dict[str, JournalHead] = {}
        self.sealing: list[Task] = []
        self.holds_seals = False
        """Whether seals wait for `complete_seals`. Otherwise they complete at once."""
        self.restart()

    def restart(self, **options: Any) -> None:
        """Recover a new machine from storage."""
        self.sealing.clear()
        self.machine = DispatchMachine(self.settings, POOL, random.Random(1), **options)
        for _, task in sorted(self.stored.items()):
            if task.state not in FINAL_STATES:
                self.machine.recover(copy(task))
        self.machine.table.place_recovered(self.clock.wall_ms(), len(self.stored))
        self.wait(0)

    def turn(self, apply: Callable[[], T], *task_ids: str) -> T:
        self.machine.begin(self.clock.monotonic(), self.clock.wall_ms())
        self.machine.supply(copy(self.stored[each]) for each in task_ids if each in self.stored)
        result = apply()
        while missing := self.machine.advance():
            self.machine.supply(copy(self.stored[entry.id]) for entry in missing)
        self.last = self.machine.table.take_turn()
        self.stored |= {task_id: copy(task) for task_id, task in self.last.changed.items()}
        self.assigned += [each for frame in self.last.frames.values() for each in frame.assignments]
        self.sealing += self.last.seals
        if not self.holds_seals:
            self.complete_seals()
        return result

    def complete_seals(self) -> None:
        """Report the outcome of each journal that is being sealed. This leaves `last` unchanged."""
        last = self.last
        while self.sealing:
            task = self.sealing.pop(0)
            head = JournalHead(state=task.closing_state, error=task.error, submitted_unix_ms=task.submitted_unix_ms)
            if task.id in self.committed:
                head.state, head.result = TASK_STATE_SUCCEEDED, self.committed[task.id]
            elif task.id in self.open_heads and has_attempts_left(task, self.open_heads[task.id]):
                head = self.open_heads[task.id]
            self.turn(partial(self.machine.on_sealed, task.id, head))
        self.last = last

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.turn(lambda: None)

    def submit(self, name: str = "work", priority: str = "", **fields: Any) -> str:
        task = admit(submission(name, priority, **fields), PARTITION, CATALOG, self.settings, self.clock.wall_ms())
        self.turn(lambda: self.machine.submit(task), task.id)
        return task.id

    def send(self, instance_id: str, frame: ExecutorFrame) -> None:
        self.turn(lambda: self.machine.on_frame(instance_id, frame))

    def attach(self, instance_id: str = "w1", slots: int = 1, **options: Any) -> None:
        self.send(instance_id, hello(instance_id, slots, **options))

    def holder(self, task_id: str) -> str:
        return self.stored[task_id].attempts[-1].instance_id

    def start(self, ago_ms: int = 0, **timing: Any) -> None:
        """Report that the handlers of all assignments have started."""
        for each in self.assigned:
            report = AttemptTiming(
                task_id=each.task_id, attempt=each.attempt, started_unix_ms=self.clock.wall_ms() - ago_ms, **timing
            )
            self.send(self.holder(each.task_id), ExecutorFrame(timings=[report]))

    def finish(self, outcome: str = "SUCCEEDED", **fields: Any) -> str:
        """End the oldest assignment and return its task id."""
        assignment = self.assigned.pop(0)
        self.send(self.holder(assignment.task_id), result_frame(assignment, outcome, **fields))
        return assignment.task_id

    def reason(self, task_id: str) -> str:
        entry = self.machine.table.entries[task_id]
        return self.machine.waiting_reason(entry, self.clock.monotonic(), self.clock.wall_ms())
