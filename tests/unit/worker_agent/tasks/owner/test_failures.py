"""What uses up an attempt, and how a task waits out an outage or a pause, in virtual time."""

from __future__ import annotations

from collections import Counter

import pytest

from coordinator.api.v1.journal_pb2 import CrashGroup
from coordinator.api.v1.task_pb2 import (
    ListTasksRequest,
    ListTasksResponse,
    TaskOutput,
    TaskState,
    TaskUpdate,
)
from coordinator.common.model.errors import Refused
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks import differences
from tests.support.drivers.owner import DAY_S, POOL, Fleet
from worker_agent.tasks.owner import views
from worker_agent.tasks.owner.lifecycle import RUNNING, WAITING
from worker_agent.tasks.owner.listing import list_tasks
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.subscribers import Subscriber

FAULT = "the model endpoint at llm.example returned HTTP 503"
ERROR = f"ModelOutage: {FAULT}: cannot answer a secret prompt"
DIFFERENCE = "step 'send' was not repeated"


def run_outage(fleet: Fleet, duration_s: int) -> int:
    """Fail every attempt for a time, and return how many there were."""
    count = 0
    for _ in range(duration_s):
        while fleet.assigned:
            fleet.finish("OUTAGE", error=ERROR)
            count += 1
        fleet.wait(1)
    return count


def until_assigned(fleet: Fleet) -> int:
    """Return the seconds that pass until an attempt runs."""
    for waited_s in range(4_000):
        if fleet.assigned:
            return waited_s
        fleet.wait(1)
    raise AssertionError("no attempt starts")


def lose(fleet: Fleet) -> None:
    fleet.kill()
    fleet.attach()


# Attempts


def test_attempts_count_from_the_last_finished_step(fleet: Fleet) -> None:
    """A task that keeps getting further never runs out of them, even if the step shares the last write."""
    fleet.attach()
    task = fleet.submit(attempts_max=2)
    for _ in range(5):
        fleet.finish("FAILED", write={"is_progress": True})
        until_assigned(fleet)
    fleet.finish("FAILED")
    assert fleet.states(task) == "failed"


def test_a_final_result_is_not_retried(fleet: Fleet) -> None:
    """A step that has outlasted the timeout must not start again."""
    fleet.attach()
    task = fleet.submit()
    fleet.finish("TIMED_OUT", is_final=True, error="too slow")
    assert (fleet.states(task), fleet.task(task).error) == ("failed", "too slow")


def test_only_repeated_losses_without_progress_use_an_attempt(fleet: Fleet) -> None:
    """By then the task may be the cause."""
    fleet.attach()
    task = fleet.submit(attempts_max=1)
    for _ in range(2):
        fleet.assigned[0].write(is_progress=True)
        for _ in range(3):
            lose(fleet)
    assert fleet.states(task) == "running"
    lose(fleet)
    assert fleet.states(task) == "failed"


def test_a_task_that_keeps_killing_its_worker_is_a_dead_letter_that_names_memory(fleet: Fleet) -> None:
    fleet.attach()
    task = fleet.submit(attempts_max=3)
    for _ in range(6):
        assert fleet.states(task) == "running"
        lose(fleet)
    assert (fleet.states(task), fleet.task(task).failures) == ("failed", 3)
    assert "memory" in fleet.task(task).error


def test_a_task_that_keeps_stalling_its_machine_is_a_dead_letter(fleet: Fleet) -> None:
    """Its owner is on that machine too. So the instance gives up first, and the next owner has no record of a start."""
    instance = fleet.attach()
    task = fleet.submit(attempts_max=3)
    for _ in range(6):
        assert fleet.states(task) == "running"
        instance.is_frozen = True
        fleet.clock.advance(fleet.settings.lease_s + 1)
        instance.holder.check()
        instance.is_frozen = False
        fleet.failover()
    assert (fleet.states(task), fleet.task(task).failures) == ("failed", 3)
    assert "memory" in fleet.task(task).error


