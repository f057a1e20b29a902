"""What callers see when an owner, an instance or a gateway is killed, or when a shard gets another owner."""

import json
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, islice
from threading import Event
from typing import Any

import pytest
import requests

from coordinator.client import ClusterClient, Retraction
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate, history, wait_suspended
from tests.support.app_cluster import start_all
from tests.support.cluster import unique_name
from tests.support.faults.freezing import frozen
from tests.support.gateway import gateway_address
from tests.support.owners import owner_of, spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


def test_tasks_in_every_state_survive_the_death_of_each_shard_worker(
    cluster: LocalCluster, client: ClusterClient, gate: Gate
) -> None:
    """Running attempts are adopted. Lines, keys, signals, timers, dead letters and links to children are kept."""
    ann, bob = spread_users(client)
    submit = client.tasks.submit
    collector = submit("collect", {"count": 3}, user=(waiter := unique_name("waiter")))
    parent = submit("family", {"other": bob}, user=ann)
    running = [gate.start("turn", user, user=user) for user in (ann, bob)]
    queued = [
        gate.submit("turn", label, user=user, idempotency_key=label) for user in (ann, bob) for label in ("a", "b")
    ]
    dead = gate.submit("fragile", "dead", user=unique_name("dead"))
    assert dead.wait(WAIT_S).state == "failed"
    wait_suspended(collector, parent)
    for number in range(2):
        collector.signal("item", number)
    sleeper, delayer, planner = (unique_name("timer") for _ in range(3))
    gate.open("timer")
    nap = submit("nap", {"seconds": 2}, user=sleeper)
    delayed = gate.submit("turn", "timer", user=delayer, delay_s=2)
    soon = datetime.now(UTC) + timedelta(seconds=2)
    client.schedules.create("once", "turn", gate.arguments("timer"), user=planner, at=soon)

    for worker in ("w1", "w2"):
        cluster.kill(worker)
        assert gate.submit("turn", "timer", user=unique_name("meanwhile")).result(WAIT_S) == "timer"
        start_all(cluster)

    again = gate.submit("turn", "a", user=ann, idempotency_key="a")
    assert (again.id, again.is_duplicate) == (queued[0].id, True)
    assert [each.id for each in client.queues.dead().tasks] == [dead.id]
    gate.open("all")
    assert client.queues.redrive([dead.id]) == 1
    collector.signal("item", 2)
    collector.signal("go")
    parent.cancel()
    for handle in (*running, *queued, dead, delayed, collector):
        handle.result(WAIT_S)
    assert [gate.started().count(label) for label in (ann, bob, "dead")] == [1, 1, 1]
    assert [history(client, user) for user in (ann, bob)] == [[ann, "a", "b"], [bob, "a", "b"]]
    assert history(client, waiter) == [[0, 1, 2]]
    assert parent.wait(WAIT_S).state == "cancelled"
    assert [each.state for each in client.tasks.list(user=bob, name="collect").tasks] == ["cancelled"]
    assert nap.result(WAIT_S) >= 2
    assert delayed.get().attempts[0].started_unix_ms >= delayed.get().submitted_unix_ms + 2000
    wait_until(lambda: history(client, planner), "the schedule runs")
    assert [history(client, user) for user in (sleeper, delayer, planner)] == [["woke"], ["timer"], ["timer"]]


def wait_new_owner(client: ClusterClient, user: str, old: str) -> None:
    wait_until(lambda: owner_of(client, user) not in ("", old), f"{user} has another owner")


@contextmanager
def kill(cluster: LocalCluster, client: ClusterClient, user: str) -> Iterator[None]:
    cluster.kill(owner := owner_of(client, user))
    wait_new_owner(client, user, owner)
    yield


@contextmanager
def freeze(cluster: LocalCluster, client: ClusterClient, user: str) -> Iterator[None]:
    with frozen(cluster.process(owner := owner_of(client, user)).process_id or 0):
        wait_new_owner(client, user, owner)
        yield


@contextmanager
def move(cluster: LocalCluster, client: ClusterClient, user: str) -> Iterator[None]:
    """Replace both shard workers for good, so this must be the module's last fault."""
    for spare in ("w5", "w6"):
        cluster.add_worker(spare)
    cluster.wait_ready()
    for worker in ("w1", "w2"):
        client.nodes.drain(worker)
    wait_until(lambda: owner_of(client, user) in ("w5", "w6"), "the shard has moved")
    yield


@contextmanager
def split(cluster: LocalCluster, client: ClusterClient, user: str) -> Iterator[None]:
    parent = client.shards.locate([user]).locations[0].shard_id
    wait_until(lambda: client.shards.split(parent), "the split is accepted")
    wait_until(lambda: client.shards.locate([user]).locations[0].shard_id != parent, "the shard is split")
    yield


Fault = Callable[[LocalCluster, ClusterClient, str], AbstractContextManager[None]]


