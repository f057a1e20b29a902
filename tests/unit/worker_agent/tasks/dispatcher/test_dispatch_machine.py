"""The dispatcher's decisions, in virtual time."""

from __future__ import annotations

import math
from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import PipelineDefinition, PipelineStage
from coordinator.api.v1.dispatch_pb2 import ExecutorFrame
from coordinator.api.v1.task_pb2 import PipelinePosition
from coordinator.common.model import errors
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.features.tasks.model import CLASSES, parse_priority
from tests.support.drivers.dispatch_machine import MachineDriver
from tests.support.drivers.dispatcher import hello, result_frame
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED, FAILED, RUNNING, SUCCEEDED, WAITING


@pytest.fixture
def pool() -> MachineDriver:
    return MachineDriver()


@pytest.mark.parametrize(
    ("name", "queue", "sla_s", "ttl_s", "balancer"),
    [
        ("P0", "critical", 0.2, 300, "least_response_time"),
        ("P1", "critical", 0.5, 300, "least_response_time"),
        ("P2", "high", 2, 3600, "dynamic_weighted"),
        ("P3", "high", 5, 3600, "round_robin"),
        ("P4", "normal", 30, 3600, "priority_queue"),
        ("P5", "normal", 60, 86_400, "random_with_retry"),
        ("P6", "background", 300, 86_400, "power_of_two"),
    ],
)
def test_class_defaults(pool: MachineDriver, name: str, queue: str, sla_s: float, ttl_s: int, balancer: str) -> None:
    """Each class expires at its time to live and counts starts against its SLA."""
    priority = parse_priority(name)
    assert CLASSES[priority] == (name, queue, sla_s, ttl_s, balancer)
    task = pool.submit(priority=name)
    pool.wait(ttl_s - 1)
    assert pool.stored[task].state == WAITING
    pool.wait(1)
    assert pool.stored[task].state == EXPIRED
    assert "no instance in pool default offers work" in pool.stored[task].error
    assert "unless the pool is autoscaled" in pool.stored[task].error
    for _ in range(2):
        pool.submit(priority=name)
        pool.wait(sla_s * 0.6)
    pool.attach(slots=2)
    pool.start()
    row = pool.machine.stats(0, 0).classes[priority - 1]
    assert (row.started_total, row.started_in_sla_total) == (2, 1)


def test_a_delayed_task_is_not_held_before_it_is_due(pool: MachineDriver) -> None:
    """A delay of five leases with three instances gives one run."""
    for name in ("w1", "w2", "w3"):
        pool.attach(name)
    task = pool.submit(delay_s=5 * pool.settings.lease_s)
    assert pool.machine.wake_at_s == pool.clock.monotonic() + 50
    assert "due in 50.0 s" in pool.reason(task)
    for _ in range(5):
        assert not pool.assigned
        pool.wait(pool.settings.lease_s)
    assert pool.finish() == task
    assert (pool.assigned, pool.machine.wake_at_s) == ([], math.inf)


def test_heartbeats_keep_a_long_attempt_alive(pool: MachineDriver) -> None:
    """Ten leases of work beside an idle instance are one attempt."""
    pool.attach("w1")
    task = pool.submit()
    pool.attach("w2")
    for beat in range(1, 41):
        pool.wait(pool.settings.lease_s / 4)
        pool.send("w1", ExecutorFrame(heartbeat_s=beat))
        assert pool.last.frames["w1"].heartbeat_s == beat
    pool.finish()
    assert (pool.stored[task].state, len(pool.stored[task].attempts)) == (SUCCEEDED, 1)


