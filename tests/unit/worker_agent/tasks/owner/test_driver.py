"""Which owners the driver discards after a failure, and what their callers are told."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from unittest.mock import Mock, patch

import pytest

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model import key_hash
from coordinator.common.model.errors import CorruptData, NotPrimary, OutcomeUnknown, TooFewReplicas
from coordinator.fleet.tasks import model
from tests.support.drivers.owner import Fleet
from tests.support.fakes.grants import KEYS
from tests.support.fakes.state import Rows
from worker_agent.cluster.state.writes import PendingWrite, encode_record
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.machine import Owner

CORRUPTION = CorruptData("a row has a wrong checksum")


class Shard:
    """One user's shard in memory, and its owner."""

    def __init__(self, driver: Driver, user: str) -> None:
        self.driver = driver
        self.user = user
        self.rows = Rows()
        self.storage = Mock()
        self.storage.submit.side_effect = self._write
        self.storage.pending_writes.return_value = []

    async def start_owner(self) -> None:
        place = key_hash(self.user)
        self.owner = Owner(self.driver.node.context, place, place, lambda: self.rows)
        self.discarded = asyncio.Event()
        self.driver.add(self.owner, self.storage, self.discarded.set)
        await self.driver.load(self.owner)

    async def submit_task(self) -> bool:
        task = TaskSubmission(name="work", user=self.user, nonce="1")
        task.id = model.new_task_id(task, KEYS.task_id_key)
        tenant = self.driver.apply(self.owner.tenant, self.user)
        return await self.driver.ask(tenant, lambda: self.owner.accept(task), is_change=True)

    def _write(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[int]:
        durable = asyncio.Future[int]()
        durable.set_result(self.rows.apply(encode_record(user, rows)))
        return durable


@pytest.fixture
async def driver() -> AsyncIterator[Driver]:
    worker = Fleet().worker
    worker.node.close(worker.owner)
    driver = Driver(worker.node, call_later=Mock())
    yield driver
    driver.close()


async def start_shard(driver: Driver, user: str) -> Shard:
    shard = Shard(driver, user)
    await shard.start_owner()
    return shard


async def test_a_bug_in_a_request_discards_every_owner(driver: Driver, caplog: pytest.LogCaptureFixture) -> None:
    """Any of them may be in the middle of a change."""
    ann = await start_shard(driver, "ann")
    bob = await start_shard(driver, "bob")
    with pytest.raises(NotPrimary, match="restarting"):
        driver.apply(lambda: 1 / 0)
    assert ann.discarded.is_set()
    assert bob.discarded.is_set()
    assert "ZeroDivisionError" in caplog.text


async def test_a_bug_in_a_background_job_discards_only_its_owner(driver: Driver) -> None:
    async def job() -> None:
        raise RuntimeError("a bug")

    ann = await start_shard(driver, "ann")
    bob = await start_shard(driver, "bob")
    driver.spawn(ann.owner, job())
    await ann.discarded.wait()
    assert await bob.submit_task()


@pytest.mark.parametrize("error", [TooFewReplicas("only one replica is in sync"), CORRUPTION])
async def test_a_failed_write_discards_only_its_owner(driver: Driver, error: Exception) -> None:
    ann = await start_shard(driver, "ann")
    bob = await start_shard(driver, "bob")
    ann.storage.submit.side_effect = error
    in_same_tick = asyncio.create_task(bob.submit_task())
    with pytest.raises(OutcomeUnknown, match=str(error)):
        await ann.submit_task()
    assert ann.discarded.is_set()
    assert await in_same_tick


@pytest.mark.parametrize("has_replica", [True, False])
async def test_the_next_owner_refuses_a_user_whose_last_copy_is_corrupt(driver: Driver, has_replica: bool) -> None:
    """If it read those rows again, it would be discarded too."""
    ann = await start_shard(driver, "ann")
    bob = await start_shard(driver, "bob")
    ann.storage.report_corruption.return_value = has_replica
    with patch.object(ann.rows, "get", side_effect=CORRUPTION), pytest.raises(NotPrimary):
        await ann.submit_task()
    ann.storage.report_corruption.assert_called_once_with(CORRUPTION)
    assert ann.discarded.is_set()
    assert await bob.submit_task()

    await ann.start_owner()
    if has_replica:
        assert await ann.submit_task()
    else:
        with pytest.raises(CorruptData):
            await ann.submit_task()
    assert not ann.discarded.is_set()
