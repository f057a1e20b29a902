"""The index over the keys of all users."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import TIMER_PREFIX
from tests.unit.worker_agent.cluster.storage.test_store import SHARD, scrub, write
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.cluster.storage.split_merge import merge_stores, split_store
from worker_agent.cluster.storage.store import ShardStore, create_store

pytestmark = pytest.mark.windows

TIMERS = [IndexedKey(f"{TIMER_PREFIX}{number // 2:03d}", f"user{number:03d}") for number in range(300)]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A closed store with `TIMERS`."""
    with closing(create_store(tmp_path / "store", *SHARD)) as store:
        for timer in TIMERS:
            write(store, timer.user, {timer.key: b"", "note": b"text"})
    return tmp_path / "store"


def timers_in(path: Path) -> list[IndexedKey]:
    with closing(ShardStore(path)) as store:
        scrub(store)
        return store.reader().scan_index(TIMER_PREFIX, 1000)


def test_the_index_follows_a_split_and_a_merge(path: Path) -> None:
    middle = HASH_SPACE // 2
    low, high, merged = (path.with_name(name) for name in ("low", "high", "merged"))
    split_store(path, [(low, 8, 0, middle), (high, 9, middle, HASH_SPACE)])
    assert timers_in(low) == [each for each in TIMERS if key_hash(each.user) < middle]
    merge_stores([low, high], (merged, 10, 0, HASH_SPACE))
    assert timers_in(merged) == TIMERS


@pytest.mark.parametrize("is_reversed", [False, True])
def test_a_page_costs_the_same_wherever_it_begins(path: Path, is_reversed: bool) -> None:
    """SQLite takes fewer steps than there are users, so it neither sorts nor skips."""
    steps: list[None] = []
    with closing(ShardStore(path)) as store:
        reader = store.reader()
        reader.applied()
        reader._connection.set_progress_handler(lambda: steps.append(None), 1)
        page = reader.scan_index(TIMER_PREFIX, 2, after=TIMERS[150], is_reversed=is_reversed)
    assert page == ([TIMERS[149], TIMERS[148]] if is_reversed else TIMERS[151:153])
    assert len(steps) < len(TIMERS)


def test_a_prefix_that_is_not_indexed_is_an_error(path: Path) -> None:
    with closing(ShardStore(path)) as store, pytest.raises(ValueError, match="not indexed"):
        store.reader().scan_index("note", 1)


def test_the_scrub_finds_a_row_that_the_index_lacks(path: Path) -> None:
    """Otherwise its timer would never fire."""
    timer = TIMERS[7]
    entry = (timer.key + timer.user).encode()
    content = path.read_bytes()
    assert entry in content
    path.write_bytes(content.replace(entry, entry[:-1] + b"x"))
    with pytest.raises(CorruptData, match="missing from the key index"):
        timers_in(path)
    with closing(ShardStore(path)) as store:
        store.rebuild_indexes()
    assert timers_in(path) == TIMERS
