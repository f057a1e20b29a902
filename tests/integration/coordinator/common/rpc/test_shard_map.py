"""The load that a client's shard map puts on the masters, and the errors of a fetch."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.common.model.errors import CoordinatorError, Expired, OutcomeUnknown, TimedOut
from coordinator.common.rpc import shard_map, table_cache
from coordinator.common.rpc.digests import SHARD_MAP, SHARD_WORKERS
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.shard_map import ShardMapCache
from tests.support.fakes.masters import ScriptedMaster, always, masters

TIMEOUT_S = 30.0
FOREVER_S = 3_600.0


def listing(generation: int) -> cluster_pb2.ListShardsResponse:
    shard = types_pb2.Shard(id=1, primary="w1", in_sync=["w1"])
    return cluster_pb2.ListShardsResponse(shards=[shard], addresses={"w1": "w1:1"}, generation=generation)


@asynccontextmanager
async def fetched_map() -> AsyncIterator[tuple[ShardMapCache, Masters, ScriptedMaster]]:
    async with masters(always(listing(5))) as [master]:
        connections = Masters([master.address], timeout_s=TIMEOUT_S)
        cache = ShardMapCache(connections)
        try:
            assert (await cache.table(TIMEOUT_S)).locate("ann").address == "w1:1"
            yield cache, connections, master
        finally:
            await cache.close()
            await connections.close()


async def test_a_fetch_does_not_list_the_workers() -> None:
    async with fetched_map() as (_, _, master):
        assert {type(request) for request in master.requests} == {cluster_pb2.ListShardsRequest}


@pytest.mark.parametrize(
    ("answer", "timeout_s"),
    [(None, 0.1), (TimedOut("no answer"), TIMEOUT_S), (OutcomeUnknown("the connection ended"), TIMEOUT_S)],
)
async def test_an_unanswered_fetch_is_a_definite_failure(
    answer: CoordinatorError | None, timeout_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fetch changes nothing, and the request that needs the map has not been sent."""
    async with fetched_map() as (cache, _, master):
        master.script = always(answer)
        monkeypatch.setattr(table_cache, "STALE_TIMEOUT_S", 0.2)
        with pytest.raises(Expired):
            await cache.refresh(timeout_s)


@pytest.mark.parametrize(("changed_at", "generation"), [(4, 5), (5, 5), (6, 7), (None, 7)])
async def test_a_poll_fetches_unless_the_leader_confirms_the_table(changed_at: int | None, generation: int) -> None:
    async with fetched_map() as (cache, connections, master):
        master.script = always(listing(7))
        connections.digests.announce({} if changed_at is None else {SHARD_MAP: changed_at.to_bytes(8)}, FOREVER_S)
        assert (await cache.poll(TIMEOUT_S)).generation == generation
        assert (await cache.refresh(TIMEOUT_S)).generation == 7


@pytest.mark.parametrize(("workers_changed_at", "fetches"), [(5, 1), (6, 2)])
async def test_moves_among_the_same_workers_cost_an_instance_no_fetch(workers_changed_at: int, fetches: int) -> None:
    async with fetched_map() as (cache, connections, master):
        master.script = always(listing(7))
        digests = {SHARD_MAP: (7).to_bytes(8), SHARD_WORKERS: workers_changed_at.to_bytes(8)}
        connections.digests.announce(digests, FOREVER_S)
        assert await cache.poll_workers(TIMEOUT_S) == {"w1:1"}
        assert cache.fetches == fetches


async def test_an_instance_sleeps_until_other_workers_are_announced() -> None:
    async with fetched_map() as (cache, connections, _):
        connections.digests.announce({SHARD_WORKERS: (5).to_bytes(8)}, FOREVER_S)
        waiting = asyncio.create_task(cache.wait_for_workers(interval_s=0))
        await cache.refresh(TIMEOUT_S)  # Many turns of the event loop.
        assert not waiting.done()
        connections.digests.announce({SHARD_WORKERS: (6).to_bytes(8)}, FOREVER_S)
        await asyncio.wait_for(waiting, TIMEOUT_S)


@pytest.mark.parametrize(("backoff_s", "generation"), [(FOREVER_S, 5), (0, 7)])
async def test_refreshes_back_off_from_slow_masters(
    backoff_s: float, generation: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After two slow fetches, callers get the cached table at once until the backoff ends or the shards change."""
    async with fetched_map() as (cache, connections, master):
        master.script = always(None)
        with monkeypatch.context() as patch:
            patch.setattr(shard_map, "backoff_s", lambda *_: backoff_s)
            patch.setattr(shard_map, "SLOW_FETCH_S", 0.02)
            for name in ("LEADER_TIMEOUT_S", "STALE_TIMEOUT_S"):
                patch.setattr(table_cache, name, 0.02)
            for _attempt in range(2):
                with pytest.raises(CoordinatorError):
                    await cache.refresh(TIMEOUT_S)
        master.script = always(listing(7))
        assert (await cache.refresh(TIMEOUT_S)).generation == generation
        connections.digests.announce({SHARD_MAP: (7).to_bytes(8)}, FOREVER_S)
        assert (await cache.refresh(TIMEOUT_S)).generation == 7
