"""The promises about slots, limits and a task's life that need several owners and instances."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from typing import Any

import aiohttp
import pytest

from coordinator.client import (
    ClusterClient,
    QueueFull,
    TaskCancelled,
    TaskFailed,
    TaskHandle,
    TaskNotFound,
    TaskRequest,
)
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate, history
from tests.support.cluster import unique_name
from tests.support.faults.freezing import frozen
from tests.support.gateway import gateway_address
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

SUBMISSIONS = 500
"""Each opens a connection, and a port keeps only 512 that have not authenticated yet."""


@pytest.fixture
def user() -> str:
    return unique_name("ann")


def wait_ready(client: ClusterClient, pool: str, count: int) -> None:
    wait_until(lambda: sum(each.ready for each in client.queues.list(pool=pool)) == count, f"{count} tasks are ready")


def wait_until_instances_have_heard(client: ClusterClient, user: str) -> None:
    """Run a task of a user on both instances. What its owner has announced before then has arrived, being ahead."""
    places: set[int] = set()

    def has_reached_both() -> bool:
        places.add(client.tasks.submit("place", user=user).result(WAIT_S))
        return len(places) == 2

    wait_until(has_reached_both, "both instances have run a task")


def finish(gate: Gate, handles: list[TaskHandle]) -> None:
    gate.open("all")
    for handle in handles:
        handle.result(WAIT_S)


def test_p0_gets_the_next_slot_of_whichever_instance_frees_one(client: ClusterClient, gate: Gate) -> None:
    """The six tasks that start first fill both instances, and finish one at a time."""
    handles = [gate.submit("wide", user, user=user, priority="P6") for user in spread_users(client, 8)]
    for finishing, user in zip(gate.wait_count(6), spread_users(client, 3), strict=True):
        handles.append(gate.submit("wide", user, user=user, priority="P0"))
        wait_ready(client, "wide", 11)
        wait_until_instances_have_heard(client, user)
        before = gate.started()
        gate.open(finishing)
        assert gate.wait_count(len(before) + 1)[len(before) :] == [user]
    finish(gate, handles)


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


def test_two_users_with_long_tasks_leave_a_slot_for_a_third(client: ClusterClient, gate: Gate) -> None:
    """They have different owners, and submit at the same moment."""
    ann, bob = spread_users(client)
    requests = [TaskRequest(name="ten", arguments=gate.arguments(user), user=user) for user in (ann, bob)]
    handles = [each for each in client.tasks.submit_many(requests * 12) if isinstance(each, TaskHandle)]
    gate.wait_count(8)
    reason = "kept for users who have nothing running"
    wait_until(lambda: reason in handles[-1].get().waiting_reason, "the last task says why it waits")
    handles.append(gate.start("ten", "third", user=unique_name("eve")))
    finish(gate, handles)


def test_no_slot_stays_idle_while_a_task_is_ready(client: ClusterClient, gate: Gate) -> None:
    """Two instances have three slots each, and never run more."""
    users = spread_users(client)
    handles = [gate.submit("wide", str(number), user=users[number % 2]) for number in range(12)]
    for finished in range(7):
        started = gate.wait_count(6 + finished)
        wait_ready(client, "wide", 6 - finished)
        assert gate.started() == started[: 6 + finished]
        gate.open(started[finished])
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


def test_a_key_is_one_task_for_each_name_and_user(cluster: LocalCluster, client: ClusterClient, gate: Gate) -> None:
    """Three clients submit at once, also without a user."""
    gate.open("all")
    callers = [Gate(cluster.client(), gate.path) for _ in range(3)]
    cases = [(name, user) for name in ("single", "wide") for user in (*spread_users(client), "")]

    def submit(caller: Gate) -> list[TaskHandle]:
        return [caller.submit(name, name + user, user=user, idempotency_key="key") for name, user in cases]

    with ThreadPoolExecutor() as threads:
        for (name, user), *same in zip(cases, *threads.map(submit, callers), strict=True):
            assert len({each.id for each in same}) == 1
            assert sorted(each.is_duplicate for each in same) == [False, True, True]
            assert same[0].result(WAIT_S) == name + user
    assert all(each.is_duplicate for each in submit(gate))
    assert len(gate.started()) == len(cases)


def test_three_runs_with_backoff_make_a_dead_letter(client: ClusterClient, gate: Gate) -> None:
    """Lists and counts cover every owner. A redrive keeps the finished step, and commits once."""
    kept, dropped = users = spread_users(client)
    tasks = [gate.submit("fragile", user, user=user) for user in users]
    for task in (each.wait(WAIT_S) for each in tasks):
        assert (task.state, len(task.attempts)) == ("failed", 3)
        pauses_ms = [later.started_unix_ms - earlier.finished_unix_ms for earlier, later in pairwise(task.attempts)]
        assert pauses_ms[0] >= 49
        assert pauses_ms[1] >= 99
    dead = client.queues.dead(pool="default").tasks
    assert {each.id for each in tasks} <= {each.id for each in dead}
    wait_until(lambda: sum(each.dead for each in client.queues.list(pool="default")) == len(dead), "all are counted")
    gate.open("all")
    assert (client.queues.redrive([tasks[0].id]), client.queues.drop([tasks[1].id])) == (1, 1)
    tasks[0].result(WAIT_S)
    assert (history(client, kept), history(client, dropped)) == ([kept], [])
    assert sorted(gate.started()) == sorted(users)


def test_a_deadline_ends_a_task_that_runs_waits_or_is_in_line(client: ClusterClient, gate: Gate, user: str) -> None:
    """None commits or becomes a dead letter. The delays keep the tasks from being refused."""
    other = unique_name("bob")
    first = gate.start("turn", "first", user=other)
    in_line = gate.submit("turn", "in-line", user=other, deadline_s=1, delay_s=0.01)
    running = gate.submit("turn", "running", user=user, deadline_s=1, delay_s=0.01)
    waiting = client.tasks.submit("collect", user=user, deadline_s=1, delay_s=0.01)
    assert [each.wait(WAIT_S).state for each in (in_line, running, waiting)] == ["expired"] * 3
    gate.open("all")
    first.result(WAIT_S)
    gate.submit("turn", "next", user=user).result(WAIT_S)
    assert "in-line" not in gate.started()
    assert (history(client, user), history(client, other)) == (["next"], ["first"])
    assert not {user, other} & {each.user for each in client.queues.dead().tasks}
    assert client.queues.redrive([in_line.id]) == 1


def test_nothing_from_before_an_erasure_can_write(client: ClusterClient, gate: Gate, user: str) -> None:
    """Tasks in every state and schedules are gone, keys are free again, and another user loses nothing."""
    other = gate.start("turn", "other", user=unique_name("bob"))
    gate.open("done")
    handles = [gate.submit(name, label, user=user) for name, label in [("turn", "done"), ("fragile", "dead")]]
    assert [each.wait(WAIT_S).state for each in handles] == ["succeeded", "failed"]
    handles.append(gate.start("turn", "running", user=user, idempotency_key="key"))
    handles += [gate.submit("turn", "queued", user=user, delay_s=delay_s) for delay_s in (0, 3600)]
    handles.append(client.tasks.submit("collect", user=user))
    client.schedules.create("daily", "collect", user=user, cron="0 0 29 2 *")
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(handles[2].result, WAIT_S)
        client.users.erase(user)
        assert isinstance(waiter.exception(), TaskCancelled | TaskNotFound)
    gate.open("all")
    assert not client.users.show(user).exists
    assert (list(client.tasks.list(user=user).tasks), client.schedules.list(user=user)) == ([], [])
    again = gate.submit("turn", "again", user=user, idempotency_key="key")
    assert (again.result(WAIT_S), other.result(WAIT_S), history(client, user)) == ("again", "other", ["again"])
    for handle in handles:
        with pytest.raises(TaskNotFound):
            handle.get()
    assert "queued" not in gate.started()


def test_a_burst_during_a_stall_is_accepted_or_definitely_refused(
    cluster: LocalCluster, client: ClusterClient, gate: Gate
) -> None:
    """A frozen worker stalls every shard, as its primary or its replica. Exactly the accepted tasks exist and run."""
    users, url = spread_users(client, 10), f"http://{gateway_address(cluster, 'w4')}"
    headers = {"Authorization": f"Bearer {client.tokens.create('burst')}"}

    async def submit(http: aiohttp.ClientSession, number: int) -> tuple[int, str]:
        path = f"/v1/tasks/{'small' if number % 3 else 'wide'}?user={users[number % len(users)]}"
        async with http.post(path, json=gate.arguments(str(number))) as response:
            body = await response.json()
        if response.status != 202:
            assert response.status in (429, 503), body
            assert int(response.headers["Retry-After"]) >= 1
        return response.status, body.get("id", "")

    async def burst() -> list[tuple[int, str]]:
        async with aiohttp.ClientSession(url, headers=headers, connector=aiohttp.TCPConnector(limit=0)) as http:
            return await asyncio.gather(*(submit(http, number) for number in range(SUBMISSIONS)))

    with frozen(cluster.process("w2").process_id or 0):
        answers = asyncio.run(burst())
    accepted = {str(number): task_id for number, (status, task_id) in enumerate(answers) if status == 202}
    assert 0 < len(accepted) < SUBMISSIONS
    cluster.wait_ready()
    gate.open("all")
    for task_id in accepted.values():
        client.tasks.handle(task_id).result(WAIT_S)
    assert {each.id for user in users for each in client.tasks.list(user=user).tasks} == set(accepted.values())
    assert set(gate.started()) == accepted.keys()