@pytest.mark.parametrize(("is_idle", "crashes"), [(True, 4), (False, 1)])
def test_a_crash_of_a_waiter_is_a_loss(fleet: Fleet, is_idle: bool, crashes: int) -> None:
    """Another task of its process is the likelier cause."""
    fleet.attach()
    task = fleet.submit(attempts_max=1)
    for _ in range(crashes):
        if is_idle:
            fleet.assigned[0].idle()
        fleet.finish("CRASHED")
    assert fleet.states(task) == "failed"


def test_a_crash_among_others_uses_no_attempt_until_the_task_is_alone(fleet: Fleet) -> None:
    """Each retry starts at once, and its group outlasts its owner."""
    fleet.attach()
    task = fleet.submit(attempts_max=1)
    for size in (75, 19, 5, 2):
        group = CrashGroup(id=f"of {size}", size=size)
        fleet.finish("CRASHED", crash_group=group)
        retry = fleet.assigned[0].assignment
        assert (retry.crash_group, retry.isolate) == (group, False)
        fleet.failover()
    fleet.finish("CRASHED", crash_group=CrashGroup(id="last", size=1))
    assert fleet.assigned[0].assignment.isolate
    fleet.finish("CRASHED")
    assert fleet.states(task) == "failed"


# Outages


def test_every_turn_completes_in_order_soon_after_a_long_outage(fleet: Fleet) -> None:
    """It outlasts their time to live and their owner. They return over half a minute, and use no attempt."""
    fleet.attach(slots=20)
    users = [f"user{number}" for number in range(40)]
    turns = [[fleet.submit("chat", "P1", user=user, attempts_max=1) for user in users] for _ in range(2)]
    tries = run_outage(fleet, 290)
    fleet.failover()
    assert tries + run_outage(fleet, 160) < 30 * len(users)
    assert [fleet.metrics()[name] for name in ("queue_depth", "tasks_throttled")] == [
        0,
        len(users) - len(fleet.assigned),
    ]
    finished_s = {}
    for second in range(31):
        while fleet.assigned:
            finished_s[fleet.finish()] = second
        fleet.wait(1)
    order = list(finished_s)
    assert all(order.index(first) < order.index(second) for first, second in zip(*turns, strict=True))
    assert max(Counter(finished_s[each] for each in turns[0]).values()) <= len(users) // 5
    assert not fleet.stats().instances[0].excluded_reason


def test_an_outage_of_over_an_hour_fails_with_its_cause(fleet: Fleet) -> None:
    """The hour counts from the last finished step, and a redrive gets another."""
    fleet.attach()
    task = fleet.submit()
    run_outage(fleet, 3_000)
    until_assigned(fleet)
    fleet.assigned[0].write(is_progress=True)
    run_outage(fleet, 3_590)
    assert fleet.states(task) != "failed"
    run_outage(fleet, 45)
    assert (fleet.states(task), ERROR in fleet.task(task).error) == ("failed", True)


def test_a_providers_delay_is_honoured_if_it_fits_into_the_hour(fleet: Fleet) -> None:
    """There is no point in waiting for a longer one."""
    fleet.attach()
    task = fleet.submit()
    fleet.finish("OUTAGE", error=ERROR, retry_after_s=100)
    assert 100 <= until_assigned(fleet) <= 116
    fleet.finish("OUTAGE", error=ERROR, retry_after_s=DAY_S)
    assert (fleet.states(task), "86400 s" in fleet.task(task).error) == ("failed", True)


def test_a_deadline_ends_an_outage(fleet: Fleet) -> None:
    """The error has the cause."""
    fleet.attach()
    task = fleet.submit(deadline_s=20)
    run_outage(fleet, 21)
    assert (fleet.states(task), FAULT in fleet.task(task).error) == ("expired", True)


