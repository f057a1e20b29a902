"""The behaviour that every queue backend shares, through the real dispatcher and against real servers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import aio_pika
import pytest

from coordinator.api.v1 import task_pb2
from coordinator.common.model import SystemClock
from coordinator.common.model.errors import BackendUnavailable, NotPrimary, OutcomeUnknown, TaskNotFound
from coordinator.features.tasks.settings import QueueSettings, TaskSettings
from tests.support.drivers.dispatcher import CATALOG, LocalPool, ScriptedExecutor, submission
from tests.support.servers.brokers import ENCODED_PASSWORD, PASSWORD, Broker, RedisCluster, RedisServer
from tests.support.waiting import eventually
from worker_agent.tasks.backends.brokers import check_settings
from worker_agent.tasks.dispatcher.decisions.queues import Phase

BROKERS = REDIS, _, RABBITMQ = [
    pytest.param(name, marks=pytest.mark.full) for name in ("redis", "redis_cluster", "rabbitmq")
]


@pytest.fixture(params=["embedded", *BROKERS])
def broker(request: pytest.FixtureRequest) -> Broker | None:
    return None if request.param == "embedded" else request.getfixturevalue(request.param)


def all_queues_on(broker: Broker | None) -> QueueSettings:
    return QueueSettings(*[broker.url if broker else "embedded"] * 4)


@pytest.fixture
async def pool(broker: Broker | None) -> AsyncIterator[LocalPool]:
    async with LocalPool(TaskSettings(backoff_s=0.01, queues=all_queues_on(broker))) as running:
        yield running


async def submit(pool: LocalPool, *tasks: task_pb2.TaskSubmission) -> list[str]:
    """Submit tasks in one batch and wait until any broker has delivered them."""
    dispatcher = await pool.dispatcher()
    task_ids = [outcome.id for outcome in await dispatcher.submit(tasks, CATALOG)]
    assert all(task_ids)
    entries = dispatcher.machine.table.entries.values()
    await eventually("delivery", lambda: all(entry.phase is not Phase.PUBLISHED for entry in entries))
    return task_ids


async def run(executor: ScriptedExecutor, count: int, outcome: str = "SUCCEEDED") -> list[str]:
    """Finish the next assignments and return their task ids."""
    task_ids = []
    for _ in range(count):
        assignment = await executor.take()
        executor.finish(assignment, outcome)
        task_ids.append(assignment.task_id)
    return task_ids


async def wait_for_queues(pool: LocalPool, *, available: bool) -> None:
    async def is_reported() -> bool:
        try:
            return all((not queue.problem) == available for queue in (await pool.dispatcher()).stats().queues)
        except NotPrimary:
            return False

    await eventually(f"all queues report available={available}", is_reported)


async def test_classes_run_by_priority_then_in_order(pool: LocalPool) -> None:
    """The order holds across all four queues."""
    tasks = [submission(priority=f"P{number}") for number in (6, 5, 4, 3, 2, 1, 0, 2, 0)]
    await submit(pool, *tasks)
    assert await run(pool.executor(), len(tasks)) == [task.id for task in sorted(tasks, key=lambda task: task.priority)]


async def test_users_take_turns(pool: LocalPool) -> None:
    """One user's backlog in the normal queue does not delay another user."""
    task_ids = await submit(pool, *(submission(priority="P4", user=user) for user in ["ann"] * 600 + ["bob"]))
    assert task_ids[-1] in await run(pool.executor(), 2)


@pytest.mark.parametrize(("low", "high"), [("P6", "P0"), ("P3", "P2")])
async def test_urgent_task_gets_the_next_slot(pool: LocalPool, low: str, high: str) -> None:
    """It passes 3,000 prefetched tasks, in another queue or in its own."""
    for _ in range(3):
        await submit(pool, *(submission(priority=low) for _ in range(1_000)))
    executor = pool.executor()
    running = await executor.take()
    urgent = await pool.submit(submission(priority=high))
    executor.finish(running)
    assert await run(executor, 1) == [urgent.id]