@pytest.mark.parametrize("fault", [kill, freeze])
def test_signals_keep_their_order_through_a_failover(
    cluster: LocalCluster, client: ClusterClient, fault: Fault
) -> None:
    """Each is sent once the previous one has been acknowledged, before, during and after the failover."""
    start_all(cluster)
    task, sent, is_over = client.tasks.submit("listen", user=(user := unique_name("ann"))), list[int](), Event()

    def send(value: int | None) -> bool:
        task.signal("item", value, idempotency_key=str(value))
        return True

    def keep_sending() -> None:
        while not is_over.is_set():
            wait_until(partial(send, len(sent)), "the signal is acknowledged")
            sent.append(len(sent))

    def wait_for_more() -> None:
        count = len(sent) + 5
        wait_until(lambda: len(sent) >= count or sender.done(), "more signals are acknowledged")

    with ThreadPoolExecutor() as threads:
        sender = threads.submit(keep_sending)
        try:
            wait_for_more()
            with fault(cluster, client, user):
                wait_for_more()
            wait_for_more()
        finally:
            is_over.set()
    sender.result()
    wait_until(partial(send, None), "the last signal is acknowledged")
    assert task.result(WAIT_S) == sent


def read_events(urls: Iterable[str], token: str) -> Iterator[tuple[str, str, Any]]:
    """Yield the kind, id and data of a task's events. If the stream ends early, continue at the next URL."""
    headers = {"Authorization": f"Bearer {token}"}
    for url in urls:
        with (
            suppress(requests.ConnectionError, requests.exceptions.ChunkedEncodingError),
            requests.get(url, headers=headers, stream=True, timeout=WAIT_S) as response,
        ):
            response.raise_for_status()
            fields: dict[str, str] = {}
            for line in response.iter_lines(decode_unicode=True):
                if line:
                    name, _, value = line.partition(": ")
                    fields[name] = value
                elif "event" in fields:
                    if "id" in fields:
                        headers["Last-Event-ID"] = fields["id"]
                    yield fields["event"], fields.get("id", ""), json.loads(fields["data"])
                    if fields["event"] == "done":
                        return
                    fields = {}
    pytest.fail("no gateway finished the stream")


def kept_events(events: Iterable[tuple[str, str, Any]]) -> list[Any]:
    seen = list(events)
    void = {each for kind, _, data in seen if kind == "retract" for each in data["ids"]}
    return [data for kind, event_id, data in seen if kind == "output" and event_id not in void]


def kept_values(stream: Iterable[Any]) -> list[Any]:
    seen = list(stream)
    void = {position for each in seen if isinstance(each, Retraction) for position in each.positions}
    values = (each for each in seen if not isinstance(each, Retraction))
    return [value for position, value in enumerate(values) if position not in void]


@pytest.mark.parametrize("victims", ["instance", "owner gateway", "owner instance", "owner instance gateway"])
def test_a_connected_reader_ends_with_the_stored_output(
    cluster: LocalCluster, client: ClusterClient, gate: Gate, victims: str
) -> None:
    """A client and an HTTP caller read while the handler streams. Only the loss of the instance restarts its step.

    If the owner dies with it, output that they have seen is lost. Without its gateway, the caller resumes there.
    """
    start_all(cluster)
    task = client.tasks.submit("speak", {"gate": gate.path}, user=(user := unique_name("ann")))
    instance = wait_until(lambda: task.get().attempts, "the task starts")[0].instance_id
    (gateway,) = {"w3", "w4"} - {instance}
    urls = [f"http://{gateway_address(cluster, each)}/v1/tasks/{task.id}/events" for each in (gateway, instance)]
    events = read_events(urls, client.tokens.create(user))
    with closing(task.stream(WAIT_S)) as stream:
        first_values, first_events = list(islice(stream, 4)), list(islice(events, 4))
        workers = {"instance": instance, "owner": owner_of(client, user), "gateway": gateway}
        for victim in victims.split():
            cluster.kill(workers[victim])
        if "gateway" in victims and "instance" in victims:
            start_all(cluster)
            urls[1] = f"http://{gateway_address(cluster, instance)}/v1/tasks/{task.id}/events"
        if "instance" in victims:  # Otherwise a handler that outlives its worker could finish the step.
            wait_until(lambda: len(task.get().attempts) > 1, "the task is retried")
        gate.open("speak")
        values = kept_values(chain(first_values, stream))
    attempt = 2 if "instance" in victims else 1
    stored = list(task.stream(WAIT_S))
    assert stored == ["start", *(f"{attempt}:{number}" for number in range(task.result(WAIT_S))), "end"]
    assert values == stored
    assert kept_events(chain(first_events, events)) == stored


@pytest.mark.parametrize("fault", [freeze, split, move])
def test_a_new_owner_does_not_restart_a_streaming_task(
    cluster: LocalCluster, client: ClusterClient, gate: Gate, fault: Fault
) -> None:
    """Its readers get every value once, without a retraction. The end does not wait for a frozen owner to return."""
    start_all(cluster)
    task = client.tasks.submit("speak", {"gate": gate.path}, user=(user := unique_name("ann")))
    url = f"http://{gateway_address(cluster, 'w3')}/v1/tasks/{task.id}/events"
    events = read_events([url], client.tokens.create(user))
    with closing(task.stream(WAIT_S)) as stream:
        values, seen = list(islice(stream, 4)), list(islice(events, 4))
        with fault(cluster, client, user):
            gate.open("speak")
            values += stream
            seen += events
    assert values == ["start", *(f"1:{number}" for number in range(task.result(WAIT_S))), "end"]
    assert [data for _, _, data in seen[:-1]] == values == list(task.stream(WAIT_S))
    assert len(task.get().attempts) == 1