@pytest.mark.parametrize("failover", [False, True])
def test_a_dead_instances_task_is_retried_after_its_lease(pool: MachineDriver, failover: bool) -> None:
    """The task stays visible, and ignores the old attempt's late result."""
    pool.attach("w1")
    task = pool.submit()
    first = pool.assigned.pop()
    pool.turn(lambda: pool.machine.on_disconnect("w1"))
    if failover:
        pool.wait(9)
        pool.restart()
    pool.attach("w2")
    pool.wait(pool.settings.lease_s)
    assert (pool.stored[task].state, pool.assigned) == (RUNNING, [])
    assert "w1 is disconnected" in pool.reason(task)
    pool.wait(3)
    pool.wait(2)
    assert (pool.holder(task), pool.assigned[0].attempt) == ("w2", 2)
    pool.attach("w1")
    pool.send("w1", result_frame(first))
    assert pool.last.frames["w1"].revoked
    assert pool.stored[task].state == RUNNING


def test_a_new_dispatcher_adopts_attempts_and_resends_lost_claims(pool: MachineDriver) -> None:
    """A claim that never arrived does not use up the only attempt."""
    pool.attach(slots=2)
    held, lost = pool.submit(attempts_max=1), pool.submit(attempts_max=1)
    pool.assigned.pop()
    pool.restart()
    frame = hello("w1", 2)
    frame.hello.held.add(task_id=held, attempt=1)
    pool.send("w1", frame)
    assert [(each.task_id, each.attempt) for each in pool.assigned] == [(held, 1), (lost, 2)]


def test_an_urgent_task_gets_the_next_slot(pool: MachineDriver) -> None:
    """It passes 3,000 low tasks, even overdue ones."""
    for _ in range(3000):
        pool.submit(priority="P5")
    pool.wait(600)
    pool.attach()
    urgent = pool.submit(priority="P1")
    pool.finish()
    assert pool.finish() == urgent


@pytest.mark.parametrize(("flood", "positions"), [("P1", [9, 19]), ("P0", [30, 31])])
def test_ageing_gives_a_starved_class_a_share(pool: MachineDriver, flood: str, positions: list[int]) -> None:
    """An overdue class gets every tenth claim, but never at the expense of P0."""
    starved = [pool.submit(priority="P4") for _ in range(2)]
    pool.wait(31)
    for _ in range(30):
        pool.submit(priority=flood)
    pool.attach()
    order = [pool.finish() for _ in range(32)]
    assert [order.index(task) for task in starved] == positions


@pytest.mark.parametrize("priority", ["", "P0", "P1", "P3", "P4", "P5", "P6"])
def test_users_take_turns_and_keep_their_own_order(pool: MachineDriver, priority: str) -> None:
    """One user's backlog does not delay the others, even if it is spread over several handlers."""
    names = ["work", "work", "second", "work", "second", "work", "work"]
    ids = [pool.submit(name, priority, user=user) for name, user in zip(names, "aaaabbc", strict=True)]
    pool.attach()
    assert [ids.index(pool.finish()) for _ in ids] == [0, 4, 6, 1, 5, 2, 3]


def test_a_new_user_gets_the_next_slot(pool: MachineDriver) -> None:
    """The backlog's age is still reported, because the autoscaler acts on it."""
    pool.attach()
    for _ in range(20):
        pool.submit(user="ann")
    pool.finish()
    pool.wait(5)
    task = pool.submit(user="bob")
    assert pool.machine.stats(0, pool.clock.wall_ms()).classes[2].oldest_ready_s == 5
    pool.finish()
    assert pool.finish() == task


def test_one_user_leaves_a_slot_of_a_shared_pool(pool: MachineDriver) -> None:
    """Its long tasks cannot shut the others out. The slot is used once they have been away for a while."""
    pool.attach(slots=10)
    pool.submit(user="bob")
    pool.finish()
    ids = [pool.submit(user="ann") for _ in range(12)]
    assert len(pool.assigned) == 9
    assert "kept for other users" in pool.reason(ids[9])
    for task in [pool.submit(user="bob") for _ in range(3)]:
        pool.assigned.insert(0, pool.assigned.pop())
        assert pool.finish() == task
    for _ in range(61):
        pool.wait(10)
        pool.send("w1", ExecutorFrame(heartbeat_s=1))
    assert [each.task_id for each in pool.assigned] == ids[:10]


