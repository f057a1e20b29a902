"""Which task gets a slot, and when a pool refuses more, whichever workers own the users."""

from contextlib import suppress
from typing import Any

import pytest

from coordinator.client import ClusterClient, QueueFull, TaskFailed, TaskHandle, TaskRequest
from coordinator.dev.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


def wait_ready(client: ClusterClient, pool: str, count: int) -> None:
    wait_until(lambda: sum(each.ready for each in client.queues.list(pool=pool)) == count, f"{count} tasks are ready")


def finish(gate: Gate, handles: list[TaskHandle]) -> None:
    gate.open("all")
    for handle in handles:
        handle.result(WAIT_S)


def test_classes_start_by_urgency_and_then_in_order(client: ClusterClient, gate: Gate) -> None:
    """P1 and P3 are left out, because a class that is past its SLA may overtake any but P0."""
    labels = [f"{priority}-{number}" for priority in ("P6", "P5", "P4", "P2", "P0") for number in range(2)]
    handles = [gate.start("single", "first", user="ann")]
    handles += [gate.submit("single", label, user="ann", priority=label[:2]) for label in labels]
    wait_ready(client, "single", len(labels))
    assert [gate.advance() for _ in labels] == sorted(labels)
    finish(gate, handles)


def test_p0_gets_the_next_slot_despite_a_backlog_on_every_owner(client: ClusterClient, gate: Gate) -> None:
    handles = [gate.start("single", "first", priority="P6")]
    handles += [gate.submit("single", user, user=user, priority="P6") for user in spread_users(client, 5)]
    for user in spread_users(client, 2):
        handles.append(gate.submit("single", user, user=user, priority="P0"))
        wait_ready(client, "single", 11)
        assert gate.advance() == user
    finish(gate, handles)


def test_p0_gets_the_next_slot_of_whichever_instance_frees_one(client: ClusterClient, gate: Gate) -> None:
    """The six tasks that start first fill both instances, and finish one at a time."""
    handles = [gate.submit("wide", user, user=user, priority="P6") for user in spread_users(client, 8)]
    for finishing, user in zip(gate.wait_count(6), spread_users(client, 3), strict=True):
        handles.append(gate.submit("wide", user, user=user, priority="P0"))
        wait_ready(client, "wide", 11)
        before = gate.started()
        gate.open(finishing)
        assert gate.wait_count(len(before) + 1)[len(before) :] == [user]
    finish(gate, handles)


def test_a_class_past_its_sla_gets_a_share_but_not_from_p0(client: ClusterClient, gate: Gate) -> None:
    handles = [gate.start("single", "first"), gate.submit("single", "late", user="ann", priority="P2")]
    handles += [gate.submit("single", label, user="ann", priority=label) for label in ["P1"] * 40 + ["P0"] * 12]
    wait_until(
        lambda: any(each.name == "high" and each.oldest_ready_s > 2.1 for each in client.queues.list(pool="single")),
        "P2 is past its SLA",
    )
    finish(gate, handles)
    assert gate.started()[1:13] == ["P0"] * 12
    assert gate.started()[-1] == "P1"


def test_users_with_one_task_do_not_wait_for_a_user_with_thousands(client: ClusterClient, gate: Gate) -> None:
    """The bound allows for turns that are drawn at random. The busy user's tasks keep their own order."""
    busy, *others = spread_users(client, 4)
    gate.start("single", "first")
    client.tasks.submit_many(
        TaskRequest(name="single", arguments=gate.arguments(str(number)), user=busy) for number in range(2000)
    )
    handles = [gate.submit("single", user, user=user) for user in others]
    wait_ready(client, "single", 2000 + len(others))
    gate.open("first", *others, *map(str, range(40)))
    try:
        for handle in handles:
            handle.result(WAIT_S)
        numbers = [int(label) for label in gate.wait_count(len(others) + 10) if label.isdigit()]
        assert numbers == list(range(len(numbers)))
    finally:
        client.users.erase(busy)


def test_slots_are_divided_among_users_and_not_among_owners(client: ClusterClient, gate: Gate) -> None:
    """A user who is alone on one owner expects 12 of 96 turns beside seven on the other, and not 48."""
    alone, *others = spread_users(client, 7)
    gate.start("single", "first")
    requests = [
        TaskRequest(name="single", arguments=gate.arguments(user), user=user) for user in [alone] * 3 + others[::2]
    ]
    handles = [each for each in client.tasks.submit_many(requests * 16) if isinstance(each, TaskHandle)]
    wait_ready(client, "single", 160)
    finish(gate, handles)
    assert 1 <= gate.started()[1:97].count(alone) <= 30


