"""The scrub of a worker: every stretch of every shard once in a round, spread over its time; and a store's queue."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.model import HASH_SPACE, ManualClock
from coordinator.common.model.errors import CorruptData
from tests.support.drivers.commit_loop import commit_loop
from tests.support.waiting import WAIT_S
from worker_agent.cluster.shards.scrub import EMPTY_WAIT_S_MAX, Scrub, batch_count
from worker_agent.cluster.shards.scrub_stats import ScrubStats
from worker_agent.cluster.storage.operations import ReadChunk, SeeEpoch, StoreDone, StoreFailed
from worker_agent.cluster.storage.queue import StoreQueue
from worker_agent.cluster.storage.scan import SCRUB_ROWS
from worker_agent.cluster.storage.store import ShardStore, create_store


class FakeShard:
    """A shard with a store of some stretches."""

    def __init__(self, rows: int, steps: int) -> None:
        self.count = rows
        self.steps = steps
        self.asked: list[tuple[float, bytes]] = []

    async def rows(self) -> int:
        return self.count

    async def scrub(self, cursor: bytes) -> bytes:
        self.asked.append((asyncio.get_running_loop().time(), cursor))
        number = int(cursor or b"0") + 1
        return b"%d" % number if number < self.steps else b""


class TimeSlice:
    """Lets the scrub sleep without time passing, and adds up how long it wanted to."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
        self.slept_s: list[float] = []
        self._left = count
        sleep = asyncio.sleep

        async def on_sleep(seconds: float) -> None:
            self.slept_s.append(seconds)
            self._left -= 1
            if self._left < 0:
                raise EndOfTest
            await sleep(0)

        monkeypatch.setattr(asyncio, "sleep", on_sleep)


class EndOfTest(Exception):
    """Enough turns."""


async def test_scrub_round_covers_every_range_within_its_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each shard is checked from its beginning to its end; a large one gets its share of the round's time."""
    small, large, closed = FakeShard(10, 3), FakeShard(4 * SCRUB_ROWS, 7), FakeShard(0, 1)
    tally, clock = ScrubStats(), ManualClock()
    scrub = Scrub(lambda: [small, large, closed], 1_000.0, tally, clock)
    parent_locks = TimeSlice(monkeypatch, 3 + 7 + 2)
    with pytest.raises(EndOfTest):
        await scrub.run()
    assert [cursor for _, cursor in small.asked] == [b"", b"1", b"2"]
    assert [cursor for _, cursor in large.asked] == [b"", *(b"%d" % number for number in range(1, 7))]
    assert (closed.asked, tally.rounds, tally.round_ended_at) == ([], 1, clock.monotonic())
    assert batch_count(10) + batch_count(4 * SCRUB_ROWS) == 10
    assert parent_locks.slept_s[0] == pytest.approx(100.0), "ten stretches in a thousand seconds"


async def test_a_worker_without_shards_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where there is nothing to check it looks again after a while, and does not spin."""
    parent_locks = TimeSlice(monkeypatch, 2)
    with pytest.raises(EndOfTest):
        await Scrub(lambda: [], 86_400.0, ScrubStats(), ManualClock()).run()
    assert parent_locks.slept_s == [EMPTY_WAIT_S_MAX] * 3


async def test_request_queued_behind_a_failed_operation_gets_an_error(tmp_path: Path) -> None:
    """Behind an operation that failed nothing is done, and who asked there is told so, and does not wait for ever."""
    store = create_store(tmp_path / "1.sqlite", 1, 0, HASH_SPACE)
    events: list[Any] = []

    def corruption(store: ShardStore) -> int:
        raise CorruptData("it is damaged")

    async with commit_loop(tmp_path) as commits:
        queue = StoreQueue(store, commits, events.append)
        assert await queue.call(lambda store: store.position().last) == 0
        with pytest.raises(CorruptData):
            await queue.call(corruption)
        queue.put(SeeEpoch("no epoch"))  # type: ignore[arg-type]
        assert await queue.call(lambda store: store.position().last) is None
        assert [type(event) for event in events] == [StoreFailed]
        assert await queue.call(lambda store: store.position().last) == 0
        await queue.close()
        assert await queue.call(lambda store: store.position().last) is None


async def test_copy_chunks_are_read_concurrently_with_other_operations(tmp_path: Path) -> None:
    """A chunk does not wait for the shard's other operations, nor they for it; one that fails is tried in its turn."""
    store = create_store(tmp_path / "1.sqlite", 1, 0, HASH_SPACE)
    events: asyncio.Queue[Any] = asyncio.Queue()
    gate = threading.Event()

    async with commit_loop(tmp_path) as commits:
        queue = StoreQueue(store, commits, events.put_nowait)
        held = asyncio.create_task(queue.call(lambda store: gate.wait(WAIT_S)))
        await asyncio.sleep(0)  # It has its turn: the others stand behind it.
        chunk = ReadChunk("w2", b"")
        queue.put(chunk)
        queue.start()
        done = await events.get()
        assert isinstance(done, StoreDone)
        assert done.operation is chunk
        assert done.chunk is not None
        faulty = ReadChunk("w2", b"no cursor")
        queue.put(faulty)
        queue.start()
        gate.set()
        failed = await events.get()
        assert isinstance(failed, StoreFailed)
        assert failed.operation is faulty
        assert await held
        await queue.close()