def test_retries_leave_half_of_the_slots_to_others_and_are_no_demand(fleet: Fleet) -> None:
    """One that gets further makes room for the next. A pool without instances needs one, though."""
    fleet.attach(slots=4)
    for number in range(10):
        fleet.submit(user=f"user{number}")
    run_outage(fleet, 1)
    assert (len(fleet.assigned), fleet.metrics()["queue_depth"], fleet.metrics()["throttled_slots"]) == (2, 0, 2)
    assert fleet.submit(user="user0") == fleet.assigned[-1].finish()
    fleet.assigned[0].write(is_progress=True)
    assert len(fleet.assigned) == 3
    fleet.kill()
    assert fleet.metrics()["queue_depth"] == 7


@pytest.mark.parametrize("after", [TaskOutput(), None])
def test_callers_are_told_of_an_outage_once(fleet: Fleet, after: TaskOutput | None) -> None:
    """So are those in line behind it. A provider's message is left out, and a user's token gets no cause."""
    fleet.attach()
    tasks = [fleet.submit("chat", user="ann") for _ in range(2)]
    woken: list[Subscriber] = []
    for task in tasks:
        fleet.worker.owner.follow_task(*fleet.worker.owner.find(task), after=after, wake=woken.append).pull(
            TaskUpdate()
        )
    told: list[str] = []
    for _ in range(3):
        until_assigned(fleet)
        fleet.finish("OUTAGE", error=ERROR, provider_fault=FAULT)
        while woken:
            woken.pop(0).pull(update := TaskUpdate())
            told += filter(None, [update.waiting_reason])
    assert told == [fleet.reason(task) for task in tasks]
    assert all("waits for a provider" in each and each.endswith(FAULT) for each in told)
    redacted = views.for_user(views.publish(fleet.task(tasks[0]))).waiting_reason
    assert redacted == "it waits for a provider, and is retried for up to an hour"


@pytest.mark.parametrize("outcome", ["OUTAGE", "PAUSED"])
@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_parents_caller_is_told_why_its_child_waits(fleet: Fleet, outcome: str, is_suspended: bool) -> None:
    """The parent may wait in memory or on disk."""
    fleet.attach(slots=2)
    parent, woken = fleet.submit(user="ann"), list[Subscriber]()
    fleet.worker.owner.follow_task(*fleet.worker.owner.find(parent), after=None, wake=woken.append).on_change()
    child = fleet.assigned[0].child()
    if is_suspended:
        fleet.assigned[0].suspend(children=[child])
    else:
        fleet.assigned[0].ask(result_of=child)
    fleet.assigned[-1].finish(outcome, error=ERROR)
    woken[0].pull(update := TaskUpdate())
    assert update.waiting_reason == fleet.reason(parent) == f"it awaits task {child}: {fleet.reason(child)}"


# Pauses


def test_a_paused_task_lets_the_next_one_run_and_waits_without_limit(fleet: Fleet) -> None:
    """It is tried again with backoff, and told how often it was paused."""
    fleet.attach(app_version="bad")
    paused, second = (fleet.submit("chat", "P1", user="ann", attempts_max=1) for _ in range(2))
    fleet.finish("PAUSED", difference={"summary": DIFFERENCE})
    assert ("paused" in fleet.reason(paused), DIFFERENCE in fleet.reason(paused)) == (True, True)
    assert fleet.finish() == second
    delays_s = []
    for pauses in range(1, 14):
        delays_s.append(until_assigned(fleet))
        assert fleet.assigned[0].assignment.pauses == pauses
        fleet.finish("PAUSED", difference={"summary": DIFFERENCE})
        fleet.failover()
        assert fleet.submit("chat", user="ann") == fleet.finish()
    assert (delays_s[0], 480 <= delays_s[-1] <= 600) == (1, True)
    fleet.kill()
    fleet.wait(DAY_S)
    fleet.attach(app_version="bad")
    assert fleet.finish() == paused


def listed_as(fleet: Fleet, state: TaskState.ValueType) -> list[tuple[str, bool]]:
    """Return the id of each task that is listed in a state, and whether it is paused."""
    page = ListTasksResponse()
    for _ in list_tasks([fleet.worker.owner], ListTasksRequest(states=[state]), scope=Scope(), page=page):
        pass
    return [(each.id, each.is_paused) for each in page.tasks]


