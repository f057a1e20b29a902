"""Redis and RabbitMQ as sources of one real cluster, with their plain clients as producers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aio_pika
import pytest
from redis import Redis

from coordinator.api.records import TaskInfo
from coordinator.client import ClusterClient, QuotaExceeded, TaskHandle
from coordinator.common.config.sections.tasks import PoolSettings, SourceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.cluster import unique_name
from tests.support.owners import neighbours
from tests.support.samples import block
from tests.support.servers.brokers import Broker, RabbitServer, RedisServer, frozen, running
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.tasks.sources.host import source_key

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

QUEUE = "inbox"
SMALL_POOL_TASKS = 4


def message(user: str, text: object, **fields: Any) -> dict[str, Any]:
    return {"id": str(text), "task": "chat", "user": user, "arguments": {"message": str(text)}} | fields


@dataclass
class Source:
    """A producer's and an operator's view of one source."""

    name: str
    server: Broker
    cluster: LocalCluster
    client: ClusterClient

    def send(self, *messages: dict[str, Any] | bytes) -> None:
        bodies = [each if isinstance(each, bytes) else json.dumps(each).encode() for each in messages]

        async def publish() -> None:
            async with await aio_pika.connect(self.server.url) as connection:
                channel = await connection.channel()
                await channel.declare_queue(
                    QUEUE, durable=True, arguments={"x-queue-type": "classic", "x-max-priority": 10}
                )
                persistent = (aio_pika.Message(body, delivery_mode=2) for body in bodies)
                await asyncio.gather(*(channel.default_exchange.publish(each, QUEUE) for each in persistent))

        if self.name == "redis":
            with Redis.from_url(self.server.url) as client:
                client.rpush(QUEUE, *bodies)
        else:
            asyncio.run(publish())

    def dead_letters(self, count: int) -> list[dict[str, str]]:
        """Remove all dead letters, which must come to this many."""
        bodies: list[bytes] = []

        async def get() -> None:
            async with await aio_pika.connect(self.server.url) as connection:
                queue = await (await connection.channel()).get_queue(f"{QUEUE}.dead")
                while letter := await queue.get(no_ack=True, fail=False):
                    bodies.append(letter.body)

        def are_there() -> bool:
            if isinstance(self.server, RedisServer):
                bodies.extend(self.server.call("LPOP", f"{QUEUE}:dead", 1_000) or ())
            else:
                asyncio.run(get())
            return len(bodies) >= count

        wait_until(are_there, f"{count} dead letters")
        assert len(bodies) == count
        return list(map(json.loads, bodies))

    def flush(self) -> None:
        async def delete() -> None:
            async with await aio_pika.connect(self.server.url) as connection:
                await (await connection.channel()).queue_delete(QUEUE)

        if isinstance(self.server, RedisServer):
            self.server.call("FLUSHALL")
        else:
            asyncio.run(delete())

    def tasks(self, user: str, count: int) -> list[TaskInfo]:
        """Wait until a user has at least this many tasks."""
        wait_until(lambda: len(self.client.tasks.list(user=user, limit=1_000).tasks) >= count, f"{count} tasks")
        return list(self.client.tasks.list(user=user, limit=1_000).tasks)

    def history(self, user: str, last: object) -> list[str]:
        """Wait until a user's last message has been handled."""

        def complete() -> list[str]:
            entry = self.client.state.get(user, "history")
            return found if entry and str(last) in (found := json.loads(entry.value)) else []

        return wait_until(complete, f"{user} has got {last}")

    def problem(self) -> str:
        return "".join(each for each in self.client.status().problems if each.startswith(f"source {self.name}:"))

    def owner(self) -> str:
        return self.client.shards.locate([source_key(self.name)]).locations[0].primary


@pytest.fixture(scope="module")
def servers(
    tmp_path_factory: pytest.TempPathFactory, redis_binary: Path, rabbitmq: RabbitServer
) -> Iterator[dict[str, Broker]]:
    with running(RedisServer(redis_binary, tmp_path_factory.mktemp("redis"))) as redis:
        yield {"redis": redis, "rabbitmq": rabbitmq}