async def test_delay_deadline_and_cancellation(pool: LocalPool) -> None:
    """A delayed task starts when it is due. Expired and cancelled tasks never start."""
    expired, cancelled = await submit(pool, submission(deadline_s=0.01), submission())
    assert (await pool.cancel(cancelled)).state == task_pb2.TASK_STATE_CANCELLED
    assert (await pool.wait(expired)).state == task_pb2.TASK_STATE_EXPIRED
    [delayed] = await submit(pool, submission(delay_s=0.2))
    assert await run(pool.executor(), 1) == [delayed]
    task = await pool.wait(delayed)
    assert task.attempts[0].started_unix_ms >= task.submitted_unix_ms + 200


async def test_dead_letter_survives_a_restart_and_is_replayed(pool: LocalPool) -> None:
    """Three failures make a dead letter."""
    [task_id] = await submit(pool, submission(priority="P1"))
    executor = pool.executor()
    await run(executor, 3, "FAILED")
    assert (await pool.wait(task_id)).state == task_pb2.TASK_STATE_FAILED
    await pool.restart()
    assert await (await pool.dispatcher()).resolve_dead([task_id], drop=False) == 1
    await run(executor, 1)
    assert (await pool.wait(task_id)).state == task_pb2.TASK_STATE_SUCCEEDED


async def test_new_dispatcher_keeps_attempts_and_order(pool: LocalPool) -> None:
    """It also fences the previous dispatcher, which is still connected."""
    task_ids = await submit(pool, *(submission("chat", "P1", user="ann") for _ in range(3)))
    executor = pool.executor(slots=3)
    first = await executor.take()
    task_ids += await submit(pool, submission("chat", "P1", user="ann"))
    old = await pool.dispatcher()
    await pool.dispatcher(take_over=True)
    with pytest.raises((NotPrimary, OutcomeUnknown)):
        await old.cancel(task_ids[1])
    executor.finish(first, "FAILED")
    retry = await executor.take()
    assert (retry.task_id, retry.attempt) == (first.task_id, 2)
    executor.finish(retry)
    assert await run(executor, 3) == task_ids[1:]


