"""Purging a store removes an erased user's bytes from its files, and nothing else."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.keys import GENERATION_KEY
from tests.unit.worker_agent.storage.test_store import SHARD, record, write
from worker_agent.storage.commit_log import Entry
from worker_agent.storage.store import ShardStore, create_store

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


def test_a_purge_keeps_the_rows_the_later_log_and_the_log_token(path: Path) -> None:
    """The need for it survives a restart, and a snapshot only delays it."""
    with closing(ShardStore(path)) as store:
        digest, token = store.digest(), store.log_token
        assert store.needs_purge
        with store.reader().snapshot(), pytest.raises(OSError, match="export is reading"):
            store.purge()
        assert not store.is_purged("ann", 5)
        store.purge()
        assert not has_secret(path)
        assert store.is_purged("ann", 5)
        assert not store.is_purged("ann", 6)
        assert [item.value for item in store.reader().get("bob", ["a", "b"])] == [b"1"]
    with closing(ShardStore(path, logged=[Entry(7, token, 202, [record(204, "bob", {"c": b"3"})])])) as store:
        assert (store.digest(), store.needs_purge) == (digest, False)
        assert (store.position().first, store.position().last) == (202, 204)
        cursor = store.scrub(b"")
        while cursor:
            cursor = store.scrub(cursor)


def test_a_store_that_is_copied_again_is_purged(tmp_path: Path) -> None:
    """It may have missed an erasure, whose record the copy does not bring."""
    with closing(create_store(tmp_path / "7.sqlite", *SHARD)) as store:
        write(store, "ann", {"key": SECRET.encode() * 5_000})
        store.begin_copy(10, 1)
        assert store.needs_purge
        store.purge()
        assert not has_secret(store.path)