def take_place(source: Source, user: str) -> TaskHandle[Any]:
    """Add a task to the small pool. For a second, its owner may still count those of an earlier test on another."""
    return wait_until(lambda: source.client.tasks.submit("scarce", user=user, delay_s=600), "the pool has room")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, servers: dict[str, Broker]) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        tasks = ("chat", "note", "scarce")
        sources = [SourceSettings(name, each.url, QUEUE, tasks, "P2") for name, each in servers.items()]
        sources += [
            SourceSettings(f"bad-{name}", each.url.replace("hunter2", "hunter2x"), tasks=tasks)
            for name, each in servers.items()
        ]
        pools = (PoolSettings("small", waiting_max=SMALL_POOL_TASKS),)
        return replace(
            config,
            tasks=replace(config.tasks, sources=tuple(sources), pools=pools, user_bytes_max=512 << 10, lease_s=4),
        )

    directory = tmp_path_factory.mktemp("sources")
    with app_cluster(directory, "tests.support.apps.sources:app", workers=3, change=change) as running_cluster:
        yield running_cluster
    for log in (directory / "logs").iterdir():
        assert "Traceback" not in log.read_text(), log
        assert "hunter2" not in log.read_text(), log


@pytest.fixture(params=["redis", "rabbitmq"])
def source(request: pytest.FixtureRequest, cluster: LocalCluster, servers: dict[str, Broker]) -> Iterator[Source]:
    with cluster.client() as client:
        yield Source(request.param, servers[request.param], cluster, client)