async def test_idempotency_key_expires_with_the_result(broker: Broker | None) -> None:
    """The key is a duplicate while the record exists, and runs again afterwards."""
    task = submission(idempotency_key="once")

    async def is_gone(pool: LocalPool) -> bool:
        [found] = await asyncio.gather(pool.get(task.id), return_exceptions=True)
        return isinstance(found, TaskNotFound)

    async with LocalPool(TaskSettings(result_ttl_s=0.1, queues=all_queues_on(broker))) as pool:
        executor = pool.executor()
        for _ in range(2):
            assert [(await pool.submit(task)).is_duplicate for _ in range(2)] == [False, True]
            await run(executor, 1)
            await eventually("the result expires", lambda: is_gone(pool))


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
async def test_outage_refuses_submissions_then_consumption_resumes(
    pool: LocalPool, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    """Tasks accepted before the broker is killed run once, including one that finishes during the outage."""
    task_ids = await submit(pool, *(submission(priority="P1") for _ in range(3)))
    executor = pool.executor()
    first = await executor.take()
    broker.kill()
    try:
        await wait_for_queues(pool, available=False)
        with pytest.raises(BackendUnavailable, match=r"queue high is unavailable: R\w+ at 127\.0\.0\.1") as raised:
            await pool.submit(submission())
        executor.finish(first)
    finally:
        await asyncio.to_thread(broker.start)
    await wait_for_queues(pool, available=True)
    task_ids += await submit(pool, submission(priority="P1"))
    assert await run(executor, 3) == task_ids[1:]
    assert [len((await pool.wait(task_id)).attempts) for task_id in task_ids] == [1] * 4
    assert "hunter2" not in f"{raised.value} {caplog.text}"


@pytest.mark.full
async def test_redis_drops_connections_repeatedly(redis: RedisServer) -> None:
    """Three times, Redis drops all connections and rejects the reconnection. Each outage is reported and ends."""
    redis.call("ACL", "SETUSER", "fleet", "on", f">{PASSWORD}", "~fleet:*", "+@all")
    url = f"redis://fleet:{ENCODED_PASSWORD}@127.0.0.1:{redis.port}"
    async with LocalPool(TaskSettings(queues=QueueSettings(url, url, url, url))) as pool:
        task_ids = await submit(pool, *(submission(priority="P0") for _ in range(4)))
        executor = pool.executor()
        for _ in range(3):
            assignment = await executor.take()
            redis.call("ACL", "SETUSER", "fleet", "off")
            assert redis.call("CLIENT", "KILL", "USER", "fleet")
            executor.finish(assignment)
            await wait_for_queues(pool, available=False)
            redis.call("ACL", "SETUSER", "fleet", "on")
        await run(executor, 1)
        assert [len((await pool.wait(task_id)).attempts) for task_id in task_ids] == [1] * 4


@pytest.mark.parametrize("broker", [REDIS], indirect=True)
async def test_idempotency_key_does_not_outlive_lost_data(pool: LocalPool, broker: RedisServer) -> None:
    """After Redis loses a waiting task, submitting its key again runs it."""
    task = submission(idempotency_key="once")
    await pool.submit(task)
    broker.call("FLUSHALL")
    assert not (await pool.submit(task)).is_duplicate
    assert await run(pool.executor(), 1) == [task.id]


@pytest.mark.parametrize("broker", [REDIS], indirect=True)
@pytest.mark.parametrize("has_moved", [False, True])
async def test_a_rollback_is_reported_once(pool: LocalPool, broker: RedisServer, has_moved: bool) -> None:
    """The next dispatcher notices that Redis has returned to a snapshot, on the same worker or on another."""
    await pool.submit(submission())
    keys = broker.call("KEYS", f"fleet:{{{pool.config.name}:*")
    snapshot = {key: broker.call("DUMP", key) for key in keys}
    await pool.restart()
    await pool.submit(submission())
    assert not (await pool.dispatcher()).samples().HasField("broker_loss")
    if has_moved:
        await eventually("the home store has a copy", lambda: pool.store().scan("broker/", "", 1))
        pool.move_to(SystemClock())
    await pool.restart()
    for key, value in snapshot.items():
        broker.call("RESTORE", key, 0, value, "REPLACE")
    loss = (await pool.dispatcher()).samples().broker_loss
    assert (loss.broker, loss.writes) == (f"127.0.0.1:{broker.port}", 1)
    await pool.restart()
    assert (await pool.dispatcher()).samples().broker_loss == loss


@pytest.mark.full
async def test_unreadable_redis_settings_are_reported(redis: RedisServer) -> None:
    """No warning contains the password."""
    redis.call("ACL", "SETUSER", "limited", "on", f">{PASSWORD}", "~fleet:*", "+@all", "-config")
    (denied,) = await check_settings(f"redis://limited:{ENCODED_PASSWORD}@127.0.0.1:{redis.port}")
    assert "denies CONFIG GET" in denied
    (unreachable,) = await check_settings(f"redis://:{ENCODED_PASSWORD}@127.0.0.1:1")
    assert unreachable.startswith("settings not checked")
    assert "hunter2" not in denied + unreachable


@pytest.mark.full
async def test_every_server_of_a_redis_cluster_is_checked(redis_cluster: RedisCluster) -> None:
    """The warning names the one server that evicts."""
    node = redis_cluster.nodes[-1]
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    try:
        (warning,) = [each for each in await check_settings(redis_cluster.url) if "maxmemory-policy" in each]
    finally:
        node.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
    assert f":{node.port} has maxmemory-policy allkeys-lru" in warning


@pytest.mark.parametrize("broker", [RABBITMQ], indirect=True)
async def test_handler_outlasts_the_acknowledgement_timeout(
    pool: LocalPool, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    """The task runs once and its queue stays up, while RabbitMQ disconnects a consumer that does hold a message."""
    [task_id] = await submit(pool, submission())
    executor = pool.executor(slots=2)
    assignment = await executor.take()
    async with await aio_pika.connect(broker.url) as connection:
        channel = await connection.channel()
        control = await channel.declare_queue(exclusive=True)
        await channel.default_exchange.publish(aio_pika.Message(b""), control.name)
        await control.consume(asyncio.Queue[object]().put)
        await eventually("the acknowledgement timeout", lambda: channel.is_closed)
    executor.finish(assignment, result="1")
    task = await pool.wait(task_id)
    assert (task.result, len(task.attempts)) == ("1", 1)
    assert "unavailable" not in caplog.text
