"""Purging a store removes an erased user's bytes from its files, and nothing else."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.keys import GENERATION_KEY, PURGE_KEY
from tests.unit.worker_agent.cluster.storage.test_store import SHARD, record, write
from worker_agent.cluster.storage.commit_log import RedoEntry
from worker_agent.cluster.storage.commit_loop import CommitLoop
from worker_agent.cluster.storage.purge import copy_rows, purge_unshared, swap
from worker_agent.cluster.storage.queue import StoreQueue
from worker_agent.cluster.storage.store import ShardStore, create_store

pytestmark = pytest.mark.windows

SECRET = "s3cr3t"
KEYS = [f"{SECRET}{number}" for number in range(100)]


def has_secret(path: Path) -> bool:
    return any(SECRET.encode() in each.read_bytes() for each in path.parent.iterdir() if "mark" not in each.name)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A closed store whose user ann has been erased during a copy, so that tombstones hold her keys."""
    rng = random.Random(1)
    with closing(create_store(tmp_path / "7.sqlite", *SHARD)) as store:
        for key in KEYS:
            write(store, "ann", {key: SECRET.encode() * rng.randrange(2_000)})
            write(store, f"user-{rng.randrange(20)}", {"key": bytes(rng.randrange(900))})
        changes = {GENERATION_KEY: UserGeneration(number=5).SerializeToString(), **dict.fromkeys(KEYS)}
        store.append([record(201, "ann", changes), record(202, "bob", {"a": b"1"}), record(203, "bob", {"b": b"2"})])
        store.apply(202, keeps_tombstones=True)
    return store.path


def test_a_purge_keeps_the_rows_and_what_is_written_meanwhile(path: Path) -> None:
    """The need for it survives a restart, and an erasure during it needs another."""
    with closing(ShardStore(path)) as store:
        assert store.needs_purge
        assert store.reader().get("bob", ["a"])
        sequence = store.begin_purge()
        copy_rows(store)
        store.truncate(202)
        store.see_epoch(9)
        write(store, "cid", {GENERATION_KEY: UserGeneration(number=7).SerializeToString()})
        store.append([record(204, "bob", {"c": b"3"})])
        digest = store.digest()
        assert not store.is_purged("ann", 5)
        swap(store, sequence, lambda replace: replace())
        assert not has_secret(path)
        assert [store.is_purged(*each) for each in (("ann", 5), ("ann", 6), ("cid", 7))] == [True, False, False]
        assert [item.value for item in store.reader().get("bob", ["a", "b", "c"])] == [b"1"]
    with closing(ShardStore(path, logged=[RedoEntry(7, store.log_token, 0, [record(205, "bob", {})])])) as store:
        assert (store.digest(), store.needs_purge) == (digest, True)
        assert (store.position().first, store.position().last, store.position().epoch_seen) == (202, 205, 9)
        cursor = store.scrub(b"")
        while cursor:
            cursor = store.scrub(cursor)


def test_a_write_can_ask_for_a_purge(tmp_path: Path) -> None:
    """The rows that a user has deleted held the data of another, who is erased from a different shard."""
    with closing(create_store(tmp_path / "7.sqlite", *SHARD)) as store:
        write(store, "router", {"message": SECRET.encode()})
        write(store, "router", {"message": None, "other": b"kept"})
        assert not store.may_hold_any_user()
        write(store, "router", {PURGE_KEY: b""})
        assert store.needs_purge
        assert store.may_hold_any_user()
        purge_unshared(store)
        assert not store.may_hold_any_user()
        assert not has_secret(store.path)
        assert store.reader().get("router", ["other"])


def test_a_secondary_knows_of_a_purge_before_it_applies_the_request(tmp_path: Path) -> None:
    with closing(create_store(tmp_path / "7.sqlite", *SHARD)) as store:
        store.append([record(1, "router", {"message": None})])
        assert not store.may_hold_any_user()
        store.append([record(2, "router", {PURGE_KEY: b""})])
        assert store.may_hold_any_user()


def test_a_store_that_is_copied_again_is_purged(tmp_path: Path) -> None:
    """It may have missed an erasure, whose record the copy does not bring."""
    with closing(create_store(tmp_path / "7.sqlite", *SHARD)) as store:
        write(store, "ann", {"key": SECRET.encode() * 5_000})
        store.begin_copy(10, 1)
        with closing(create_store(tmp_path / "8.sqlite", *SHARD)) as source:
            store.merge_chunk(source.read_chunk(b"", bytes_max=100))
        store.finish_copy()
        assert store.needs_purge
        purge_unshared(store)
        assert not has_secret(store.path)


async def test_a_snapshot_only_delays_a_purge(path: Path) -> None:
    """The file is never replaced under a reader, and no temporary file stays."""
    queue = StoreQueue(ShardStore(path), commits := CommitLoop(path.parent), lambda event: None)
    try:
        await queue.call(lambda store: store.begin_purge())
        await queue.call(ShardStore.shrink)
        with queue.store.reader().snapshot() as snapshot:
            with pytest.raises(OSError, match="is reading it"):
                await queue.purge()
            assert snapshot.get("bob", ["a"])
        await queue.purge()
        assert not has_secret(path)
        assert {each.name.removeprefix(path.name) for each in path.parent.iterdir()} == {"", "-wal", "-shm", "-mark"}
    finally:
        await queue.close()
        await commits.close()
