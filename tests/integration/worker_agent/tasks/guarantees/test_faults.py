"""What callers see when an owner, an instance or a gateway is killed."""

import json
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain, islice
from typing import Any

import pytest
import requests

from coordinator.client import ClusterClient, Retraction
from coordinator.dev.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate, history, wait_suspended
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import unique_name
from tests.support.gateway import gateway_address
from tests.support.owners import owner_of, spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


def recover(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    wait_for_instances(cluster)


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
        recover(cluster)

    again = gate.submit("turn", "a", user=ann, idempotency_key="a")
    assert (again.id, again.is_duplicate) == (queued[0].id, True)
    assert [each.id for each in client.queues.dead().tasks] == [dead.id]
    gate.open("all")
    assert client.queues.replay([dead.id]) == 1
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


@pytest.mark.parametrize("victim", ["instance", "owner", "gateway"])
def test_a_connected_reader_ends_with_the_stored_output(
    cluster: LocalCluster, client: ClusterClient, gate: Gate, victim: str
) -> None:
    """A client and an HTTP caller read while the handler streams. Only the loss of the instance restarts its step."""
    recover(cluster)
    task = client.tasks.submit("speak", {"gate": gate.path}, user=(user := unique_name("ann")))
    instance = wait_until(lambda: task.get().attempts, "the task starts")[0].instance_id
    (gateway,) = {"w3", "w4"} - {instance}
    urls = [f"http://{gateway_address(cluster, each)}/v1/tasks/{task.id}/events" for each in (gateway, instance)]
    events = read_events(urls, client.tokens.create(user))
    with closing(task.stream(WAIT_S)) as stream:
        first_values, first_events = list(islice(stream, 4)), list(islice(events, 4))
        cluster.kill({"instance": instance, "owner": owner_of(client, user), "gateway": gateway}[victim])
        if victim == "instance":  # Otherwise a handler that outlives its worker could finish the step.
            wait_until(lambda: len(task.get().attempts) > 1, "the task is retried")
        gate.open("speak")
        values = kept_values(chain(first_values, stream))
    attempt = 2 if victim == "instance" else 1
    stored = list(task.stream(WAIT_S))
    assert stored == ["start", *(f"{attempt}:{number}" for number in range(task.result(WAIT_S))), "end"]
    assert values == stored
    assert kept_events(chain(first_events, events)) == stored
