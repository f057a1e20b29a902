"""Group commit: shared syncs, buffered reads, and recovery after crashes and disk faults."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
import sqlite3
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import TIMER_PREFIX
from coordinator.features.blobs.reference import PART_BYTES
from tests.support.drivers.commit_loop import commit_loop, queued_stores
from tests.support.waiting import WAIT_S
from tests.unit.worker_agent.cluster.storage.test_store import record, scrub
from tests.unit.worker_agent.cluster.storage.test_store_corruption import failure, flip, small
from worker_agent.cluster.storage.commit_log import COMMIT_LOG_NAME, CommitLog
from worker_agent.cluster.storage.database import SyncFailed
from worker_agent.cluster.storage.interface import Reader, StoreFull
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    BeginCopy,
    ReadChunk,
    ReadLog,
    SeeEpoch,
    TruncateLog,
    TryWrite,
)
from worker_agent.cluster.storage.retention import SET_ASIDE, move_store
from worker_agent.cluster.storage.store import ShardStore, create_store, delete_store

pytestmark = pytest.mark.windows

USERS = ["ann", "bob", "cleo", "d\u00f6ra"]
KEYS = ["a", "a/1", "a/\uffff", "a/\U0001f600", "b", f"{TIMER_PREFIX}1", f"{TIMER_PREFIX}2"]


@pytest.fixture(autouse=True)
def no_timed_flushes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("worker_agent.cluster.storage.commit_loop.FLUSH_AGE_S", 3_600.0)


def crash_image(directory: Path, name: str = "crash") -> Path:
    """Copy the files as a killed process leaves them."""
    return Path(shutil.copytree(directory, directory / name, ignore=shutil.ignore_patterns("*-shm", "crash*")))


async def recovered_keys(directory: Path, shard_id: int = 1) -> list[str]:
    """Recover a directory, apply one store's whole log, and return its keys."""
    async with commit_loop(directory):
        with closing(ShardStore(directory / f"{shard_id}.sqlite")) as store:
            store.apply(store.position().last, keeps_tombstones=False)
            scrub(store)
            return store.reader().keys("ann", 1_000)


