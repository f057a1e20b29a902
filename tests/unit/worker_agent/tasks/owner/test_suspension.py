"""A suspended user's tasks and schedules, over days."""

import pytest

from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition, TaskTraits
from coordinator.common.model.errors import UserSuspended
from tests.support.drivers.owner import DAY_S, POOL, Fleet
from tests.unit.worker_agent.tasks.owner.test_schedules import Schedules


def suspend(fleet: Fleet, is_suspended: bool = True) -> None:
    fleet.worker.owner.suspension.set_suspended(fleet.worker.owner.tenant("ann"), is_suspended)
    fleet.settle()


def test_a_trait_and_not_a_name_refuses_a_task(fleet: Fleet) -> None:
    """An application's task may be named like that of a channel, and is then held like any other."""
    lookalike = TaskDefinition(name="channels.mine.receive", pool=POOL)
    declared = TaskDefinition(name="inbound", pool=POOL, traits=TaskTraits(is_refused_while_suspended=True))
    fleet.catalog = Catalog(tasks={each.name: each for each in (lookalike, declared)})
    fleet.deploy()
    suspend(fleet)
    assert fleet.states(fleet.submit(lookalike.name, user="ann")) == "waiting"
    with pytest.raises(UserSuspended):
        fleet.submit(declared.name, user="ann")


def test_tasks_outlast_their_time_to_live_and_keep_their_order(fleet: Fleet) -> None:
    """Queued, delayed and new tasks wait through a failover, ask for no slot, and delay nobody. A deadline holds."""
    first, second = (fleet.submit("chat", user="ann") for _ in range(2))
    delayed, urgent = fleet.submit(user="ann", delay_s=60), fleet.submit(user="ann", deadline_s=600)
    suspend(fleet)
    third = fleet.submit("chat", user="ann")
    assert fleet.metrics()["queue_depth"] == 0
    fleet.attach()
    for _ in range(2):
        fleet.wait(120)
        fleet.wait(DAY_S)
        fleet.failover()
    assert fleet.submit(user="bob") == fleet.finish()
    assert (fleet.assigned, fleet.states(first, delayed, urgent)) == ([], "waiting waiting expired")
    fleet.wait(3_599)
    suspend(fleet, False)
    fleet.wait(2)
    finished = [fleet.finish() for _ in range(4)]
    assert [each for each in finished if each != delayed] == [first, second, third]


def test_a_running_task_is_told_to_leave_and_a_sleeper_stays_asleep(fleet: Fleet) -> None:
    fleet.attach(slots=2)
    sleeper = fleet.submit(user="ann")
    fleet.assigned[0].suspend(60)
    running = fleet.submit(user="ann")
    suspend(fleet)
    assert fleet.assigned[0].news.must_leave
    fleet.finish("RELEASED")
    fleet.wait(DAY_S)
    assert not fleet.assigned
    suspend(fleet, False)
    assert {fleet.finish(), fleet.finish()} == {sleeper, running}


def test_a_schedule_runs_once_for_all_the_times_that_it_has_missed() -> None:
    fleet = Schedules()
    fleet.schedule(every_s=3600)
    suspend(fleet)
    fleet.until_due(3600)
    fleet.wait(9 * 3600)
    fleet.failover()
    assert not fleet.worker.owner.table.entries
    suspend(fleet, False)
    assert (fleet.runs(3000), fleet.runs(3600)) == (1, 1)