@pytest.mark.parametrize("owners", [1, 2])
def test_no_slot_stays_idle_while_a_task_is_ready(client: ClusterClient, gate: Gate, owners: int) -> None:
    """Two instances have three slots each, and never run more."""
    users = spread_users(client)
    handles = [gate.submit("wide", str(number), user=users[number % owners]) for number in range(12)]
    for finished in range(7):
        started = gate.wait_count(6 + finished)
        wait_ready(client, "wide", 6 - finished)
        assert gate.started() == started[: 6 + finished]
        gate.open(started[finished])
    finish(gate, handles)


def test_one_user_leaves_a_slot_of_a_shared_pool(client: ClusterClient, gate: Gate) -> None:
    ann, bob = spread_users(client)
    gate.open("earlier")
    for user in (bob, ann):
        gate.submit("shared", "earlier", user=user).result(WAIT_S)
    handles = [gate.submit("shared", "ann", user=ann) for _ in range(12)]
    gate.wait_count(11)
    handles.append(gate.start("shared", "bob", user=bob))
    assert gate.started().count("ann") == 9
    finish(gate, handles)


def test_a_reserved_slot_is_only_for_p0(client: ClusterClient, gate: Gate) -> None:
    ann, bob = spread_users(client)
    handles = [gate.start("reserved", "first", user=ann)]
    handles += [gate.submit("reserved", user, user=user, priority="P1") for user in (ann, bob)]
    handles.append(gate.start("reserved", "voice", user=bob, priority="P0"))
    assert gate.started() == ["first", "voice"]
    finish(gate, handles)


def test_only_the_background_queue_is_rate_limited(client: ClusterClient, gate: Gate) -> None:
    """Each owner may have a share of one task."""
    gate.open("all")
    users = spread_users(client, 4)
    background = [gate.submit("paced", "background", user=user, priority="P6") for user in users]
    gate.wait_for("background")
    for user in users:
        gate.submit("paced", "normal", user=user, priority="P5").result(WAIT_S)
    assert gate.started().count("background") <= 2
    for handle in background:
        handle.cancel()


def test_a_full_queue_refuses_one_user_and_has_room_for_another(client: ClusterClient, gate: Gate) -> None:
    """A refused task is not stored, and an accepted one runs."""
    ann, bob = spread_users(client)
    outcomes = client.tasks.submit_many([TaskRequest(name="small", arguments=gate.arguments("ann"), user=ann)] * 40)
    handles = [each for each in outcomes if isinstance(each, TaskHandle)]
    assert {type(each) for each in outcomes} == {TaskHandle, QueueFull}
    assert {each.id for each in client.tasks.list(user=ann).tasks} == {each.id for each in handles}
    finish(gate, [*handles, gate.submit("small", "bob", user=bob)])
    assert gate.started().count("ann") == len(handles)


def test_a_slow_stage_holds_back_the_pipelines_callers(client: ClusterClient, gate: Gate) -> None:
    """Without a limit on the second stage, each round would leave one more item there."""
    users = iter(spread_users(client, 30))
    items: dict[str, TaskHandle] = {}
    for finished in range(12):
        with suppress(QueueFull):
            for user in (next(users) for _ in range(3)):
                # An item that is running is in no buffer, so any number could enter meanwhile.
                wait_until(lambda: not client.tasks.list(name="prepare", states=["running"]).tasks, "an idle stage")
                items[user] = gate.submit("staged", user, user=user)
        assert len(items) - finished <= 12
        gate.open(gate.wait_count(finished + 1)[finished])
    gate.open("all")
    assert [each.result(WAIT_S) for each in items.values()] == list(items)
    assert sorted(gate.started()) == sorted(items)


def test_a_batch_has_the_tasks_of_every_owner_and_fails_only_the_bad_item(client: ClusterClient) -> None:
    labels = ["a", "b", "bad", "c"]
    handles: dict[str, TaskHandle[Any]] = {
        label: client.tasks.submit("together", {"label": label}, user=user)
        for label, user in zip(labels, spread_users(client, 2), strict=True)
    }
    with pytest.raises(TaskFailed, match="bad item"):
        handles.pop("bad").result(WAIT_S)
    assert [each.result(WAIT_S) for each in handles.values()] == [labels] * 3


def test_every_owner_ejects_an_instance_that_fails_the_tasks_of_one(
    cluster: LocalCluster, client: ClusterClient
) -> None:
    """The instances take turns, so four tasks in a row on one show that the other is ejected."""
    ann, bob = spread_users(client)
    healthy, failing = (cluster.process(each).process_id for each in ("w3", "w4"))

    def places(user: str) -> set[int]:
        return {client.tasks.submit("place", user=user).result(WAIT_S) for _ in range(4)}

    assert places(bob) == {healthy, failing}
    states = [client.tasks.submit("place", {"failing_pid": failing}, user=ann).wait(WAIT_S).state for _ in range(14)]
    assert states.count("failed") == 5
    wait_until(lambda: places(bob) == {healthy}, "the other owner ejects it")
    client.users.erase(ann)
