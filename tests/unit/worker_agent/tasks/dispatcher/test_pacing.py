"""What waits for credit, and what does not. tests/sim/test_overload.py has the behaviour under load."""

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.fleet.tasks import model
from tests.support.drivers.owner import CATALOG, POOL, Fleet
from tests.support.fakes.grants import KEYS
from worker_agent.tasks.dispatcher.context import YIELD_S
from worker_agent.tasks.dispatcher.waiting_turns import BURST_WAIT_S, OVERLOAD_S, Ticket

UNPACED = 10
Answers = list[Callable[[], None]]


def attach_paced(fleet: Fleet, instance_id: str = "w1", **status: Any) -> Answers:
    """Attach an instance that gives credit only when the test calls what this returns."""
    answers: Answers = []
    instance = fleet.attach(instance_id, slots=500, is_elastic=True, unpaced_slots=UNPACED, **status)
    instance.holder.on_credit_request = lambda _, answer: answers.append(answer)
    return answers


def submit_many(fleet: Fleet, count: int, priority: str = "") -> list[str]:
    return [fleet.submit(user=f"user{number}", priority=priority) for number in range(count)]


def request_admission(fleet: Fleet, user: str, name: str = "work", **fields: Any) -> Ticket | None:
    turn = TaskSubmission(name=name, user=user, **fields)
    model.add_nonce(turn)
    turn.id = model.new_task_id(turn, KEYS.task_id_key)
    entry = fleet.worker.owner.acceptance.describe_new_turn(turn)
    ticket = fleet.worker.node.dispatcher.pool(POOL).request_admission(entry) if entry else None
    fleet.settle()
    return ticket


def test_a_lightly_loaded_instance_makes_no_rounds() -> None:
    fleet = Fleet()
    answers = attach_paced(fleet)
    submit_many(fleet, UNPACED)
    assert len(fleet.assigned) == UNPACED
    assert not answers


def test_stored_tasks_wait_without_a_slot_and_start_by_class() -> None:
    fleet = Fleet()
    answers = attach_paced(fleet)
    last = submit_many(fleet, 50, "P3")[-1]
    fleet.submit(user="bob", priority="P5")
    urgent = fleet.submit(user="ann", priority="P1")
    call = fleet.submit(user="eve", priority="P0")
    assert "as fast as its workers can" in fleet.reason(last)
    answers.pop()()
    fleet.settle()
    assert [each.task_id for each in fleet.assigned[UNPACED + 1 :]] == [call, urgent]


def test_another_pool_needs_credit_for_every_start_while_turns_wait() -> None:
    """A channel's short tasks would otherwise fill the loops, ten at a time."""
    fleet = Fleet()
    catalog = deepcopy(CATALOG)
    catalog.tasks["chat"].pool = "channels"
    fleet.worker.node.set_catalog(catalog)
    attach_paced(fleet)
    attach_paced(fleet, pool="channels")
    submit_many(fleet, 50)
    request_admission(fleet, "ann")
    fleet.wait(1)
    messages = [fleet.submit("chat", user=f"sender{number}") for number in range(UNPACED)]
    assert fleet.states(*messages).count("running") == 1
    fleet.wait(BURST_WAIT_S + YIELD_S)
    assert fleet.states(*messages).count("running") == UNPACED


def test_credit_survives_a_lost_answer() -> None:
    """The stream breaks while a request is open."""
    fleet = Fleet()
    answers = attach_paced(fleet)
    submit_many(fleet, 50)
    answers.clear()
    fleet.instances["w1"].connect(fleet.worker)
    fleet.settle()
    while answers:
        answers.pop()()
        fleet.settle()
    assert len(fleet.assigned) == 50


def test_a_busy_shard_worker_starts_no_more_although_its_instances_are_idle() -> None:
    answers: Answers = []
    fleet = Fleet(request_own_credit=lambda _, answer: answers.append(answer))
    for number in range(5):
        attach_paced(fleet, f"w{number}")
    submit_many(fleet, 40)
    assert len(fleet.assigned) == UNPACED + 1
    answers.pop()()
    fleet.settle()
    assert len(fleet.assigned) == UNPACED + 2


def test_the_balancer_still_divides_a_backlog_among_instances_that_keep_up() -> None:
    fleet = Fleet(balancer="weighted_round_robin")
    answers = [attach_paced(fleet, "small", weight=1), attach_paced(fleet, "large", weight=3)]
    submit_many(fleet, 200)
    while any(answers):
        for each in filter(None, answers):
            each.pop()()
        fleet.settle()
    counts = Counter(each.instance.hello.instance_id for each in fleet.assigned)
    assert counts["large"] == pytest.approx(150, abs=10)


