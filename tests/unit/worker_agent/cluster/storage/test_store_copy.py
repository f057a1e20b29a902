"""A chunk of a copy: whatever it has, it is taken in right or refused, and what was there stays as it was."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.model.errors import CorruptData
from tests.unit.worker_agent.cluster.storage.test_store import SHARD, record, rows, scrub, write
from worker_agent.cluster.storage import chunks
from worker_agent.cluster.storage.interface import CopyChunk
from worker_agent.cluster.storage.store import ShardStore, create_store

pytestmark = pytest.mark.windows

USERS = [f"user-{number}" for number in range(40)]


@pytest.fixture
def source(tmp_path: Path) -> Iterator[ShardStore]:
    """Has values of several sizes, and a request of each user."""
    with closing(create_store(tmp_path / "source.db", *SHARD)) as store:
        for place, user in enumerate(USERS):
            write(store, user, {key: bytes([place]) * (place * 40) for key in "abc"}, f"r{place}", 1_000 + place)
        yield store


@pytest.fixture
def joiner(tmp_path: Path) -> Iterator[ShardStore]:
    """Waits for a copy, and has two records that were made meanwhile."""
    with closing(create_store(tmp_path / "joiner.db", *SHARD)) as store:
        store.begin_copy(40, 1)
        store.append([record(41, "user-3", {"a": b"new", "b": None}), record(42, "zoe", {"a": b"new"})])
        store.apply(42, keeps_tombstones=True)
        yield store


def altered(chunk: CopyChunk, *statements: str) -> CopyChunk:
    """The chunk after somebody has had his way with its rows."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.deserialize(chunk.rows)
        connection.create_function("other", 1, lambda number: number ^ 1)
        connection.executescript(f"PRAGMA writable_schema=ON; {'; '.join(statements)}")
        return replace(chunk, rows=connection.serialize())


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("DROP TABLE requests", "unexpected schema"),
        ("CREATE TRIGGER more AFTER INSERT ON entries BEGIN DELETE FROM entries; END", "unexpected schema"),
        (
            "UPDATE sqlite_schema SET sql = 'CREATE TABLE entries(hash, user)' WHERE name = 'entries'",
            "unexpected schema",
        ),
        ("UPDATE sqlite_schema SET rootpage = 2", "corrupt"),
        ("UPDATE sqlite_schema SET rootpage = 9999", "cannot be read|corrupt"),
        ("UPDATE entries SET user = NULL WHERE rowid = 50", "entries.user"),
        ("UPDATE entries SET digest = NULL WHERE rowid = 50", "entries.digest"),
        ("UPDATE entries SET version = 0 WHERE rowid = 50", "1 invalid rows"),
        ("UPDATE entries SET version = 41 WHERE rowid = 50", "1 invalid rows"),
        ("UPDATE entries SET hash = hash - 1 WHERE rowid = 1; UPDATE entries SET rowid = 500 WHERE rowid = 1", "rows"),
        ("UPDATE entries SET hash = other(hash) WHERE rowid BETWEEN 40 AND 42", "users.proof"),
        ("UPDATE requests SET hash = other(hash) WHERE rowid = 7", "1 invalid rows"),
        ("UPDATE requests SET time_ms = NULL WHERE rowid = 7", "requests.time_ms"),
    ],
)
def test_invalid_rows_are_refused(source: ShardStore, joiner: ShardStore, statement: str, words: str) -> None:
    """Other tables, values, versions and places, with a checksum that fits: nothing of the chunk is kept."""
    chunk, before = source.read_chunk(b"", bytes_max=1 << 20), (joiner.position(), joiner.stats(), rows(joiner))
    with pytest.raises(ValueError, match=words):
        joiner.merge_chunk(altered(chunk, statement))
    assert (joiner.position(), joiner.stats(), rows(joiner)) == before
    scrub(joiner)
    joiner.merge_chunk(chunk)
    joiner.finish_copy()
    scrub(joiner)


def test_an_arbitrary_chunk_is_refused_or_harmless(source: ShardStore, joiner: ShardStore) -> None:
    """Bytes changed anywhere, whole pages, half an image, none: never an error but that of a faulty chunk."""
    chunk, places, refused = source.read_chunk(b"", bytes_max=1 << 20), random.Random(5), 0
    image = chunk.rows
    others = [b"", b"text" * 2_000, bytes(len(image)), image[: len(image) // 2], image[:4_096], image[:100], image * 2]
    for _ in range(300):
        changed = bytearray(image)
        for _ in range(places.choice([1, 3, 30])):
            changed[places.randrange(places.choice([100, 4_096, len(image)]))] = places.randrange(256)
        others.append(bytes(changed))
    for _ in range(50):
        pages = [image[at : at + 4_096] for at in range(0, len(image), 4_096)]
        pages[places.randrange(len(pages))] = places.choice(pages)
        others.append(b"".join(pages))
    before = joiner.stats()
    for other in others:
        try:
            joiner.merge_chunk(replace(chunk, rows=other))
        except ValueError:
            refused += 1
            assert joiner.stats() == before
        else:
            joiner.begin_copy(40, 1)
            before = joiner.stats()
    assert refused > 200
    joiner.begin_copy(40, 1)
    joiner.merge_chunk(chunk)
    scrub(joiner)
    assert rows(joiner) == rows(source)


def test_copy_works_without_sqlite_serialization(
    source: ShardStore, joiner: ShardStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where SQLite is too old to make them, or to take them, they go through files; either side may be so."""
    sides: list[Callable[[], None]] = [
        lambda: monkeypatch.setattr(chunks, "_IS_IN_MEMORY", False),
        lambda: monkeypatch.setattr(chunks, "_IS_IN_MEMORY", True),
    ]
    for make, take in (sides, sides[::-1]):
        joiner.begin_copy(40, 1)
        while not joiner.position().copy_cursor.startswith(b"\xff"):
            make()
            chunk = source.read_chunk(joiner.position().copy_cursor, bytes_max=20_000)
            take()
            joiner.merge_chunk(chunk)
        scrub(joiner)
        assert rows(joiner) == rows(source)


def test_row_with_a_wrong_user_hash_is_not_copied(source: ShardStore) -> None:
    """A hash that is not the user's is corruption: the row would be found nowhere in its copy."""
    with closing(sqlite3.connect(source.path)) as connection, connection:
        connection.execute("UPDATE entries SET hash = hash + 1 WHERE user = CAST('user-3' AS BLOB)")
    with pytest.raises(CorruptData, match="user-3"):
        source.read_chunk(b"", bytes_max=1 << 20)