@pytest.mark.parametrize("source", ["redis"], indirect=True)
def test_the_guides_producer(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sample runs as it is printed."""
    monkeypatch.setenv("REDIS_URL", source.server.url)
    exec(block("calling/http.md", "Submit through Redis or RabbitMQ"), {})
    assert source.history("ann", "Hello") == ["Hello"]


def test_an_id_is_one_task_within_its_source(source: Source) -> None:
    """It is repeated in one window and in a later one. Another caller's key does not take its place."""
    user = unique_name("user")
    source.client.tasks.submit("chat", {"message": "direct"}, user=user, idempotency_key="a")
    source.send(*(message(user, text) for text in "aaba"))
    source.history(user, "b")
    source.send(message(user, "changed", id="a"), message(user, "c"))
    assert source.history(user, "c") == ["direct", "a", "b", "c"]
    source.dead_letters(0)


def test_one_users_messages_share_commits(source: Source) -> None:
    """The tasks of one commit have the same time of submission."""
    user = unique_name("user")
    source.send(*(message(user, number, task="note", arguments={}, delay_s=600) for number in range(400)))
    assert len({task.submitted_unix_ms for task in source.tasks(user, 400)}) < 100


def test_refused_messages_become_dead_letters_and_the_rest_continue(source: Source) -> None:
    """Each has its reason. The source's highest class also lowers a task's default."""
    user = unique_name("user")
    refused: dict[str, dict[str, Any] | bytes] = {
        "JSON is malformed": b"\xff not JSON",
        "exceeds 262144 bytes": message(user, "x" * 1_000_000, id="large"),
        "field `id`": {"task": "chat", "user": user},
        "field `user`": {"id": "1", "task": "note"},
        "reserved prefix": message(source_key("redis"), 1),
        "may not submit 'private'": message(user, 2, task="private", arguments={}),
        "priority P1 is above the limit": message(user, 3, priority="P1"),
        "invalid arguments for chat": message(user, 4, arguments={"message": 4}),
        "invalid arguments for note": message(user, 6, task="note", arguments=[]),
        "delay_s is -1": message(user, 5, delay_s=-1),
    }
    source.send(*(each for index, bad in enumerate(refused.values()) for each in (bad, message(user, f"ok{index}"))))
    assert source.history(user, f"ok{len(refused) - 1}") == [f"ok{index}" for index in range(len(refused))]
    letters = source.dead_letters(len(refused))
    assert [sum(reason in each["reason"] for each in letters) for reason in refused] == [1] * len(refused)
    assert json.dumps(refused["delay_s is -1"]) in [each["message"] for each in letters]
    source.send(message(other := unique_name("user"), 1, task="note", arguments={}))
    assert source.tasks(other, 1)[0].priority == "P2"


def test_a_user_without_quota_or_room_gets_dead_letters(source: Source) -> None:
    """A repetition of an accepted message is not one of them."""
    limited, full, other = (unique_name("user") for _ in range(3))
    source.client.quotas.set("user", limited, limits={"submissions_per_min": 0.1, "submissions_burst": 1})

    def is_limited() -> bool:
        with suppress(QuotaExceeded):
            source.client.tasks.submit("note", user=limited)
            return False
        return True

    source.send(message(limited, "a"))
    source.history(limited, "a")
    wait_until(is_limited, "the dispatcher knows the quota")
    large = {"task": "note", "arguments": {"text": "x" * 200_000}, "delay_s": 600}
    source.send(message(limited, "a"), message(limited, "b"), *(message(full, n, **large) for n in range(4)))
    source.send(message(other, "c"))
    source.history(other, "c")
    reasons = {json.loads(each["message"])["id"]: each["reason"] for each in source.dead_letters(2)}
    assert "submissions_burst" in reasons["b"]
    assert "user_bytes_max" in reasons["3"]


def test_a_full_pool_only_delays(source: Source) -> None:
    """The user's later messages wait, another user's pass, and the retries do not use up the user's quota."""
    user, other = unique_name("user"), unique_name("user")
    source.client.quotas.set("user", user, limits={"submissions_per_min": 0.1, "submissions_burst": 4})
    beside = neighbours(source.client, user, SMALL_POOL_TASKS)  # Other owners would learn of them a second later.
    holders = [take_place(source, each) for each in beside]
    source.send(message(user, 1, task="scarce", arguments={}), message(user, 2))
    wait_until(lambda: "pool small is full" in source.problem(), "the status shows the delay")
    for number in range(5):  # Each is also a retry.
        source.send(message(other, number))
        source.history(other, number)
    assert not source.tasks(user, 0)
    for holder in holders:
        holder.cancel()
    assert source.history(user, 2) == ["2"]
    assert len(source.tasks(user, 2)) == 2
    source.dead_letters(0)
    wait_until(lambda: not source.problem(), "the status is clear")


def test_a_wrong_password_shows_in_the_status_without_it(source: Source) -> None:
    """The workers stay healthy."""
    problem = wait_until(replace(source, name=f"bad-{source.name}").problem, "the status shows the source")
    assert f"at 127.0.0.1:{source.server.port} is unavailable" in problem
    assert "hunter2" not in problem
    assert {view.metrics.health for view in source.client.nodes.list().nodes} == {"healthy"}


def test_no_accepted_task_depends_on_the_broker(source: Source) -> None:
    """Delayed tasks outlive a flush, and run while the broker is down. Consumption then resumes."""
    user = unique_name("user")
    source.send(*(message(user, number, delay_s=1.5) for number in range(3)))
    source.tasks(user, 3)
    source.flush()
    source.send(message(user, "after the flush", delay_s=1.5))
    tasks = source.tasks(user, 4)
    source.server.kill()
    try:
        wait_until(lambda: "is unavailable" in source.problem(), "the status shows the outage")
        assert [source.client.tasks.handle(task.id).wait(WAIT_S).state for task in tasks] == ["succeeded"] * 4
        source.client.tasks.submit("chat", {"message": "direct"}, user=user).result(WAIT_S)
    finally:
        source.server.start()
    source.send(message(user, "last"))
    assert source.history(user, "last") == ["0", "1", "2", "after the flush", "direct", "last"]
    wait_until(lambda: not source.problem(), "the status is clear")


@pytest.mark.parametrize("source", ["redis"], indirect=True)
def test_a_redis_without_free_memory_is_drained(source: Source) -> None:
    """Otherwise nothing would ever free it."""
    user = unique_name("user")
    with Redis.from_url(source.server.url) as client:
        bodies = [json.dumps(message(user, 1)), "invalid"]
        client.pipeline().rpush(QUEUE, *bodies).config_set("maxmemory", 1).execute()
        try:
            source.history(user, 1)
            source.dead_letters(1)
        finally:
            client.config_set("maxmemory", 0)


@pytest.mark.parametrize("fault", ["kill", "drain", pytest.param("freeze", marks=pytest.mark.campaign)])
def test_order_survives_a_change_of_owner_in_mid_stream(source: Source, fault: str) -> None:
    """A full pool holds the stream, so the owner has a full window of which it has accepted a part."""
    users, count = neighbours(source.client, "ann", 10 + SMALL_POOL_TASKS), 30
    holders = [take_place(source, users.pop()) for _ in range(SMALL_POOL_TASKS)]
    turns = [[message(user, number) for user in users] for number in range(count)]
    turns.insert(3, [message(user, "gate", task="scarce", arguments={}) for user in users[1:]])
    source.send(*(each for turn in turns for each in turn))
    source.tasks(users[0], 10)
    owner = source.owner()
    with ExitStack() as recovery:
        if fault == "kill":
            source.cluster.kill(owner)
            recovery.callback(source.cluster.start, [owner])
        elif fault == "drain":
            source.client.nodes.drain(owner)
            recovery.callback(source.client.nodes.undrain, owner)
        else:
            recovery.enter_context(frozen(source.cluster.process(owner)))
        wait_until(lambda: source.owner() not in ("", owner), "another worker owns the source")
        for holder in holders:
            wait_until(holder.cancel, "the pool has room")
        for user in users:
            assert source.history(user, count - 1) == list(map(str, range(count)))
    source.dead_letters(0)
    wait_for_instances(source.cluster)
    source.cluster.wait_ready()
