"""Schedules, which turns of Ann write."""

from __future__ import annotations

from copy import copy
from datetime import UTC, datetime
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import OutboxMessage
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.apps.schedules.model import define, time_after
from coordinator.common.model.errors import InvalidArguments, QueueFull, Refused
from coordinator.common.model.keys import SCHEDULE_PREFIX, SCHEDULES_MAX, TIMER_PREFIX
from coordinator.fleet.tasks.model import CLASSES, parse_priority
from tests.support.drivers.owner import DAY_S, Fleet
from tests.unit.worker_agent.tasks.owner.test_retention import listed
from worker_agent.tasks.owner.machine import Owner


class Schedules(Fleet):
    """Turns run `second`, and the schedule "beat" runs `work`."""

    def __init__(self) -> None:
        super().__init__()
        self.attach(slots=5)

    def commit(self, **definitions: ScheduleDefinition | None) -> str:
        """Run a turn that writes or deletes schedules, and return its error."""
        turn = self.submit("second", user="ann")
        values = {name: each.SerializeToString() if each else b"" for name, each in definitions.items()}
        self.assigned[-1].finish(write={"changes": {"schedules": values}})
        return self.task(turn).error

    def schedule(self, arguments: dict[str, int] | None = None, **options: Any) -> None:
        assert not self.commit(beat=define("work", arguments, **options))

    def until_due(self, every_s: float) -> None:
        timing, now_ms = define("work", None, every_s=every_s).timing, self.clock.wall_ms()
        self.wait((time_after("ann", "beat", timing, now_ms) - now_ms) / 1000)

    def runs(self, seconds: int, step_s: int = 10) -> int:
        """Finish each run soon after it starts, and count them."""
        count = 0
        for _ in range(seconds // step_s):
            self.wait(step_s)
            count += bool(self.assigned and self.finish())
        return count


@pytest.fixture
def fleet() -> Schedules:
    return Schedules()


def test_a_schedule_runs_once_after_an_outage(fleet: Schedules) -> None:
    """A new owner finds it, and ten missed times count as one."""
    fleet.schedule(every_s=3600)
    fleet.worker.holds_jobs = True
    fleet.until_due(3600)
    fleet.wait(9 * 3600)
    fleet.failover()
    assert (fleet.runs(3000), fleet.runs(3600)) == (1, 1)


def test_repeating_the_call_postpones_nothing(fleet: Schedules) -> None:
    """Turns come more often than the schedule is due."""
    runs = 0
    for _ in range(30):
        fleet.schedule(every_s=100)
        runs += fleet.runs(10)
    assert runs == 3


def test_a_refused_run_is_submitted_later_with_the_newest_definition(fleet: Schedules) -> None:
    """A full queue costs neither the run nor a replacement made meanwhile."""
    fleet.refusal = QueueFull("full")
    fleet.schedule({"n": 1}, every_s=3600)
    fleet.until_due(3600)
    fleet.schedule({"n": 2}, every_s=3600)
    fleet.refusal = None
    fleet.wait(60)
    assert [each.assignment.arguments for each in fleet.assigned] == ['{"n":2}']


def test_a_deleted_schedule_does_not_submit_its_refused_run(fleet: Schedules) -> None:
    """Its rows go too."""
    fleet.refusal = QueueFull("full")
    fleet.schedule(every_s=60)
    fleet.wait(100)
    fleet.commit(beat=None)
    fleet.refusal = None
    assert not fleet.runs(100)
    fleet.sweep(DAY_S)
    assert not fleet.worker.rows.users("", 1)


def dead_letters(fleet: Fleet) -> list[str]:
    found = listed(fleet, only_dead_letters=True)
    assert fleet.metrics()["dead_letters"] == fleet.metrics()["tasks_unstartable"] == len(found)
    return found


def test_a_reminder_with_invalid_arguments_is_a_dead_letter(fleet: Schedules, caplog: pytest.LogCaptureFixture) -> None:
    """It is logged without the arguments, outlasts a failover, and runs when it is redriven."""
    fleet.refusal = InvalidArguments("1234 is wrong")
    fleet.schedule({"n": 1234}, at=datetime(2000, 1, 1, tzinfo=UTC))
    fleet.failover()
    (dead,) = dead_letters(fleet)
    assert fleet.task(dead).error == "InvalidArguments: 1234 is wrong"
    assert [each.replace(dead, "ID") for each in caplog.messages] == [
        "cannot start task 'work' (schedule 'beat') for user 'ann', so it is a dead letter; "
        "see `clusterctl tasks show ID`"
    ]

    fleet.refusal = None
    fleet.on_task(Owner.redrive, dead)
    assert fleet.assigned[0].assignment.arguments == '{"n":1234}'
    assert (fleet.runs(100), fleet.states(dead), dead_letters(fleet)) == (1, "succeeded", [])


def test_refused_runs_in_a_row_share_one_dead_letter(fleet: Schedules) -> None:
    """Another takes its place if it is dropped. The schedule goes on after a rollback."""
    fleet.refusal = InvalidArguments("no")
    fleet.schedule(every_s=100)
    assert not fleet.runs(1000)
    (first,) = dead_letters(fleet)
    fleet.on_task(lambda owner, tenant, row: owner.retention.delete(tenant, row), first)
    assert not fleet.runs(1000)
    (second,) = dead_letters(fleet)
    fleet.refusal = None
    assert (fleet.runs(1000), dead_letters(fleet)) == (10, [second])


@pytest.mark.parametrize(("name", "runs"), [("chat", ["chat"]), ("line", ["work", "second"])])
def test_a_run_whose_task_is_gone_can_be_redriven_once_it_is_back(fleet: Schedules, name: str, runs: list[str]) -> None:
    """It then has the task's or the pipeline's real definition."""
    at = datetime.fromtimestamp(fleet.clock.wall_ms() // 1000 + 60, UTC)
    assert not fleet.commit(beat=define(name, None, at=at))
    full_catalog = copy(fleet.catalog)
    fleet.catalog = copy(full_catalog)
    del (fleet.catalog.pipelines if name == "line" else fleet.catalog.tasks)[name]
    fleet.deploy()
    fleet.wait(61)
    (dead,) = dead_letters(fleet)
    assert fleet.task(dead).error == f"UnknownTask: unknown task {name!r}"
    with pytest.raises(Refused, match="still cannot start"):
        fleet.on_task(Owner.redrive, dead)

    fleet.catalog = full_catalog
    fleet.deploy()
    fleet.on_task(Owner.redrive, dead)
    assert fleet.task(dead).serial == (name == "chat")
    for each in runs:
        assert fleet.assigned[0].assignment.name == each
        fleet.finish()
    assert (fleet.states(dead), dead_letters(fleet)) == ("succeeded", [])


def test_a_redrive_does_not_get_past_a_new_guard(fleet: Schedules) -> None:
    fleet.catalog = copy(fleet.catalog)
    fleet.catalog.tasks["work"].traits.is_guarded = True
    fleet.deploy()
    fleet.schedule(at=datetime(2000, 1, 1, tzinfo=UTC))
    (dead,) = dead_letters(fleet)
    with pytest.raises(Refused, match="still cannot start"):
        fleet.on_task(Owner.redrive, dead)
    assert dead_letters(fleet) == [dead]


def test_committed_work_that_is_refused_on_arrival_is_a_dead_letter(fleet: Schedules) -> None:
    """A delayed child and an item's next stage name a task that has become a resident program."""
    item = fleet.submit("line", user="ann")
    fleet.catalog = copy(fleet.catalog)
    fleet.catalog.tasks["second"].resident_memory_mb = 100
    fleet.deploy()
    fleet.finish()
    assert (fleet.states(item), len(dead_letters(fleet))) == ("failed", 1)

    child = TaskSubmission(name="second", user="ann", idempotency_key="later", delay_s=60, is_committed=True)
    child.id = fleet.worker.node.context.new_task_id(child)
    for _ in range(2):  # A sender repeats its message until it has the reply.
        fleet.worker.owner.inbox.apply(OutboxMessage(submission=child))
        fleet.settle()
    assert (fleet.states(child.id), len(dead_letters(fleet))) == ("failed", 2)


def test_a_run_that_expired_unstarted_is_submitted_again(fleet: Schedules) -> None:
    """The pool was down for longer than the time to live."""
    fleet.schedule(every_s=DAY_S)
    fleet.kill()
    fleet.until_due(DAY_S)
    fleet.wait(DAY_S + 1)
    fleet.attach()
    assert fleet.runs(3600) == 1


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_redriven_run_holds_back_its_schedule(fleet: Schedules, is_deleted: bool) -> None:
    """It does so even if the name is created again afterwards."""
    fleet.schedule(every_s=10)
    fleet.until_due(10)
    dead = fleet.finish("REJECTED")
    if is_deleted:
        fleet.commit(beat=None)
    fleet.on_task(Owner.redrive, dead)
    fleet.schedule(every_s=10)
    fleet.wait(50)
    assert (len(fleet.assigned), fleet.finish(), fleet.runs(30)) == (1, dead, 3)


def test_a_redrive_is_refused_beside_an_unfinished_run(fleet: Schedules) -> None:
    """It is allowed as soon as that has ended, before the schedule's next visit."""
    fleet.schedule(every_s=3600)
    fleet.until_due(3600)
    dead = fleet.finish("REJECTED")
    fleet.until_due(3600)
    with pytest.raises(Refused, match="unfinished run"):
        fleet.on_task(Owner.redrive, dead)
    fleet.worker.holds_jobs = True
    fleet.finish()
    fleet.on_task(Owner.redrive, dead)


def test_redriving_a_one_time_run_does_not_renew_its_schedule(fleet: Schedules) -> None:
    """Nor does a turn that repeats the call meanwhile. It is forgotten after a day."""
    at = datetime.fromtimestamp(fleet.clock.wall_ms() // 1000, UTC)
    fleet.schedule(at=at)
    fleet.on_task(Owner.redrive, fleet.finish("REJECTED"))
    fleet.schedule(at=at)
    assert fleet.runs(500) == 1
    fleet.wait(DAY_S)
    assert not any(fleet.worker.rows.keys("ann", 1, each) for each in (TIMER_PREFIX, SCHEDULE_PREFIX))


def test_a_users_schedules_are_limited_in_rate_and_number(fleet: Schedules) -> None:
    """A replacement counts too. A schedule can still be repeated, and slow ones added."""
    fast, slow = (define("work", None, every_s=each) for each in (1, 30 * DAY_S))
    assert [bool(fleet.commit(**{name: fast})) for name in "aabcd"] == [False] * 4 + [True]
    assert not fleet.commit(**{f"slow{number}": slow for number in range(SCHEDULES_MAX - 3)})
    assert "times a minute" in fleet.commit(slow0=fast)
    assert str(SCHEDULES_MAX) in fleet.commit(extra=slow)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_schedule_goes_on_after_the_clock_is_corrected(fleet: Schedules, restarts: bool) -> None:
    """The clock is ten minutes ahead for a while. Its owner sees it go back, or only hears of that from the leader."""
    fleet.schedule(every_s=10)
    fleet.clock.step_wall(600)
    assert fleet.runs(50) == 5
    reached_ms = fleet.clock.wall_ms()
    fleet.clock.step_wall(-600)
    if restarts:
        fleet.failover()
        fleet.worker.node.on_clock_set_back(reached_ms)
    fleet.settle()
    assert fleet.runs(1000) == 100


def test_a_time_that_ran_early_is_not_repeated(fleet: Schedules) -> None:
    """The clock steps over an hourly schedule's time, and back."""
    fleet.schedule(every_s=3600)
    fleet.until_due(3600)
    fleet.finish()
    fleet.wait(3300)
    fleet.clock.step_wall(600)
    assert fleet.runs(10) == 1
    fleet.clock.step_wall(-600)
    assert (fleet.runs(3000), fleet.runs(1000)) == (0, 1)


@pytest.mark.parametrize(
    ("options", "declared", "expected"),
    [
        ({"every_s": 60}, "", "P5"),
        ({"every_s": 60}, "P2", "P2"),
        ({"every_s": 60, "priority": "P1"}, "P6", "P1"),
        ({"at": datetime(2000, 1, 1, tzinfo=UTC)}, "", "P2"),
    ],
)
def test_recurring_runs_are_p5_unless_the_author_says_otherwise(
    fleet: Schedules, options: dict[str, Any], declared: str, expected: str
) -> None:
    """The schedule's class comes first, and then the task's."""
    fleet.worker.node.context.catalog.tasks["work"].priority = parse_priority(declared)
    fleet.schedule(**options)
    fleet.wait(60)
    assert [CLASSES[each.assignment.priority].name for each in fleet.assigned] == [expected]


@pytest.mark.parametrize("has_failed_over", [False, True])
def test_a_message_behind_a_serial_heartbeat_does_not_wait_for_all_heartbeats(has_failed_over: bool) -> None:
    """The heartbeat must run first, so it is dispatched in the message's class."""
    fleet = Fleet()
    heartbeats = [fleet.submit("chat", "P5", user=user) for user in ("bob", "cy", "ann")]
    message = fleet.submit("chat", user="ann")
    fleet.submit("chat", "P5", user="ann")
    if has_failed_over:
        fleet.failover()
    fleet.attach()
    assert CLASSES[fleet.assigned[0].assignment.priority].name == "P2"  # Threads and sandboxes go by this.
    assert [fleet.finish(), fleet.finish()] == [heartbeats[-1], message]


def test_a_heartbeat_that_was_running_when_a_message_came_is_retried_in_its_class() -> None:
    fleet = Fleet()
    fleet.attach()
    heartbeat = fleet.submit("chat", "P5", user="ann")
    fleet.submit("chat", user="ann")
    fleet.finish("RELEASED")
    retry = fleet.assigned[0].assignment
    assert (retry.task_id, CLASSES[retry.priority].name) == (heartbeat, "P2")
