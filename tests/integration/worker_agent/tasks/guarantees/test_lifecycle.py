"""A task from its acceptance to its end: keys, order, deadlines, signals, children, cancellation and erasure."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise

import pytest

from coordinator.client import ClusterClient, TaskCancelled, TaskHandle, TaskNotFound, TooManySignals
from coordinator.dev.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate, history
from tests.support.cluster import unique_name
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture
def user() -> str:
    return unique_name("ann")


def children_of(client: ClusterClient, parent: TaskHandle) -> list[TaskHandle]:
    with closing(parent.stream(WAIT_S)) as output:
        return [client.tasks.handle(each) for each in next(output)]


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


def test_serial_order_holds_through_retries_and_classes(client: ClusterClient, gate: Gate, user: str) -> None:
    """A task that is delayed or cancelled holds up nobody, and other users do not wait."""
    delayed = gate.submit("turn", "delayed", user=user, delay_s=3600)
    client.tasks.submit("turn", gate.arguments("a") | {"failures": 2}, user=user)
    cancelled = gate.submit("turn", "cancelled", user=user)
    gate.submit("turn", "b", user=user, priority="P4")
    last = gate.submit("turn", "c", user=user, priority="P0")
    gate.wait_for("a")
    gate.start("turn", "other", user=unique_name("bob"))
    cancelled.cancel()
    gate.open("all")
    last.result(WAIT_S)
    assert gate.started() == ["a", "other", "a", "a", "b", "c"]
    assert history(client, user) == ["a", "b", "c"]
    delayed.cancel()
    assert [each.wait(WAIT_S).state for each in (delayed, cancelled)] == ["cancelled"] * 2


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


def test_signals_are_buffered_in_order_up_to_a_limit(client: ClusterClient, user: str) -> None:
    """A repeated key counts once, and a refused signal not at all."""
    full, task = (client.tasks.submit("collect", {"count": 3}, user=user) for _ in range(2))
    for value, key in [(0, "a"), (1, "b"), ("again", "a"), (2, "")]:
        task.signal("item", value, idempotency_key=key)
    task.signal("go")
    assert task.result(WAIT_S) == [0, 1, 2]
    for _ in range(4):
        full.signal("item", "x" * 60_000)
    with pytest.raises(TooManySignals):
        full.signal("item", "x" * 60_000)
    full.cancel()
    assert full.wait(WAIT_S).state == "cancelled"


def test_a_turn_takes_only_its_users_due_messages_of_its_name(client: ClusterClient, gate: Gate, user: str) -> None:
    first = gate.start("take", "first", user=user)
    others = [gate.submit("turn", "other-name", user=user), gate.submit("take", "other-user", user=unique_name("bob"))]
    delayed = gate.submit("take", "delayed", user=user, delay_s=3600)
    taken = [gate.submit("take", label, user=user) for label in "ab"]
    gate.open("all")
    assert [each.result(WAIT_S) for each in (first, *taken)] == [["first", "a", "b"]] * 3
    assert [each.result(WAIT_S) for each in others] == ["other-name", ["other-user"]]
    assert history(client, user) == ["first", "a", "b", "other-name"]
    assert delayed.get().state == "waiting"


@pytest.mark.parametrize("commits", [True, False])
def test_cancelling_a_taken_message_takes_effect_only_if_it_returns(
    client: ClusterClient, gate: Gate, user: str, commits: bool
) -> None:
    first = gate.start("take", "first", user=user)
    cancelled, kept = (gate.submit("take", label, user=user) for label in ("cancelled", "kept"))
    assert gate.advance() == "first-took"
    cancelled.cancel()
    if not commits:
        first.cancel()
        assert [each.wait(WAIT_S).state for each in (first, cancelled)] == ["cancelled"] * 2
    gate.open("all")
    assert kept.result(WAIT_S) == history(client, user) == (["first", "cancelled", "kept"] if commits else ["kept"])
    if commits:
        assert cancelled.result(WAIT_S) == kept.result(WAIT_S)


def test_a_turn_is_interrupted_five_times_without_using_an_attempt(gate: Gate, user: str) -> None:
    """The next message gets a turn of its own."""
    handles = [gate.start("chat", label, user=user) for label in "abcdef"]
    last = gate.submit("chat", "g", user=user)
    gate.open("all")
    assert [each.result(WAIT_S) for each in handles] == [list("abcdef")] * 6
    assert last.result(WAIT_S) == ["g"]


def test_a_retry_repeats_no_effect_on_another_user(client: ClusterClient, gate: Gate) -> None:
    """The child starts once, and gets each signal once and in order."""
    ann, bob = spread_users(client)
    gate.open("all")
    parent = client.tasks.submit("delegate", {"gate": gate.path, "other": bob}, user=ann)
    assert parent.result(WAIT_S) == [0, 1, 2, "last"]
    assert (len(client.tasks.list(user=bob).tasks), len(history(client, bob)), gate.started()) == (1, 1, [ann] * 2)


def test_cancellation_reaches_another_users_child_and_spares_a_detached_one(client: ClusterClient) -> None:
    ann, bob = spread_users(client)
    parent = client.tasks.submit("family", {"other": bob}, user=ann)
    *children, detached = children_of(client, parent)
    parent.cancel()
    assert parent.wait(WAIT_S).state == "cancelled"
    assert [each.wait(WAIT_S).state for each in children] == ["cancelled"] * 2
    detached.signal("item", 1)
    detached.signal("go")
    assert detached.result(WAIT_S) == [1]


def test_a_failed_parent_leaves_its_children_running(client: ClusterClient) -> None:
    ann, bob = spread_users(client)
    parent = client.tasks.submit("family", {"other": bob, "fails": True}, user=ann)
    *children, _ = children_of(client, parent)
    assert parent.wait(WAIT_S).state == "failed"
    for child in children:
        child.signal("go")
        assert child.result(WAIT_S) == []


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