def read_everything(reader: Reader) -> list[object]:
    results: list[object] = [reader.applied(), reader.users("", 2), reader.users("", 9, HASH_SPACE // 2)]
    for user in USERS:
        results += [reader.get(user, KEYS[::-1]), reader.size(user), reader.keys(user, 2), reader.users(user, 1)]
        results += [reader.scan(user, "", "", 2), reader.scan(user, "a/2", "a/", 9), reader.request(user, "r1")]
        results += [reader.scan_back(user, "z", "", 2), reader.scan_back(user, "a/2", "a/", 9)]
        cursor = IndexedKey(KEYS[-1], user)
        results += [reader.scan_index(TIMER_PREFIX, 2, after=cursor, is_reversed=each) for each in (False, True)]
    return results


async def test_shards_share_one_sync(tmp_path: Path) -> None:
    """Concurrent appends take one sync and survive a crash. After a clean stop the stores need no log."""
    async with queued_stores(tmp_path, 5) as stores:
        await asyncio.gather(*(store.write({"a": b"1"}) for store in stores))
        assert (stores[0].commits.syncs, stores[0].commits.records) == (1, 5)
        image = crash_image(tmp_path)
    assert not (tmp_path / COMMIT_LOG_NAME).exists()
    for shard_id in range(1, 6):
        assert await recovered_keys(image, shard_id) == await recovered_keys(tmp_path, shard_id) == ["a"]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems sync with other calls")
async def test_an_acknowledged_write_survives_a_power_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log keeps only what it had at its last sync, and exists only if its directory was synced with it."""
    log = tmp_path / COMMIT_LOG_NAME
    synced_content = b""
    is_name_synced = False

    def sync(descriptor: int) -> None:
        nonlocal synced_content, is_name_synced
        path = Path(f"/proc/self/fd/{descriptor}").resolve()
        if path == log:
            synced_content = log.read_bytes()
        elif path == tmp_path:
            is_name_synced = log.exists()

    # Beforehand, because creating a store syncs the directory too.
    create_store(tmp_path / "1.sqlite", 1, 0, HASH_SPACE).close()
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync)
    async with queued_stores(tmp_path, 1) as [store]:
        acknowledged = []
        for key in ("a", "b", "c"):
            await store.append({key: b"1"})
            acknowledged.append(key)
            surviving_log = synced_content if is_name_synced else b""
            image = crash_image(tmp_path, f"crash-{key}")
            (image / COMMIT_LOG_NAME).write_bytes(surviving_log)
            assert await recovered_keys(image) == acknowledged


@pytest.mark.parametrize("seed", range(3))
async def test_buffered_store_matches_a_plain_store(tmp_path: Path, seed: int) -> None:
    """Random operations give the same positions, digests, statistics and reads, whenever flushes happen."""
    rng = random.Random(seed)
    with closing(create_store(tmp_path / "plain", 1, 0, HASH_SPACE)) as plain:
        async with queued_stores(tmp_path, 1, log_bytes=1_500) as [store]:
            if seed % 2:
                store.queue.store.make_compact()
            for _ in range(200):
                position, kind = plain.position(), rng.randrange(24)
                sequence = rng.randint(position.applied, position.last)
                if kind < 11:
                    changes = {key: rng.choice([None, None, b"", b"xy"]) for key in rng.sample(KEYS, rng.randrange(5))}
                    records = (record(position.last + 1, rng.choice(USERS), changes, request_id=f"r{kind}"),)
                    plain.append(records)
                    await store.run(AppendRecords(records))
                elif kind < 20:
                    done = await store.run(ApplyLog(sequence, kind == 11, needs_digest=kind == 12))
                    digest = plain.apply(sequence, keeps_tombstones=kind == 11)
                    assert done.digest == digest or kind not in (11, 12)
                elif kind == 20:
                    plain.truncate(sequence)
                    await store.run(TruncateLog(sequence))
                elif kind == 21:
                    done = await store.run(ReadLog("w2", sequence + 1))
                    assert list(done.records[:1]) == plain.read_log(sequence + 1, records_max=1, bytes_max=1)
                elif kind == 22:
                    stats, expected = await store.queue.stats(), plain.stats()
                    assert stats is not None
                    assert (stats.users, stats.rows, stats.bytes) == (expected.users, expected.rows, expected.bytes)
                else:
                    chunk = (await store.run(ReadChunk("w2", b""))).chunk
                    assert chunk is not None
                    assert chunk.read_at == position.applied
                assert store.queue.buffer.position == plain.position()
                assert read_everything(store.queue.buffer.reader()) == read_everything(plain.reader())


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_applied_position_survives_a_process_crash(tmp_path: Path, is_flushed: bool) -> None:
    """Exactly the records that were applied in memory are applied after a restart."""
    async with queued_stores(tmp_path, 1) as [store]:
        await store.append({"a": b"1"})
        await store.append({"b": b"1"})
        if is_flushed:
            await store.flush()
        await store.run(ApplyLog(1, keeps_tombstones=False))
        async with queued_stores(crash_image(tmp_path), 1) as [restarted]:
            assert restarted.queue.buffer.position == store.queue.buffer.position


async def test_the_parts_of_an_upload_share_their_flushes(tmp_path: Path) -> None:
    async with queued_stores(tmp_path, 1) as [store]:
        flushed_through = set()
        for index in range(16):
            await store.write({f"part{index}": bytes(PART_BYTES + 1_000)})
            flushed_through.add(store.queue.store.position().applied)
        assert 3 <= len(flushed_through - {0}) <= 5


async def test_snapshot_keeps_buffered_rows(tmp_path: Path) -> None:
    """A snapshot sees earlier unflushed writes, and neither later writes nor their flush."""
    async with queued_stores(tmp_path, 1) as [store]:
        await store.write({"a": b"1"})
        with store.queue.buffer.reader().snapshot() as snapshot:
            await store.write({"a": None, "b": b"2"})
            await store.flush()
            assert snapshot.keys("ann", 9) == ["a"]


@pytest.mark.parametrize("operation", [TruncateLog(0), BeginCopy(0, 0)])
async def test_recovery_does_not_restore_removed_records(tmp_path: Path, operation: TruncateLog | BeginCopy) -> None:
    """Records that a store has dropped stay dropped, although they are still in the commit log."""
    async with queued_stores(tmp_path, 1) as [store]:
        await store.append({"a": b"1"})
        await store.run(operation)
        assert await recovered_keys(crash_image(tmp_path)) == []


async def test_recovery_ignores_deleted_and_replaced_stores(tmp_path: Path) -> None:
    """A deleted store is not recreated, and a new store of the same shard gets no old records."""
    async with queued_stores(tmp_path, 2) as stores:
        await asyncio.gather(*(store.write({"a": b"1"}) for store in stores))
        image = crash_image(tmp_path)
    for store in stores:
        delete_store(image / store.path.name)
    create_store(image / "1.sqlite", 1, 0, HASH_SPACE).close()
    assert await recovered_keys(image) == []
    assert not list(image.glob("2.*"))


@pytest.mark.parametrize("lost", [b"first", b"last", None])
async def test_lost_records_are_detected(tmp_path: Path, lost: bytes | None) -> None:
    """A flipped bit or a missing log makes the affected stores corrupt, and no others."""
    async with queued_stores(tmp_path, 2) as [store, other]:
        await store.write({"a": b"first"})
        await other.write({"a": b"1"})
        await store.write({"b": b"last"})
        await store.run(SeeEpoch(2))
        log = crash_image(tmp_path) / COMMIT_LOG_NAME
    if lost is None:
        log.unlink()
    else:
        flip(log, 8 * log.read_bytes().index(lost))
        assert await recovered_keys(log.parent, 2) == ["a"]
    for _ in range(2):
        with pytest.raises(CorruptData, match="record 2 was durable"):
            await recovered_keys(log.parent)


async def test_failed_log_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The failed append is not reapplied over later ones, and a new log file takes over."""
    write = CommitLog.write

    def fail(log: CommitLog, offset: int, frame: bytes) -> None:
        write(log, offset, frame)
        monkeypatch.setattr(CommitLog, "write", write)
        raise OSError(errno.EIO, "sync failed")

    monkeypatch.setattr("worker_agent.cluster.storage.commit_loop.RETRY_DELAY_S", 0.0)
    async with queued_stores(tmp_path, 1) as [store]:
        monkeypatch.setattr(CommitLog, "write", fail)
        with pytest.raises(OSError, match="sync failed"):
            await store.run(AppendRecords(tuple(record(number, "ann", {"failed": b""}) for number in (1, 2))))
        await store.write({"a": b"1"})
        assert await recovered_keys(crash_image(tmp_path)) == ["a"]
        while not store.commits.syncs:
            await store.write({"b": b"1"})
        assert await recovered_keys(crash_image(tmp_path, "crash2")) == ["a", "b"]


async def test_failed_store_sync_keeps_buffered_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reopening a store after a failed fsync keeps the records that were only in the commit log."""
    monkeypatch.setattr("worker_agent.cluster.storage.queue.REOPEN_DELAY_S", 0.0)
    async with queued_stores(tmp_path, 1) as [store]:
        await store.write({"a": b"1"})
        with pytest.raises(SyncFailed), store.queue.store._writer.transaction(is_durable=True):
            raise failure(sqlite3.SQLITE_IOERR_FSYNC)
        with pytest.raises(SyncFailed):
            await store.write({"failed": b""})
        assert store.queue.buffer.reader().keys("ann", 9) == ["a"]
        await store.write({"b": b"1"})
        assert await recovered_keys(crash_image(tmp_path)) == ["a", "b"]


async def test_store_that_cannot_be_flushed(tmp_path: Path) -> None:
    """Its records stay readable, are not overwritten by other shards, and move with it when it is set aside."""
    async with queued_stores(tmp_path, 2, log_bytes=50_000) as [store, other]:
        small(store.queue.store)
        await store.write({"a": bytes(20_000)})
        with pytest.raises(StoreFull):
            await store.run(TryWrite())
        for _ in range(10):
            await other.write({"b": bytes(9_000)})
        assert store.queue.buffer.reader().keys("ann", 9) == ["a"]
    move_store(store.path, tmp_path, SET_ASIDE)
    [aside] = tmp_path.glob(f"{SET_ASIDE}*")  # noqa: ASYNC240
    assert await recovered_keys(aside) == ["a"]
    assert await recovered_keys(tmp_path, 2) == ["b"]


async def test_writes_do_not_wait_for_a_long_read(tmp_path: Path) -> None:
    """A scrub reads a whole user at once, whose journals can be hundreds of megabytes."""
    has_started, may_end = threading.Event(), threading.Event()

    def scrub_slowly(store: ShardStore) -> bytes:
        has_started.set()
        assert may_end.wait(WAIT_S)
        return store.scrub(b"")

    async with queued_stores(tmp_path, 1) as (store,):
        reading = asyncio.create_task(store.queue.read(scrub_slowly))
        await asyncio.to_thread(has_started.wait, WAIT_S)
        await store.write({"a": b"1"})
        await store.flush()
        may_end.set()
        assert await reading