def test_one_users_failures_eject_no_instance(pool: MachineDriver) -> None:
    """They happen on every instance, so they say nothing about any."""
    for name in ("w1", "w2"):
        pool.attach(name)
    for _ in range(20):
        pool.submit(priority="P3", user="eve", attempts_max=1)
        pool.finish("TIMED_OUT")
    assert not any(each.excluded_reason for each in pool.machine.stats(pool.clock.monotonic(), 0).instances)


def test_new_users_do_not_starve_a_backlog(pool: MachineDriver) -> None:
    """Each of them passes only the user who has just had a turn."""
    for _ in range(10):
        pool.submit(user="ann")
    pool.attach()
    users = []
    for number in range(20):
        pool.submit(user=f"user-{number}")
        users.append(pool.stored[pool.finish()].user)
    assert users.count("ann") >= 5


@pytest.mark.parametrize(("name", "limit"), [("work", 100), ("line", 1000)])
def test_one_user_cannot_fill_a_queue_or_a_pipeline(name: str, limit: int) -> None:
    """The others are still accepted, also after a failover."""
    pool = MachineDriver(waiting_max=limit)
    ids = [pool.submit(name, user="ann") for _ in range(90)]
    pool.restart()
    with pytest.raises(errors.QueueFull, match="full for this user"):
        pool.submit(name, user="ann")
    pool.turn(lambda: pool.machine.cancel(ids[0]), ids[0])
    for user in ("ann", "bob", "bob", "eve"):
        pool.submit(name, user=user)


def test_items_behind_a_waiter_leave_room_in_their_stage(pool: MachineDriver) -> None:
    """Otherwise an item that awaits another item of its pipeline would wait for its own line, and block all users."""
    stages = [PipelineStage(task="work"), PipelineStage(task="chat", buffer=2)]
    position = PipelinePosition(definition=PipelineDefinition(name="talk", stages=stages), stage=1)
    pool.attach()
    head, _ = [pool.submit("chat", user="ann", pipeline=position) for _ in range(2)]
    with pytest.raises(errors.QuotaExceeded):
        pool.submit("chat", user="ann", pipeline=position)
    frame = ExecutorFrame()
    frame.waits.attempts.add(id=head, attempt=1, waits_for=["child"])
    pool.send("w1", frame)
    for user in ("ann", "ann", "bob"):
        pool.submit("chat", user=user, pipeline=position)


def test_a_long_line_in_the_next_stage_holds_back_only_its_user(pool: MachineDriver) -> None:
    """That user's items continue once the refused one has been accepted."""
    first, second = [pool.submit("line", user="ann") for _ in range(2)]
    pool.attach()
    assert pool.finish() == first
    held = pool.submit("line", user="ann")
    pool.turn(lambda: pool.machine.on_forward_failed(first, errors.QuotaExceeded("a long line")))
    others = [pool.submit("line", user="bob") for _ in range(2)]
    assert [pool.finish() for _ in range(3)] == [second, *others]
    assert "long line" in pool.machine.waiting_reason(pool.machine.table.entries[held], 0, 0)
    pool.turn(lambda: pool.machine.on_forwarded(first, "next", was_cancelled=False))
    pool.wait(1)
    assert pool.finish() == held


def test_the_background_queue_is_rate_limited() -> None:
    """Free slots do not raise the rate."""
    pool = MachineDriver(background_per_s=2)
    pool.attach(slots=100)
    tasks = [pool.submit(priority="P6") for _ in range(20)]
    for _ in range(30):
        pool.wait(0.1)
    assert len(pool.assigned) == 7
    assert "limited to 2 tasks per second" in pool.reason(tasks[-1])