def test_only_new_turns_wait_for_admission() -> None:
    fleet = Fleet()
    attach_paced(fleet)
    fleet.submit("chat", user="ann", idempotency_key="one")
    submit_many(fleet, 50)
    assert request_admission(fleet, "ann", "chat", idempotency_key="one") is None
    assert request_admission(fleet, "ann", "chat", on_busy="ON_BUSY_INTERRUPT") is None
    assert request_admission(fleet, "bob", priority="TASK_PRIORITY_P0") is None
    assert request_admission(fleet, "bob", "chat", on_busy="ON_BUSY_INTERRUPT"), "it has nothing to interrupt"


def test_only_a_stop_that_stops_something_passes_admission() -> None:
    """The others could be repeated without end. That includes one for a turn that is already stopping."""
    fleet = Fleet()
    attach_paced(fleet)
    fleet.submit("chat", user="ann", thread="busy", message={"text": "hello"})
    submit_many(fleet, 50)
    stop: dict[str, Any] = {"message": {"text": "/stop"}, "on_busy": "ON_BUSY_INTERRUPT"}
    assert request_admission(fleet, "ann", "chat", thread="idle", **stop)
    assert request_admission(fleet, "ann", "chat", thread="busy", **stop) is None
    fleet.submit("chat", user="ann", thread="busy", **stop)
    assert request_admission(fleet, "ann", "chat", thread="busy", **stop)


def test_another_user_s_turn_overtakes_a_flood_of_stops() -> None:
    fleet = Fleet()
    answers = attach_paced(fleet)
    submit_many(fleet, UNPACED + 1)
    tickets = [request_admission(fleet, "mallory", thread="a", message={"text": "/stop"}) for _ in range(4_700)]
    first, *others = filter(None, tickets)
    assert len(others) == 4_699
    turn = request_admission(fleet, "ann")
    assert turn

    answers.pop()()
    fleet.settle()
    assert first.is_admitted
    fleet.worker.node.dispatcher.pool(POOL).end_admission(first)
    fleet.settle()
    assert turn.is_admitted
    fleet.wait(BURST_WAIT_S + 0.1)
    assert all(each.refusal for each in others)


@pytest.mark.parametrize(
    "offer", [None, {"slots": 0, "is_elastic": True}, {"slots": 2}], ids=["scaled to zero", "starting", "sized"]
)
def test_a_pool_that_is_not_paced_queues_every_turn(offer: dict[str, Any] | None) -> None:
    fleet = Fleet()
    if offer:
        fleet.attach(**offer)
    submit_many(fleet, 50)
    assert request_admission(fleet, "ann") is None


def test_refused_callers_return_at_different_times_and_count_once_for_each_user() -> None:
    """Callers without a user cannot be told apart, so none is taken for a retry."""
    fleet = Fleet()
    attach_paced(fleet)
    submit_many(fleet, 50)
    tickets = [request_admission(fleet, user) for user in ("ann", "ann", "", "")]
    fleet.wait(BURST_WAIT_S + 0.1)
    pauses_s = {each.refusal.retry_after_s for each in tickets if each and each.refusal}
    assert len(pauses_s) == 4
    assert min(pauses_s) >= 1
    assert sum(fleet.observed["refusal_rate"]) == 3


@pytest.mark.parametrize(("users", "is_overload"), [(("ann", "bob", "eve"), True), (("mallory",) * 3, False)])
def test_refusals_count_as_overload_for_a_while_unless_one_user_floods(
    users: tuple[str, ...], is_overload: bool
) -> None:
    """The worker's heartbeats say so, and its shard moves then do not rest."""
    fleet = Fleet()
    answers = attach_paced(fleet)
    submit_many(fleet, UNPACED + 1)
    tickets = [request_admission(fleet, user) for user in users]
    answers.pop()()
    fleet.settle()
    admission = fleet.worker.node.dispatcher.pool(POOL).admission
    fleet.wait(BURST_WAIT_S + 0.1)
    assert any(ticket and ticket.refusal for ticket in tickets)
    assert admission.refuses_turns is is_overload
    fleet.wait(OVERLOAD_S)
    assert not admission.refuses_turns
