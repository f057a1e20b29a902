"""What the user of a turn that waits, or is over budget, is told."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import THROTTLE_SCOPE_USER
from coordinator.api.v1.task_pb2 import TASK_STATE_FAILED, Task, TaskOutput, TaskUpdate, ThreadCursor
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.notices import DEFAULTS
from tests.support.drivers.owner import POOL, Attempt, Fleet
from tests.unit.worker_agent.tasks.owner.test_retention import listed
from worker_agent import App
from worker_agent.tasks.owner import views
from worker_agent.tasks.owner.reading.reasons import SUSPENDED
from worker_agent.tasks.owner.store.indexes import Index, may_have_tasks

OUTAGE_NOTICE = f"{DEFAULTS['provider']} To cancel, send /stop."


@pytest.fixture
def fleet() -> Fleet:
    """The thread "sms" has a channel, whose deliveries run in a pool of their own."""
    fleet = Fleet()
    fleet.state_settings = StateSettings()
    delivery = fleet.catalog.tasks["deliver"]
    delivery.name = "deliver"
    delivery.pool = "channels"
    delivery.traits.delivers_thread = "sms"
    fleet.failover()
    fleet.attach(slots=2, pool=POOL)
    return fleet


def post(fleet: Fleet, task: str = "work") -> str:
    return fleet.submit(task, user="ann", thread="sms", message={"text": "hi"})


def notices_sent(fleet: Fleet) -> list[str]:
    deliveries = [fleet.task(each.id) for each in fleet.worker.owner.table.entries.values() if each.name == "deliver"]
    arguments = [json.loads(each.arguments) for each in deliveries]
    return [each["notice"] for each in arguments if "notice" in each]


def fail_for(fleet: Fleet, outcome: str, seconds: int) -> None:
    for _ in range(seconds):
        while fleet.assigned:
            fleet.finish(outcome, error="use ctx.patched")
        fleet.wait(1)


@pytest.mark.parametrize(("outcome", "text"), [("OUTAGE", OUTAGE_NOTICE), ("PAUSED", DEFAULTS["paused"])])
def test_a_channel_is_told_once_within_ten_seconds(fleet: Fleet, outcome: str, text: str) -> None:
    """Failovers neither lose the notice nor repeat it, and a message in line gets none of its own."""
    post(fleet, "chat")
    if outcome == "OUTAGE":
        post(fleet, "chat")
    fail_for(fleet, outcome, 2)
    fleet.failover()
    fail_for(fleet, outcome, 7)
    assert notices_sent(fleet) == [text]
    fleet.failover()
    fail_for(fleet, outcome, 40)
    assert notices_sent(fleet) == [text]


def test_a_channel_is_not_told_of_a_short_fault(fleet: Fleet) -> None:
    post(fleet)
    fleet.assigned[0].report(provider_fault="HTTP 503")
    fleet.wait(1)
    fleet.assigned[0].report(provider_fault="")
    fleet.wait(10)
    assert not notices_sent(fleet)


def test_everybody_gets_the_authors_text_once_for_a_wait_inside_a_step(fleet: Fleet) -> None:
    """A change of the cause is no news."""
    fleet.catalog.tasks["work"].notices.provider = "Einen Moment."
    fleet.deploy()
    turn = post(fleet)
    owner = fleet.worker.owner
    cursor = ThreadCursor(thread="sms", after=1)
    subscribers = [
        owner.follow_thread(owner.tenant("ann"), cursor, scope=Scope("ann"), wake=lambda _: None),
        owner.follow_task(*owner.find(turn), after=TaskOutput(), wake=lambda _: None),
    ]
    subscribers[0].on_change()
    told = []
    for fault in ("HTTP 503", "HTTP 429"):
        fleet.assigned[0].report(provider_fault=fault)
        fleet.wait(4)
        for subscriber in subscribers:
            update = TaskUpdate()
            subscriber.pull(update)
            told += [each.text for each in update.events if each.type == "waiting"]
            told += filter(None, [update.notice])
    assert told + notices_sent(fleet) == ["Einen Moment."] * 3


@pytest.mark.parametrize("held", ["turn", "child", "task ahead"])
@pytest.mark.parametrize(("wait_s", "messages"), [(1, 0), (30, 1)])
def test_a_user_is_told_of_a_wait_for_their_other_calls(fleet: Fleet, held: str, wait_s: int, messages: int) -> None:
    """A reader is told at once, and a channel only if the wait lasts."""
    if held == "task ahead":
        fleet.submit("chat", user="ann", thread="web", message={"text": "hi"})
    post(fleet, "chat")
    if held == "child":
        fleet.assigned[0].suspend(children=[fleet.assigned[0].child()])
    owner = fleet.worker.owner
    cursor = ThreadCursor(thread="sms", after=1)
    subscriber = owner.follow_thread(owner.tenant("ann"), cursor, scope=Scope("ann"), wake=lambda _: None)
    subscriber.on_change()
    fleet.wait(1)

    fleet.assigned[0].report(is_held_back=True)
    fleet.wait(wait_s)
    update = TaskUpdate()
    subscriber.pull(update)
    assert [each.text for each in update.events if each.type == "waiting"] == [DEFAULTS["busy"]]

    fleet.assigned[0].report(is_held_back=False)
    fleet.wait(10)
    assert notices_sent(fleet) == [DEFAULTS["busy"]] * messages


def test_a_used_up_budget_ends_a_turn_and_delays_other_tasks(fleet: Fleet) -> None:
    fleet.catalog.tasks["work"].notices.over_budget = "Wait until {renews}."
    fleet.deploy()
    tasks = [post(fleet), fleet.submit(user="bob")]
    for _ in tasks:
        fleet.finish("RELEASED", throttle=THROTTLE_SCOPE_USER, retry_after_s=10, budget_renews_unix_ms=86_400_000)
    assert fleet.states(*tasks) == "failed waiting"
    assert model.user_error(fleet.task(tasks[0])) == ("over_budget", "Wait until 2 January at 00:00 UTC.")


def test_a_task_of_a_users_token_does_not_wait_for_the_next_budget(fleet: Fleet) -> None:
    task = fleet.submit(user="bob", fails_over_budget=True)
    run_out_of_budget(fleet.assigned[0])
    assert fleet.task(task).error_code == "over_budget"


def test_a_spent_budget_is_not_a_dead_letter(fleet: Fleet) -> None:
    """It is listed as failed, but neither counted nor listed with the tasks that need an operator."""
    spent = fleet.submit(user="bob", fails_over_budget=True)
    run_out_of_budget(fleet.assigned[0])
    tenant = fleet.worker.owner.tenants.find("bob")
    assert tenant
    assert not may_have_tasks(tenant, Index.FAILED)

    broken = fleet.submit(user="bob")
    fleet.finish("REJECTED")
    for user in ("", "bob"):
        assert listed(fleet, user=user, states=[TASK_STATE_FAILED]) == [broken, spent]
        assert listed(fleet, user=user, only_dead_letters=True) == [broken]


def run_out_of_budget(attempt: Attempt) -> None:
    attempt.finish("RELEASED", throttle=THROTTLE_SCOPE_USER, retry_after_s=10, budget_renews_unix_ms=86_400_000)


@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_turn_ends_when_the_child_that_it_awaits_is_over_budget(fleet: Fleet, is_suspended: bool) -> None:
    turn = post(fleet)
    child = fleet.assigned[0].child()
    if is_suspended:
        fleet.assigned[0].suspend(children=[child])
    else:
        fleet.assigned[0].ask(result_of=child)
    run_out_of_budget(fleet.assigned[-1])
    assert fleet.states(turn, child) == "failed cancelled"
    code, text = model.user_error(fleet.task(turn))
    assert code == "over_budget"
    assert "2 January" in text


def test_a_turn_goes_on_when_its_background_work_is_over_budget(fleet: Fleet) -> None:
    turn = post(fleet)
    child = fleet.assigned[0].child()
    run_out_of_budget(fleet.assigned[-1])
    assert fleet.states(turn, child) == "running waiting"


def test_a_turn_ends_when_it_is_throttled_with_an_older_task(fleet: Fleet) -> None:
    """Only the oldest of them is tried again."""
    older = fleet.submit(user="ann")
    run_out_of_budget(fleet.assigned[0])
    turn = post(fleet)
    fleet.wait(10)
    run_out_of_budget(fleet.assigned[0])
    assert fleet.states(older, turn) == "waiting failed"


@pytest.mark.parametrize("is_in_child", [False, True])
@pytest.mark.parametrize("is_posted_first", [False, True])
def test_a_channel_is_told_of_the_outage_of_a_task_ahead(
    fleet: Fleet, is_in_child: bool, is_posted_first: bool
) -> None:
    """That task is of another thread, and is not retried for minutes. Two messages get one notice."""
    fleet.submit("chat", user="ann", thread="web", message={"text": "hi"})
    if is_in_child:
        fleet.assigned[0].suspend(children=[fleet.assigned[0].child()])
    if is_posted_first:
        post(fleet, "chat")
    fleet.finish("OUTAGE", error="HTTP 503", retry_after_s=900)
    if not is_posted_first:
        fleet.wait(60)
        post(fleet, "chat")
    post(fleet, "chat")
    fleet.wait(9)
    assert notices_sent(fleet) == [OUTAGE_NOTICE]


def test_a_user_reads_no_advice_for_operators() -> None:
    task = Task(
        waiting_reason=SUSPENDED.text,
        waiting_summary=SUSPENDED.summary,
        error="see `clusterctl quota set`",
        error_code="quota_exceeded",
    )
    assert "clusterctl" not in str(views.for_user(views.publish(task)))


def test_an_unknown_notice_is_refused() -> None:
    texts: Any = {"outage": "x"}
    with pytest.raises(ValueError, match="provider, paused, over_budget"):
        App().task(lambda: None, name="a", notices=texts)
