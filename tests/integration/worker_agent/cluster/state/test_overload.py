"""Worker admission control and client back pressure."""

from __future__ import annotations

import asyncio
import math

import pytest

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import Expired, Overloaded
from coordinator.common.rpc.state import windows
from coordinator.common.rpc.state.types import Put, Write, Written, response_of
from tests.integration.worker_agent.cluster.state.test_service import get, one_worker, put, scope
from tests.support.fakes.cluster import cluster, one_shard, promote, two_replicas
from worker_agent.cluster.state import load_shedding
from worker_agent.cluster.state.load_shedding import Admission
from worker_agent.cluster.state.operations import Operations, Outcome


async def test_excess_writes_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rejection has a retry hint and is counted. Reads and other shards are unaffected."""
    monkeypatch.setattr(load_shedding, "WRITES_MAX", 5)
    async with one_worker() as (shard, worker):
        shard.is_held = True
        for _ in range(5):
            worker.core.try_write(put("a"))
        with pytest.raises(Overloaded) as rejection:
            await worker.core.write(put("a"), scope())
        assert rejection.value.retry_after_s > 0
        assert worker.core.admission.rejected.per_s(asyncio.get_running_loop().time()) > 0
        await worker.core.read(get("a"), scope())
        worker.core.admission.begin_write(shard.shard_id + 1, 1)


async def test_expired_write_is_not_started() -> None:
    """An operation whose deadline passed in a queue fails definitely."""
    async with one_worker() as (shard, worker):
        outcome = Operations(worker.core).start(state_pb2.Operation(write=put("a")), scope(-1).deadline_s)
        assert isinstance(outcome, Outcome)
        assert isinstance(response_of(outcome), Expired)
        assert not shard.submitted


async def test_clients_share_one_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other work overtakes queued requests. Batches and calls without time to wait are rejected first."""
    monkeypatch.setattr(load_shedding, "TIME_SLICE_S", 0.0)
    limits = Admission()
    requests = [asyncio.create_task(limits.wait_for_slice()) for _ in range(load_shedding.QUEUED_MAX // 2)]
    await requests[3]
    assert not requests[10].done()
    limits.admit_call(math.inf)
    with pytest.raises(Overloaded):
        limits.admit_call(math.inf, is_batch=True)
    with pytest.raises(Overloaded):
        limits.admit_call(scope(-0.001).deadline_s)
    await asyncio.gather(*requests)
    limits.admit_call(math.inf, is_batch=True)


async def test_client_retries_rejected_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Single and batched writes all succeed exactly once on a worker that takes only a few at a time."""
    monkeypatch.setattr(load_shedding, "WRITES_MAX", 4)
    async with cluster(one_shard()) as played:
        await asyncio.gather(*(played.client.put(f"u{number}", "a", b"") for number in range(8)))
        results = await played.client.execute([Write(f"u{number}", [Put("b", b"")]) for number in range(8)])
        assert all(isinstance(result, Written) for result in results)
        assert played.shards[0].rows.sequence == 16


async def test_callers_wait_in_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """Callers beyond the window send nothing. They time out definitely, or follow the shard when it fails over."""
    monkeypatch.setattr(windows, "WINDOW_INITIAL", 6)
    async with cluster(*two_replicas()) as played:
        frozen = played.shards[0]
        frozen.is_held = True
        writes = asyncio.gather(*(played.client.put(f"u{number}", "a", b"") for number in range(20)))
        await frozen.until_submitted(3)
        with pytest.raises(Overloaded, match="behind 3 unanswered requests"):
            await played.client.put("late", "a", b"", timeout_s=0.1)
        promote(played, 1)
        await writes
        assert (len(played.workers[0].asked), frozen.rows.sequence) == (3, 20)


async def test_window_follows_the_latency() -> None:
    """Slow responses shrink a worker's window and its shards' windows. Fast ones grow it only while it is in use."""
    shard, worker = windows.Windows().for_operation("w1", 1)
    for _ in range(windows.WINDOW_MAX):
        worker.adapt(math.inf)
    worker.adapt(0.0)
    assert worker.size == 2 * shard.size == windows.WINDOW_MIN
    for _ in range(worker.size):
        await worker.acquire(0.0)
    with pytest.raises(Overloaded):
        await worker.acquire(0.0)
    worker.adapt(0.0)
    await worker.acquire(0.0)