def test_a_task_is_shown_as_paused_until_a_retry_has_got_past_the_difference(fleet: Fleet) -> None:
    fleet.attach()
    task = fleet.submit("chat", user="ann")
    fleet.finish("PAUSED", difference={"summary": DIFFERENCE})
    until_assigned(fleet)
    assert (fleet.task(task).state, DIFFERENCE in fleet.reason(task)) == (WAITING, True)
    assert (listed_as(fleet, WAITING), listed_as(fleet, RUNNING)) == ([(task, True)], [])

    fleet.assigned[0].report(has_replayed=True)
    fleet.failover()
    assert (fleet.task(task).state, fleet.reason(task)) == (RUNNING, "")
    assert (listed_as(fleet, WAITING), listed_as(fleet, RUNNING)) == ([], [(task, False)])


@pytest.mark.parametrize("failover", ["never", "before", "after"])
def test_a_rollback_resumes_a_paused_task_at_once_on_the_restored_instance(fleet: Fleet, failover: str) -> None:
    """The instances with the bad version are still there, and have the only free slots at first."""
    for name in ("w1", "w2"):
        fleet.attach(name, app_version="bad")
    task = fleet.submit("chat", user="ann")
    fleet.finish("PAUSED")
    if failover == "before":
        fleet.failover()
    fleet.attach("w3", slots=0, app_version="good")
    assert not fleet.assigned
    if failover == "after":
        fleet.worker.is_stalled = True
    fleet.attach("w3", app_version="good")
    if failover == "after":
        fleet.failover()
    assert [(each.task_id, fleet.holder(task)) for each in fleet.assigned] == [(task, "w3")]


EDITED_PROMPT = {"summary": "a model call differs", "can_keep_reply": True}


@pytest.mark.parametrize("is_running", [False, True])
def test_a_task_that_may_keep_its_replies_is_tried_at_once_and_told_so_once(fleet: Fleet, is_running: bool) -> None:
    """It has been paused so often that its next retry is minutes away. One that is being retried makes way."""
    fleet.attach()
    task = fleet.submit("chat", user="ann")
    for _ in range(12):
        fleet.finish("PAUSED", difference=EDITED_PROMPT)
        until_assigned(fleet)
    difference_id = fleet.task(task).difference.id
    if not is_running:
        fleet.finish("PAUSED", difference=EDITED_PROMPT)
    fleet.on_task(Owner.keep_replies, task)
    if is_running:
        assert fleet.assigned[0].news.must_yield
        fleet.finish("PAUSED", difference=EDITED_PROMPT)
        assert until_assigned(fleet) == 1

    for accepted in [difference_id], []:  # The first replay records what it has covered.
        assert fleet.assigned[0].assignment.accepted_differences == accepted
        fleet.assigned[0].suspend(60)
        fleet.failover()
        fleet.on_task(Owner.keep_replies, task)  # A caller may repeat its request.
        assert until_assigned(fleet) >= 59


def test_an_acceptance_does_not_reach_code_that_was_deployed_after_it(fleet: Fleet) -> None:
    """The operator has not seen that code's requests, and has to accept again."""
    fleet.attach(app_version="monday")
    task = fleet.submit("chat", user="ann")
    fleet.finish("PAUSED", difference=EDITED_PROMPT)
    fleet.attach(slots=0, app_version="monday")
    fleet.on_task(Owner.keep_replies, task)
    fleet.attach(app_version="tuesday")
    until_assigned(fleet)
    assert not fleet.assigned[0].assignment.accepted_differences

    fleet.finish("PAUSED", difference=EDITED_PROMPT)
    fleet.on_task(Owner.keep_replies, task)
    assert fleet.assigned[0].assignment.accepted_differences == [fleet.task(task).difference.id]


