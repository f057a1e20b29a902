"""Random histories of the dispatcher's state machine, with crashes and lost frames."""

from __future__ import annotations

from collections import Counter
from functools import partial

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import FINAL_STATES
from tests.support.drivers.dispatch_machine import MachineDriver
from tests.support.drivers.dispatcher import hello, result_frame
from tests.support.examples import examples
from worker_agent.tasks.owner.lifecycle import RUNNING, SUCCEEDED

SLOTS = 2
INSTANCES = st.sampled_from(["w1", "w2"])
INDEXES = st.integers(0, 30)


class DispatcherHistory(RuleBasedStateMachine):
    """Every accepted task reaches exactly one final state, which is success if its journal says so."""

    def __init__(self) -> None:
        super().__init__()
        self.pool = MachineDriver()
        self.history: list[tuple[str, TaskAssignment]] = []
        """Every assignment ever made. Reports are drawn from it, so many are stale or repeated."""
        self.final: dict[str, Task] = {}
        self.in_order: list[str] = []

    def is_connected(self, name: str) -> bool:
        return name in self.pool.machine.instances and self.pool.machine.instances[name].is_connected

    @initialize()
    def start(self) -> None:
        self.fail_over(0)
        self.pool.attach("w1", SLOTS)

    @rule(
        name=st.sampled_from(["work", "chat"]),
        priority=st.sampled_from(["P0", "P2", "P4", "P6"]),
        user=st.sampled_from(["ann", "bob"]),
        key=INDEXES,
        delay_s=st.sampled_from([0, 0, 5]),
        deadline_s=st.sampled_from([0, 0, 20]),
    )
    def submit(self, name: str, priority: str, user: str, key: int, delay_s: int, deadline_s: int) -> None:
        known = len(self.pool.stored)
        task = self.pool.submit(
            name, priority, user=user, idempotency_key=str(key), delay_s=delay_s, deadline_s=deadline_s
        )
        if len(self.pool.stored) > known and (name, user, delay_s) == ("chat", "ann", 0):
            self.in_order.append(task)

    @rule(name=INSTANCES, incarnation=st.sampled_from("12"), lost=st.integers(0, 2))
    def attach(self, name: str, incarnation: str, lost: int) -> None:
        frame = hello(name, SLOTS)
        frame.hello.incarnation = incarnation
        for each in [each for holder, each in reversed(self.history) if holder == name][lost:]:
            frame.hello.held.add(task_id=each.task_id, attempt=each.attempt)
        self.pool.send(name, frame)

    @rule(name=INSTANCES)
    def disconnect(self, name: str) -> None:
        if self.is_connected(name):
            self.pool.turn(partial(self.pool.machine.on_disconnect, name))

    @rule(index=INDEXES, outcome=st.sampled_from(["SUCCEEDED", "FAILED", "RELEASED", "REJECTED", "commit"]))
    def report(self, index: int, outcome: str) -> None:
        if not (usable := [item for item in reversed(self.history) if self.is_connected(item[0])]):
            return
        name, assignment = usable[index % len(usable)]
        if outcome != "commit":
            self.pool.send(name, result_frame(assignment, outcome, result=str(assignment.attempt)))
        elif (task := self.pool.stored[assignment.task_id]).state not in FINAL_STATES:
            self.pool.committed[task.id] = "committed"

    @rule(is_held=st.booleans())
    def hold_seals(self, is_held: bool) -> None:
        self.pool.holds_seals = is_held
        self.pool.wait(0)

    @rule(index=INDEXES)
    def cancel(self, index: int) -> None:
        for task in list(self.pool.stored)[index : index + 1]:
            self.pool.turn(partial(self.pool.machine.cancel, task), task)

    @rule(seconds=st.sampled_from([0.5, 3, 13]))
    def wait(self, seconds: float) -> None:
        self.pool.wait(seconds)

    @rule(skew_s=st.sampled_from([0, -2, 2]))
    def fail_over(self, skew_s: float) -> None:
        self.pool.clock.step_wall(skew_s)
        self.pool.restart()

    @invariant()
    def check(self) -> None:
        stored = self.pool.stored
        while self.pool.assigned:
            new = self.pool.assigned.pop(0)
            assert all(old.attempt < new.attempt for _, old in self.history if old.task_id == new.task_id)
            if new.task_id in self.in_order:
                earlier = self.in_order[: self.in_order.index(new.task_id)]
                assert all(stored[task].state in FINAL_STATES for task in earlier)
            self.history.append((self.pool.holder(new.task_id), new))
        for task in stored.values():
            if task.state in FINAL_STATES or task.id in self.final:
                assert self.final.setdefault(task.id, task) == task
            assert task.failures <= task.attempts_max
            assert task.state != SUCCEEDED or task.result in (str(task.attempts[-1].number), "committed")
            assert task.state not in FINAL_STATES - {SUCCEEDED} or task.id not in self.pool.committed
        running = [task for task in stored.values() if task.state == RUNNING]
        assert all(count <= SLOTS for count in Counter(self.pool.holder(task.id) for task in running).values())
        assert all(count == 1 for count in Counter(task.user for task in running if task.serial).values())
        counted = sum(
            row.ready + row.delayed + row.blocked + row.running for row in self.pool.machine.stats(0, 0).classes
        )
        assert counted == len(stored) - len(self.final)

    def teardown(self) -> None:
        """With one healthy instance, everything finishes before any time to live could end it."""
        self.hold_seals(False)
        self.disconnect("w2")
        self.disconnect("w1")
        self.pool.attach("w3", 1)
        for _ in range(200):
            self.check()
            if len(self.final) == len(self.pool.stored):
                return
            self.report(0, "SUCCEEDED")
            self.wait(1)
        raise AssertionError({task: self.pool.reason(task) for task in self.pool.machine.table.entries})


TestDispatcherHistory = DispatcherHistory.TestCase
TestDispatcherHistory.settings = settings(max_examples=examples(60), stateful_step_count=60)
