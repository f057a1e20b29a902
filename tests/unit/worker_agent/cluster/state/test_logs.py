"""Logs in a shard: concurrent writes, limits, bounded work and upkeep."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coordinator.api.v1.session_pb2 import ShardStats, ShardStatsReport
from coordinator.api.v1.state_pb2 import LogChange, LogRange, Mutation, ReadRequest, WriteRequest
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import log_rows
from coordinator.common.model.errors import InvalidRequest, Refused
from coordinator.common.model.logs import LOG_MARKER
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent.cluster.state import limits, logs
from worker_agent.cluster.state.upkeep import Upkeep
from worker_agent.common.protocol.requests import ReadLog
from worker_agent.tasks.executor.owners.user_state import Reads, read_log

SETTINGS = StateSettings(user_keys_max=2, user_bytes_max=100_000)


class Ann:
    """One user of one shard."""

    def __init__(self) -> None:
        self.shard = FakeShard(Rows())
        self.state = LocalState(FakeHost(self.shard), SETTINGS)

    async def write(self, *mutations: Mutation, **options: Any) -> None:
        await self.state.send(WriteRequest(user="ann", mutations=mutations, **options))

    async def append(self, *values: bytes, keep: int | None = None, **options: Any) -> None:
        await self.write(Mutation(key="log", log=LogChange(values=values, keep=keep)), **options)

    async def read(self) -> Any:
        return await self.state.send(ReadRequest(user="ann", keys=["log"], log=LogRange(limit=1_000)))

    def upkeep(self) -> Upkeep:
        return Upkeep(FakeHost(self.shard), self.state.core, SETTINGS)


@pytest.fixture
async def ann() -> Ann:
    return Ann()


async def test_concurrent_and_repeated_appends_apply_once(ann: Ann) -> None:
    values = [b"%d" % number for number in range(30)]
    await asyncio.gather(*(ann.append(value, request_id=value.decode()) for value in values * 2))
    assert (await ann.read()).log.values == values


@pytest.mark.parametrize("order", [1, -1])
async def test_a_put_and_an_append_in_flight_do_not_mix(ann: Ann, order: int) -> None:
    writes = [ann.append(b"1"), ann.write(Mutation(key="log", put=b"2"))][::order]
    first, second = await asyncio.gather(*writes, return_exceptions=True)
    assert (first, type(second)) == (None, InvalidRequest)


@pytest.mark.parametrize(
    "mutation",
    [
        Mutation(key="a", put=LOG_MARKER),
        Mutation(key="a", log=LogChange(values=[b""] * 10_001)),
        Mutation(key="a", log=LogChange(values=[b"x" * ((1 << 20) + 1)])),
        Mutation(key=log_rows.TOTALS, log=LogChange(values=[b"x"])),
    ],
)
async def test_a_bad_write_changes_nothing(ann: Ann, mutation: Mutation) -> None:
    with pytest.raises(InvalidRequest):
        await ann.write(mutation, include_hidden=True)
    assert ann.shard.rows.sequence == 0


async def test_a_full_user_is_refused_until_a_trim(ann: Ann) -> None:
    await ann.append(*[b"x" * 968] * 99)
    with pytest.raises(Refused, match=r"raise state\.user_bytes_max"):
        await ann.append(b"x" * 1_000)
    assert (await ann.read()).log.end == 99
    await ann.append(b"x" * 1_000, keep=98)


def test_one_oversized_write_does_not_stop_a_task_and_refusals_expire() -> None:
    refusals = limits.Refusals()
    refusals.add(0, "ann", "chat", is_full=False)
    assert refusals.of(1, "ann") == []
    refusals.add(1, "ann", "chat", is_full=False)
    assert [refusals.of(now_s, "ann") for now_s in (2, 1 + limits.REFUSAL_TTL_S)] == [["chat"], []]


async def test_a_long_log_is_deleted_at_once_and_swept_by_the_next_primary(ann: Ann) -> None:
    """Its 400 rows count as one key, and the deletion touches a bounded number of them."""
    for _ in range(400):
        await ann.append(b"x")
    await ann.state.send(WriteRequest(user="ann", mutations=[Mutation(key="log", delete=True)]))
    assert (await ann.read()).log.end == limits.state_size(ann.shard.rows, "ann").bytes == 0
    assert ann.shard.rows.size("ann").keys > 400 - 2 * logs.SWEEP_ROWS
    ann.state.core.marked_users.clear()
    await ann.upkeep().make_pass()
    assert ann.shard.rows.size("ann").keys == 0


@pytest.mark.usefixtures("virtual_time")
async def test_a_write_wakes_the_idle_upkeep(ann: Ann) -> None:
    """It goes back to sleep afterwards."""
    upkeep = ann.upkeep()
    running = asyncio.create_task(upkeep.run())
    await asyncio.sleep(5)
    await ann.append(*[b"x" * 968] * 90)
    await asyncio.sleep(5)
    assert upkeep.users_near_limit == 1
    assert not ann.state.core.upkeep_due.is_set()
    running.cancel()
    await asyncio.wait([running])


async def test_a_user_is_reported_while_near_a_limit(ann: Ann) -> None:
    upkeep = ann.upkeep()

    async def reported() -> tuple[int, str, int]:
        await upkeep.make_pass()
        (stats,) = upkeep.add_to(ShardStatsReport(shards=[ShardStats(shard_id=1)])).shards
        return stats.users_near_limit, stats.fullest_user, stats.fullest_user_percent

    await ann.append(*[b"x" * 968] * 79)
    assert await reported() == (0, "", 0)
    await ann.append(*[b"x" * 968] * 11)
    assert await reported() == (1, "ann", 90)
    await ann.append(keep=1)
    assert await reported() == (0, "", 0)


async def test_an_attempt_does_not_see_later_appends_or_another_log(ann: Ann) -> None:
    reads = Reads()

    async def send(request: Any) -> Any:
        request.user = "ann"
        return await ann.state.send(request)

    async def tail() -> str | None:
        return await read_log(send, ReadLog("log", 0, 2, 2), reads)

    await ann.append(b"1", b"2", b"3")
    first = await tail()
    await ann.append(b"4")
    assert await tail() == first == '[0, 3, 1, ["2", "3"]]'
    await ann.write(Mutation(key="log", delete=True))
    await ann.append(b"5", b"6", b"7")
    assert await tail() == "[0, 3, 3, []]"