def test_a_sleeping_task_may_keep_its_replies_before_it_is_paused(fleet: Fleet) -> None:
    """It is replayed at once by the version that the pool runs, and only once."""
    difference_id = differences.difference_id("chat", "an edit")
    fleet.attach(app_version="monday")
    task = fleet.submit("chat", user="ann")
    fleet.assigned[0].write(steps=[b"a step"])
    fleet.assigned[0].suspend(86_400)
    fleet.attach(app_version="tuesday")
    fleet.on_task(Owner.keep_replies_ahead, task, differences.difference_id("ship", "an edit"))
    assert not fleet.assigned

    fleet.on_task(Owner.keep_replies_ahead, task, difference_id)
    assert fleet.assigned[0].assignment.accepted_differences == [difference_id]
    fleet.assigned[0].suspend(86_400)
    fleet.on_task(Owner.keep_replies_ahead, task, difference_id)
    assert not fleet.assigned


def test_only_a_pause_at_a_model_call_can_be_ended_with_its_reply(fleet: Fleet) -> None:
    fleet.attach()
    task = fleet.submit("chat", user="ann")
    with pytest.raises(Refused, match="is not paused; see"):
        fleet.on_task(Owner.keep_replies, task)
    fleet.finish("PAUSED", difference={"summary": DIFFERENCE})
    with pytest.raises(Refused, match="is not paused by an edited model call"):
        fleet.on_task(Owner.keep_replies, task)
    assert not fleet.task(task).accepted_differences


@pytest.mark.parametrize("rival", ["earlier message", "later message", "version"])
def test_the_retry_of_a_paused_task_is_asked_to_make_way(fleet: Fleet, rival: str) -> None:
    """Its patience may be ten minutes."""
    fleet.attach(app_version="bad")
    fleet.submit("chat", user="ann")
    fleet.finish("PAUSED")
    if rival == "earlier message":
        fleet.submit(user="bob")
        fleet.wait(1)
        fleet.submit("chat", user="ann")
        fleet.finish()
    else:
        fleet.wait(1)
        assert not fleet.assigned[0].news.must_yield
        fleet.attach("w2", app_version="good") if rival == "version" else fleet.submit("chat", user="ann")
    assert fleet.assigned[0].news.must_yield


def test_a_reload_resumes_a_paused_task_even_on_the_same_version(fleet: Fleet) -> None:
    """It may have restored a library or a variable. Another change of the status does not count."""
    fleet.attach(app_version="same")
    task = fleet.submit()
    fleet.finish("PAUSED")
    fleet.attach(app_version="same", utilization_percent=50)
    assert not fleet.assigned
    fleet.attach(app_version="same", reloads=1)
    assert fleet.finish("PAUSED") == task
    assert not fleet.assigned


def test_a_paused_task_tries_each_version_once(fleet: Fleet) -> None:
    """It then backs off, and does not bounce between them."""
    for name in ("w1", "w2", "w3"):
        fleet.attach(name, app_version=name)
    task = fleet.submit()
    for _ in range(3):
        fleet.finish("PAUSED")
    assert not fleet.assigned
    assert sorted(each.app_version for each in fleet.task(task).attempts) == ["w1", "w2", "w3"]


def test_a_task_that_waits_for_one_version_holds_no_other_up(fleet: Fleet) -> None:
    """If that version goes away, any instance may try it."""
    fleet.attach("w1", app_version="good")
    fleet.submit(user="bob")
    fleet.attach("w2", app_version="bad")
    task = fleet.submit(user="ann")
    fleet.assigned[1].finish("PAUSED")
    assert fleet.submit(user="ann") == fleet.assigned[1].finish()
    fleet.attach("w1", app_version="good", is_draining=True)
    assert fleet.assigned[1].task_id == task


def test_a_paused_task_follows_its_handler_to_another_pool_at_once(fleet: Fleet) -> None:
    """That is a deployment too."""
    fleet.attach()
    fleet.attach("w2", pool="other")
    task = fleet.submit()
    fleet.finish("PAUSED")
    assert fleet.task(task).pool == POOL
    fleet.catalog = type(fleet.catalog).FromString(fleet.catalog.SerializeToString())
    fleet.catalog.tasks["work"].pool = "other"
    fleet.deploy()
    assert fleet.holder(task) == "w2"
