"""The Redis and RabbitMQ clients against real servers."""

from __future__ import annotations

import asyncio
import secrets
import traceback
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import aio_pika
import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P1 as P1
from coordinator.common.model.errors import BackendUnavailable, NotPrimary
from tests.support.servers.brokers import (
    ACK_TIMEOUT_S,
    PASSWORD,
    RabbitServer,
    RedisCluster,
    RedisServer,
    frozen,
    running,
)
from worker_agent.tasks.backends.brokers import make_backlog, make_store
from worker_agent.tasks.backends.interface import Backlog, RecordStore

pytestmark = pytest.mark.full
on_stores = pytest.mark.parametrize("url", ["redis", "redis_cluster"], indirect=True)
on_backlogs = pytest.mark.parametrize("url", ["redis", "redis_cluster", "rabbitmq"], indirect=True)


class Clients(AsyncExitStack):
    """Opens clients under a unique cluster name and closes them after the test."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = secrets.token_hex(4)

    async def store(self, url: str, fence: int = 1, partition: str = "pool.0") -> RecordStore:
        store = make_store(url, self.cluster, partition)
        self.push_async_callback(store.close)
        await store.open(fence)
        return store

    async def backlog(self, url: str) -> Backlog:
        backlog = make_backlog(url, self.cluster, "pool.0", "critical")
        self.push_async_callback(backlog.close)
        await backlog.open()
        return backlog


@pytest.fixture
async def clients() -> AsyncIterator[Clients]:
    async with Clients() as opened:
        yield opened


@pytest.fixture
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param).url)


async def receive(backlog: Backlog, count: int) -> list[str]:
    received: list[str] = []
    while len(received) < count:
        received += await backlog.receive()
    return received


@on_stores
async def test_store_is_an_ordered_map(clients: Clients, url: str) -> None:
    """The largest commit, empty and binary values, deletions and paged scans all work."""
    store = await clients.store(url)
    rows = {f"b/{number:04}": b"\0\xff" * (number % 3) for number in range(5_000)}
    await store.commit(rows)
    assert await store.scan("", "", 10_000) == list(rows.items())
    await store.commit({"a": b"1", "c": b"2", **dict.fromkeys(list(rows)[3:])})
    assert await store.read(["b/0000", "b/0003", "c"]) == [b"", None, b"2"]
    assert await store.read([]) == []
    assert await store.scan("b/", "", 2) == list(rows.items())[:2]
    assert await store.scan("b/", "b/0001", 2) == list(rows.items())[2:3]
    assert await store.scan("a", "", 2) == [("a", b"1")]
    assert await (await clients.store(url, partition="pool.1")).scan("", "", 1) == []


@on_stores
async def test_store_fences_the_previous_writer(clients: Clients, url: str) -> None:
    """A deposed writer can neither commit, read nor reopen, up to the largest fence."""
    old = await clients.store(url, 2**53 - 2)
    await old.commit({"key": b"kept"})
    new = await clients.store(url, 2**53 - 1)
    for call in (old.commit({"key": None}), old.read(["key"]), clients.store(url, 2**53 - 2)):
        with pytest.raises(NotPrimary):
            await call
    assert await new.read(["key"]) == [b"kept"]


async def test_store_detects_lost_writes(clients: Clients, redis: RedisServer) -> None:
    """A rollback to an earlier state with the same fence, as after a replica's promotion, is not silent."""
    store = await clients.store(redis.url)
    [key] = redis.call("KEYS", "*:records")
    snapshot = redis.call("DUMP", key)
    await store.commit({"lost": b""})
    redis.call("RESTORE", key, 0, snapshot, "REPLACE")
    for call in (store.commit({"next": b""}), store.read(["lost"])):
        with pytest.raises(NotPrimary, match="lost writes"):
            await call


async def test_full_redis_refuses_a_whole_commit(clients: Clients, redis: RedisServer) -> None:
    """At maxmemory, a commit changes nothing and the error says why."""
    store = await clients.store(redis.url)
    await store.commit({"old": b"1"})
    redis.call("CONFIG", "SET", "maxmemory", 1)
    with pytest.raises(BackendUnavailable, match="maxmemory"):
        await store.commit({"old": None, "new": b"2"})
    assert await store.read(["old", "new"]) == [b"1", None]