def test_reserved_slots_and_dedicated_instances_are_for_p0() -> None:
    """P0 uses the dedicated instance first, then the reserved slot."""
    pool = MachineDriver(reserved_slots=2)
    pool.attach("shared", 3)
    pool.attach("voice", 1, is_dedicated=True)
    tasks = [pool.submit(priority="P1") for _ in range(3)]
    assert "reserved for P0" in pool.reason(tasks[2])
    assert [pool.holder(pool.submit(priority="P0")) for _ in range(2)] == ["voice", "shared"]


def test_three_runs_with_exponential_backoff_then_a_dead_letter(pool: MachineDriver) -> None:
    """Every attempt keeps its error."""
    pool.attach()
    task = pool.submit()
    for delay_s in (1, 2):
        pool.finish("FAILED", error=f"error {delay_s}")
        pool.wait(delay_s * 0.99)
        assert not pool.assigned
        pool.wait(delay_s * 0.27)
    pool.finish("LOST", error="segfault")
    assert pool.stored[task].state == FAILED
    assert [attempt.error for attempt in pool.stored[task].attempts] == ["error 1", "error 2", "segfault"]


def test_serial_order_survives_retries_and_a_slower_clock(pool: MachineDriver) -> None:
    """A retry keeps the head of the line, and a delayed task does not block it."""
    pool.attach(slots=5)
    pool.submit("chat", user="ann", delay_s=1000)
    tasks = [pool.submit("chat", user="ann") for _ in range(4)]
    pool.finish("FAILED")
    pool.clock.step_wall(-3)
    pool.restart()
    pool.attach(slots=5)
    assert tasks[0] in pool.reason(tasks[1])
    pool.wait(5)
    assert [(len(pool.assigned), pool.finish()) for _ in tasks] == [(1, task) for task in tasks]


def test_cancellation_and_deadlines(pool: MachineDriver) -> None:
    """A waiting task ends at once, and a running one when its instance reports."""
    pool.attach()
    running, waiting, hurried = pool.submit(), pool.submit(), pool.submit(deadline_s=4)
    assert pool.turn(lambda: pool.machine.cancel(waiting), waiting).state == CANCELLED
    assert pool.turn(lambda: pool.machine.cancel(running)).state == RUNNING
    assert pool.last.frames["w1"].cancels[0].task_id == running
    pool.wait(1)
    pool.finish("CANCELLED")
    assert pool.assigned[0].timeout_s == 3
    pool.wait(3)
    pool.finish("TIMED_OUT")
    assert [pool.stored[task].state for task in (running, hurried)] == [CANCELLED, EXPIRED]


def test_a_task_that_cannot_run_blocks_no_other(pool: MachineDriver) -> None:
    """It also says why it waits."""
    pool.attach("old", names=("work",))
    pool.attach("new", is_draining=True)
    stuck, other = pool.submit("second"), pool.submit("work")
    assert pool.finish() == other
    assert pool.reason(stuck) == "no instance can take it: new: draining"


@pytest.mark.parametrize(
    ("fields", "kind", "message"),
    [
        ({"name": "nope"}, errors.UnknownTask, "known tasks: chat"),
        ({"delay_s": math.nan}, errors.InvalidRequest, "delay_s is nan"),
        ({"delay_s": 2, "deadline_s": 1}, errors.InvalidRequest, "more than delay_s"),
        ({"name": "chat"}, errors.InvalidRequest, "with a user"),
        ({"user": SYSTEM_PREFIX}, errors.InvalidRequest, "reserved"),
        ({"priority": "P6"}, errors.QueueFull, "queue background"),
    ],
)
def test_bad_submissions_get_typed_errors(fields: dict[str, Any], kind: type[Exception], message: str) -> None:
    """Nothing is stored, and a full queue does not affect the others."""
    pool = MachineDriver(waiting_max=1)
    pool.submit(priority="P6")
    with pytest.raises(kind, match=message):
        pool.submit(**fields)
    pool.submit()
    assert len(pool.stored) == 2
