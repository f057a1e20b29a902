"""What one user can hold in a partition and in a pipeline stage."""

import json

import pytest

from coordinator.api.v1.catalog_pb2 import PipelineDefinition, PipelineStage
from coordinator.api.v1.task_pb2 import TASK_STATE_FAILED, PipelinePosition, WakeCondition
from coordinator.common.model.errors import QueueFull, QuotaExceeded
from coordinator.features.tasks.settings import TaskSettings
from coordinator.features.tasks.waits import new_signal
from tests.support.drivers.dispatch_machine import MachineDriver

LARGE = json.dumps({"text": "x" * 10_000})


@pytest.fixture
def pool() -> MachineDriver:
    pool = MachineDriver()
    pool.settings = TaskSettings(user_bytes_max=20_000)
    pool.restart()
    return pool


@pytest.mark.parametrize(("user", "count"), [("ann", 2), ("", 16)])
def test_a_full_user_is_refused_and_others_are_not(pool: MachineDriver, user: str, count: int) -> None:
    """The bound survives a failover, leaves room for children, and ends with its cause."""
    ids = [pool.submit(user=user, arguments=LARGE, delay_s=60) for _ in range(count)]
    pool.restart()
    with pytest.raises(QueueFull, match="user_bytes_max"):
        pool.submit(user=user)
    with pytest.raises(QueueFull, match="user_bytes_max"):
        pool.turn(lambda: pool.machine.signal(ids[0], new_signal("go", 1)), ids[0])
    pool.submit(user="bob", arguments=LARGE)
    pool.submit(user=user, caller_id=ids[1])
    pool.turn(lambda: pool.machine.cancel(ids[0]), ids[0])
    pool.submit(user=user)


def test_dead_letters_count_until_they_are_dropped(pool: MachineDriver) -> None:
    """Nothing of the user is left afterwards."""
    ids = [pool.submit(user="ann", arguments=LARGE) for _ in range(2)]
    pool.attach(slots=2)
    for _ in ids:
        pool.finish("REJECTED", error="e" * 1000)
    assert "shortened" in pool.stored[ids[0]].error
    with pytest.raises(QueueFull):
        pool.submit(user="ann")
    pool.turn(lambda: pool.machine.resolve_dead(ids, drop=True), *ids)
    assert not pool.machine.table.holdings.used_bytes


def test_items_that_are_held_back_after_filling_a_stage_leave_room(pool: MachineDriver) -> None:
    """Their user gets the refusal that holds back nobody else."""
    stages = [PipelineStage(task="work"), PipelineStage(task="second", buffer=4)]
    position = PipelinePosition(definition=PipelineDefinition(name="line", stages=stages), stage=1)
    for _ in range(4):
        pool.submit("second", user="ann", pipeline=position)
    pool.attach(slots=4)
    for _ in range(4):
        pool.finish("FAILED", retry_after_s=600)
    with pytest.raises(QuotaExceeded):
        pool.submit("second", user="ann", pipeline=position)
    pool.submit("second", user="bob", pipeline=position)


def test_wake_conditions_cannot_grow_accepted_tasks_without_bound(pool: MachineDriver) -> None:
    """An ordinary wait still works."""
    for _ in range(5):
        pool.submit(user="ann")
    pool.attach(slots=5)
    until_ms = pool.clock.wall_ms() + 60_000
    names = [f"{number:0100}" for number in range(300)]
    waits = [WakeCondition(until_unix_ms=until_ms, signals=each) for each in [names] * 4 + [["approval"]]]
    tasks = [pool.stored[task_id] for task_id in [pool.finish("SUSPENDED", wait=each) for each in waits]]
    assert [task.state == TASK_STATE_FAILED for task in tasks] == [False, False, True, True, False]
    assert "user_bytes_max" in tasks[2].error
    assert pool.machine.table.holdings.used_bytes["ann"] < 70_000