async def test_redis_cluster_resharding_and_failover(clients: Clients, redis_binary: Path, tmp_path: Path) -> None:
    """Open clients follow a slot migration. After a master dies, new clients find its promoted replica."""
    with (
        running(RedisCluster(redis_binary, tmp_path)) as cluster,
        running(RedisServer(redis_binary, tmp_path, is_clustered=True)) as replica,
    ):
        store, backlog = await clients.store(cluster.url), await clients.backlog(cluster.url)
        delivery = asyncio.create_task(backlog.receive())
        target, other, source = sorted(cluster.nodes, key=lambda node: node.call("DBSIZE"))
        keys, target_id = source.call("KEYS", "*"), target.call("CLUSTER", "MYID")
        slot = source.call("CLUSTER", "KEYSLOT", keys[0])
        target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.call("CLUSTER", "MYID"))
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        await store.commit({"before": b"1"})
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 5_000, "AUTH", PASSWORD, "KEYS", *keys)
        await store.commit({"during": b"2"})
        for node in (target, source, other):
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target_id)
            replica.call("CLUSTER", "MEET", "127.0.0.1", node.port, node.bus_port)
        await store.commit({"after": b"3"})
        await backlog.publish([("task", P0)])
        assert await delivery == ["task"]

        replica.wait_for(b"cluster_state:ok", "CLUSTER", "INFO")
        replica.call("CLUSTER", "REPLICATE", target_id)
        replica.wait_for(b"master_link_status:up", "INFO", "replication")
        target.kill()
        with pytest.raises(BackendUnavailable):
            await store.read(["after"])
        replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
        for node in (source, other):
            node.wait_for(b"disconnected\n", "CLUSTER", "NODES")  # The dead master has no slots left.
        store = await clients.store(cluster.url, 2)
        assert await store.read(["before", "during", "after"]) == [b"1", b"2", b"3"]


@on_backlogs
async def test_backlog_delivers_in_order_without_acks(clients: Clients, url: str) -> None:
    """Thousands of unacked deliveries do not hold back an urgent task."""
    backlog = await clients.backlog(url)
    task_ids = [f"task{number}" for number in range(3_000)]
    await backlog.publish([(task_id, P1) for task_id in task_ids])
    assert await receive(backlog, 3_000) == task_ids
    await backlog.publish([("urgent", P0)])
    assert await backlog.receive() == ["urgent"]


@on_backlogs
async def test_deposed_consumer_takes_no_tasks(clients: Clients, url: str) -> None:
    """A previous dispatcher that is still connected does not share the deliveries."""
    stale = asyncio.create_task((await clients.backlog(url)).receive())
    backlog = await clients.backlog(url)
    for task_id in "abcd":
        await backlog.publish([(task_id, P0)])
    assert await receive(backlog, 4) == list("abcd")
    stale.cancel()
    await asyncio.gather(stale, return_exceptions=True)


async def test_rabbitmq_keeps_a_message_until_its_tasks_are_acked(
    clients: Clients, rabbitmq: RabbitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Waiting tasks stay in a durable priority queue, even beyond the server's acknowledgement timeout."""
    monkeypatch.setattr("worker_agent.tasks.backends.rabbitmq.HOLD_S_MAX", ACK_TIMEOUT_S / 10)
    backlog = await clients.backlog(rabbitmq.url)
    await backlog.publish([("a", P0), ("a", P0), ("b", P1), ("c", P1)])
    for _ in range(15):
        assert sorted(await receive(backlog, 4)) == list("aabc")
    await backlog.ack(["a", "b", "b", "unknown"])
    await backlog.close()
    async with await aio_pika.connect(rabbitmq.url) as connection, connection.channel() as channel:
        name = f"fleet.{clients.cluster}.pool.0.critical"
        queue = await channel.declare_queue(name, durable=True, arguments={"x-max-priority": 10})
        async with queue.iterator() as messages:
            message = await anext(messages)
    assert (message.body, message.priority, message.delivery_mode) == (b"b c", 9, aio_pika.DeliveryMode.PERSISTENT)


async def test_rabbitmq_reports_a_deleted_queue(clients: Clients, rabbitmq: RabbitServer) -> None:
    """The consumer fails instead of waiting forever, and nothing is published into the void."""
    backlog = await clients.backlog(rabbitmq.url)
    async with await aio_pika.connect(rabbitmq.url) as connection, connection.channel() as channel:
        await channel.queue_delete(f"fleet.{clients.cluster}.pool.0.critical")
    with pytest.raises(BackendUnavailable, match="was deleted"):
        await backlog.receive()
    with pytest.raises(BackendUnavailable):
        await backlog.publish([("task", P0)])


async def test_unresponsive_brokers_time_out(clients: Clients, redis: RedisServer, rabbitmq: RabbitServer) -> None:
    """Opening, publishing and closing all return while the server is frozen."""
    urls = [redis.url, rabbitmq.url]
    backlogs = [await clients.backlog(url) for url in urls]
    with frozen(redis), frozen(rabbitmq):
        publishing = [backlog.publish([("task", P0)]) for backlog in backlogs]
        for error in await asyncio.gather(*publishing, *map(clients.backlog, urls), return_exceptions=True):
            assert isinstance(error, BackendUnavailable)
            assert "no response within 2 s" in str(error)
        await clients.aclose()


@on_backlogs
async def test_login_errors_hide_the_password(clients: Clients, url: str, caplog: pytest.LogCaptureFixture) -> None:
    """The error names the broker's address. Neither its traceback nor the debug log has the password."""
    caplog.set_level("DEBUG")
    with pytest.raises(BackendUnavailable, match=r"at 127\.0\.0\.1:\d+") as raised:
        await clients.backlog(url.replace("@", "wrong@"))
    assert "hunter2" not in "".join(traceback.format_exception(raised.value)) + caplog.text
