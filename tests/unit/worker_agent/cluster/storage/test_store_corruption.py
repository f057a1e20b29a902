"""The store of one shard on a bad day: corruption, a full disk, a failed sync, a power cut."""

from __future__ import annotations

import errno
import random
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CorruptData
from tests.unit.worker_agent.cluster.storage.test_store import SHARD, record, rows, scrub, write
from worker_agent.cluster.storage.database import SyncFailed, translate_sqlite_error
from worker_agent.cluster.storage.files import ADVICE, CorruptIndex, Mark, MarkFile, sidecar_path
from worker_agent.cluster.storage.interface import StateItem, StoreFull
from worker_agent.cluster.storage.log import add_records
from worker_agent.cluster.storage.reopen import copy_wal, reopen_store
from worker_agent.cluster.storage.split_merge import split_store
from worker_agent.cluster.storage.store import ShardStore, create_store, open_store

USERS = [f"user-{number}" for number in range(30)]
KEYS = ["a", "b", "c"]
DISK_BYTES = 1 << 20
PAGE_BYTES = 4_096


def filled(path: Path) -> ShardStore:
    """A store with rows of several sizes, requests, and records that are not applied."""
    store = create_store(path, *SHARD)
    for place, user in enumerate(USERS):
        write(store, user, {key: bytes([place]) * (place * 60) for key in KEYS}, f"r{place}", 1_000 + place)
    store.append([record(store.position().last + 1 + more, "ann", {"a": b"tail"}) for more in range(3)])
    store.see_epoch(4)
    return store


def answers(store: ShardStore) -> list[object]:
    """Everything that it can be asked."""
    reader = store.reader()
    told: list[object] = [store.position(), store.digest(), store.stats(), reader.applied()]
    told += store.read_log(store.position().first, records_max=99, bytes_max=1 << 20)
    told += rows(store)
    for place, user in enumerate(USERS):
        told += [reader.get(user, KEYS), reader.scan(user, "", "", 9), reader.size(user)]
        told.append(reader.request(user, f"r{place}"))
    return told


def complaint(path: Path, expected: list[object]) -> str:
    """Open and scrub a store, and return its error. If it is sound or repairable, check its answers and return ""."""
    try:
        with closing(open_store(path, *SHARD)) as opened:
            try:
                scrub(opened)
            except CorruptIndex:
                opened.rebuild_indexes()
                scrub(opened)
            assert answers(opened) == expected
    except CorruptData as error:
        return str(error)
    return ""


def flip(path: Path, bit: int) -> None:
    """Turns one bit over."""
    content = bytearray(path.read_bytes())
    content[bit // 8] ^= 1 << bit % 8
    path.write_bytes(bytes(content))


def copy_of(source: Path, directory: Path) -> Path:
    """The files as they are, as a killed process leaves them."""
    directory.mkdir()
    for file in source.parent.glob(f"{source.name}*"):
        if not file.name.endswith("-shm"):
            shutil.copyfile(file, directory / file.name)
    return directory / source.name


def test_a_flipped_bit_is_found_or_does_no_harm(tmp_path: Path) -> None:
    """Anywhere in the database: once opened and scrubbed, a store answers as before, or said that it is corrupted."""
    store = filled(tmp_path / "shard.db")
    expected = answers(store)
    store.close()
    sound, places, found = (tmp_path / "shard.db").read_bytes(), random.Random(11), []
    for number in range(150):
        path = tmp_path / f"{number}.db"
        path.write_bytes(sound)
        flip(path, places.randrange(8 * len(sound)))
        if said := complaint(path, expected):
            found.append(said)
            assert str(path) in said
            assert ADVICE in said
        path.unlink()
    # The others lie in pages that are not in use.
    assert len(found) > 50


def test_a_flipped_bit_is_not_served_before_the_scrub(tmp_path: Path) -> None:
    """Whatever row a reader gives away is as it was written; it may only miss one until the scrub comes by."""
    store = filled(tmp_path / "shard.db")
    expected = {user: {item.key: item for item in store.reader().get(user, KEYS)} for user in USERS}
    store.close()
    sound, places = (tmp_path / "shard.db").read_bytes(), random.Random(12)
    for number in range(60):
        path = tmp_path / f"{number}.db"
        path.write_bytes(sound)
        flip(path, places.randrange(8 * len(sound)))
        try:
            with closing(open_store(path, *SHARD)) as opened:
                for user in USERS:
                    for item in opened.reader().get(user, KEYS):
                        assert item == expected[user][item.key], number
        except CorruptData:
            pass
        path.unlink()


def test_records_lost_from_the_write_ahead_log_are_detected(tmp_path: Path) -> None:
    """A bit flipped there, or the file gone, and SQLite shows an older state as sound: the mark tells it is not."""
    store = filled(tmp_path / "shard.db")
    expected, wal = answers(store), sidecar_path(store.path, "wal").read_bytes()
    places, found = random.Random(13), 0
    for number in range(40):
        path = copy_of(store.path, tmp_path / str(number))
        flip(sidecar_path(path, "wal"), places.randrange(8 * len(wal)))
        found += complaint(path, expected) != ""
    assert found > 20
    path = copy_of(store.path, tmp_path / "gone")
    sidecar_path(path, "wal").unlink()
    with pytest.raises(CorruptData, match="log ends with record 0, but record 33 was durable"):
        open_store(path, *SHARD)
    store.close()
    open_store(store.path, *SHARD).close()


@pytest.mark.parametrize(
    ("mark", "words"),
    [
        (Mark(34, 1, 0, False), "ends with record 33"),
        (Mark(1, 1, 5, False), "stored epoch is 4"),
        (Mark(33, 2, 0, False), "record 33 has epoch 1"),
    ],
)
def test_a_store_behind_its_mark_is_corrupt(tmp_path: Path, mark: Mark, words: str) -> None:
    """A record, an epoch or another log that was once on disk; a mark that cannot be read says nothing."""
    store = filled(tmp_path / "shard.db")
    store.close()
    mark_file = MarkFile(store.path)
    assert mark_file.read() == Mark(33, 1, 4, True)
    mark_file.write(mark)
    mark_file.close()
    with pytest.raises(CorruptData, match=words):
        open_store(store.path, *SHARD)
    flip(sidecar_path(store.path, "mark"), 50)
    open_store(store.path, *SHARD).close()


def test_an_unfinished_copy_that_was_complete_is_corrupt(tmp_path: Path) -> None:
    """The end of a copy is marked; a copy begun anew takes that back."""
    store = create_store(tmp_path / "shard.db", *SHARD)
    store.begin_copy(0, 0)
    store.close()
    mark_file = MarkFile(store.path)
    mark_file.write(Mark(is_complete=True))
    mark_file.close()
    with pytest.raises(CorruptData, match="unfinished copy"):
        open_store(store.path, *SHARD)


ALTERATIONS = {
    "UPDATE log SET payload = x'00' WHERE sequence = 5": "log record 5",
    "UPDATE log SET epoch = 2 WHERE sequence = 6": "log record 6",
    "DELETE FROM log WHERE sequence = 7": "log",
    "UPDATE entries SET value = x'00' WHERE user = CAST('user-3' AS BLOB)": "user-3",
    "UPDATE entries SET version = version + 1 WHERE user = CAST('user-3' AS BLOB)": "user-3",
    "UPDATE entries SET value = NULL WHERE user = CAST('user-3' AS BLOB)": "user-3",
    "UPDATE entries SET value = 5 WHERE user = CAST('user-3' AS BLOB)": "cannot be read",
    "DELETE FROM entries WHERE user = CAST('user-3' AS BLOB)": "user-3",
    "UPDATE users SET keys = keys + 1 WHERE user = CAST('user-3' AS BLOB)": "sums over all users",
    "DELETE FROM users WHERE user = CAST('user-3' AS BLOB)": "sums over all users",
    "UPDATE users SET proof = 0 WHERE user = CAST('user-3' AS BLOB)": "size of user b'user-3'",
    "UPDATE requests SET version = 1 WHERE user = CAST('user-3' AS BLOB)": "request b'r3'",
    "UPDATE meta SET digest = digest + 1": "meta",
    "DELETE FROM meta": "meta",
    "DROP TABLE users": "no such table",
}


@pytest.mark.parametrize("statement", ALTERATIONS)
def test_scrub_detects_inconsistent_data(tmp_path: Path, statement: str) -> None:
    """Rows, sizes, sums, requests and records that SQLite itself finds sound; on an open store, past its cache."""
    with closing(filled(tmp_path / "shard.db")) as store:
        scrub(store)
        answers(store)
        with closing(sqlite3.connect(store.path)) as connection:
            connection.execute(statement)
            connection.commit()
        with pytest.raises(CorruptData, match=ALTERATIONS[statement]) as told:
            scrub(store)
        assert ADVICE in str(told.value)


def test_a_reader_does_not_return_altered_rows(tmp_path: Path) -> None:
    """Values, sizes and requests are checked when they are read; those of other users stay readable."""
    with closing(filled(tmp_path / "shard.db")) as store:
        with closing(sqlite3.connect(store.path)) as connection:
            for table in ("entries", "users", "requests"):
                connection.execute(f"UPDATE {table} SET digest = digest + 1 WHERE user = CAST('user-3' AS BLOB)")
            connection.commit()
        reader = store.reader()
        for call in (
            lambda: reader.get("user-3", ["a"]), lambda: reader.scan("user-3", "", "", 1),
            lambda: reader.size("user-3"), lambda: reader.request("user-3", "r3"), lambda: rows(store),
        ):  # fmt: skip
            with pytest.raises(CorruptData, match="user-3"):
                call()
        assert reader.get("user-4", ["a"]) == [StateItem("a", b"\x04" * 240, 5)]


def destroy_leaf(path: Path, tree: str, *, is_last: bool) -> None:
    """Overwrite the header of the first or the last leaf of a table or index that has two levels."""
    with closing(sqlite3.connect(path)) as connection:
        [root] = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (tree,)).fetchone()
    content = bytearray(path.read_bytes())
    start = (root - 1) * PAGE_BYTES
    first_cell = start + int.from_bytes(content[start + 12 : start + 14], "big")
    pointer = start + 8 if is_last else first_cell
    leaf_start = (int.from_bytes(content[pointer : pointer + 4], "big") - 1) * PAGE_BYTES
    content[leaf_start : leaf_start + 8] = b"\xff" * 8
    path.write_bytes(content)


@pytest.mark.parametrize(
    ("tree", "is_last", "key", "outcomes"),
    [
        ("sqlite_autoindex_entries_1", False, "new", {True, False}),
        ("entries", False, "a", {True, False}),
        ("entries", False, "new", {True}),
        ("entries", True, "a", {True}),
        ("entries", True, "new", {False}),
    ],
)
def test_corrupt_page_is_detected_before_a_write(
    tmp_path: Path, tree: str, is_last: bool, key: str, outcomes: set[bool]
) -> None:
    """A write needs the key's place in the index, and its row. A new row goes to the end of the table."""
    with closing(create_store(tmp_path / "shard.db", *SHARD)) as store:
        for user in USERS:
            write(store, user, dict.fromkeys("abcdefghijklmnop", bytes(300)))
    destroy_leaf(store.path, tree, is_last=is_last)
    with closing(open_store(store.path, *SHARD)) as opened:
        assert {reaches(opened, user, key) for user in USERS} == outcomes


def reaches(store: ShardStore, user: str, key: str) -> bool:
    """Whether a key of the user could be written."""
    try:
        store.reader().check_readable(user, [key])
    except CorruptData:
        return False
    return True


def test_the_scrub_checks_both_copies_of_a_key(tmp_path: Path) -> None:
    """One is in the table, where no read looks at it. The other is in the index, which can be rebuilt."""
    with closing(create_store(tmp_path / "shard.db", *SHARD)) as store:
        write(store, "ann", {"colour": b"red"})
    sound = store.path.read_bytes()
    errors = []
    for number, offset in enumerate([sound.index(b"anncolour"), sound.rindex(b"anncolour")]):
        path = tmp_path / f"{number}.db"
        path.write_bytes(sound)
        flip(path, 8 * (offset + len(b"ann")))
        with closing(open_store(path, *SHARD)) as opened:
            with pytest.raises(CorruptData) as raised:
                scrub(opened)
            errors.append(raised.type)
            if raised.type is CorruptIndex:
                opened.rebuild_indexes()
                scrub(opened)
                assert opened.reader().get("ann", ["colour"])[0].value == b"red"
    assert errors == [CorruptData, CorruptIndex]


def test_a_file_that_is_no_database_is_corrupt(tmp_path: Path) -> None:
    """Text, zeros, half a file, nothing: one line with the file and what becomes of it."""
    store = filled(tmp_path / "shard.db")
    store.close()
    content = store.path.read_bytes()
    for number, other in enumerate([b"text" * 2_000, bytes(len(content)), content[: len(content) // 2], b""]):
        path = tmp_path / f"{number}.db"
        path.write_bytes(other)
        with pytest.raises(CorruptData, match=ADVICE) as told:
            open_store(path, *SHARD)
        assert "\n" not in str(told.value)


def small(store: ShardStore) -> Callable[[], object]:
    """Gives the store no more pages than it has; returns what takes that back."""
    connection = store._writer.connection
    count = connection.execute("PRAGMA page_count").fetchone()[0]
    connection.execute(f"PRAGMA max_page_count={count}")
    return lambda: connection.execute("PRAGMA max_page_count=1000000")


def test_a_write_without_space_changes_nothing(tmp_path: Path) -> None:
    """Each kind of write on a full store is refused as such and keeps nothing; reads go on; with room it succeeds."""
    source = filled(tmp_path / "source.db")
    store = filled(tmp_path / "shard.db")
    joiner = create_store(tmp_path / "joiner.db", *SHARD)
    joiner.begin_copy(30, 1)
    last = store.position().last
    store.append([record(last + 1, "zoe", {"big": b"x" * 50_000})])
    expected, chunk, large = answers(store), source.read_chunk(b"", bytes_max=1 << 20), b"x" * 100_000
    give_room = [small(store), small(joiner)]
    for write_it in (
        lambda: store.append([record(last + 2, "ann", {"a": large})]),
        lambda: store.apply(last + 1, keeps_tombstones=True),
        lambda: joiner.merge_chunk(chunk),
    ):
        with pytest.raises(StoreFull, match="the disk is full"):
            write_it()
        assert answers(store) == expected
        assert joiner.position().copy_cursor == b""
        scrub(store)
    for give in give_room:
        give()
    store.append([record(last + 2, "ann", {"a": large})])
    store.apply(last + 2, keeps_tombstones=True)
    assert store.reader().get("ann", ["a"]) == [StateItem("a", large, last + 2)]
    joiner.merge_chunk(chunk)
    for made in (source, store, joiner):
        scrub(made)
        made.close()


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    """A file system of DISK_BYTES; skips where none may be mounted."""
    path.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(path)]
    try:
        mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        pytest.skip(f"no mount: {error}")
    if mounted.returncode:
        pytest.skip(f"no tmpfs may be mounted here: {mounted.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(path)], check=True)


def split_store_of(store: ShardStore, directory: Path) -> None:
    """Closes it and cuts it in two."""
    store.close()
    children = [(directory / "low.db", 8, 0, 1 << 63), (directory / "high.db", 9, 1 << 63, HASH_SPACE)]
    split_store(store.path, children)


def failure(code: int) -> sqlite3.OperationalError:
    """An error of SQLite's."""
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode, error.sqlite_errorname = code, "SQLITE_IOERR"
    return error


def test_after_a_failed_sync_nothing_is_written(tmp_path: Path) -> None:
    """The kernel forgets what it could not write, so the next sync proves nothing: only an opening makes it good."""
    store = filled(tmp_path / "shard.db")
    with pytest.raises(SyncFailed), store._writer.transaction(is_durable=True):
        raise failure(sqlite3.SQLITE_IOERR_FSYNC)
    last = store.position().last
    for refused in (
        lambda: store.append([record(last + 1, "ann", {})]), lambda: store.see_epoch(99),
        lambda: store.apply(last, keeps_tombstones=True), lambda: store.begin_copy(1, 1),
    ):  # fmt: skip
        with pytest.raises(SyncFailed, match="fsync failed"):
            refused()
    assert store.reader().get("user-1", ["a"])
    store.close()
    again = open_store(store.path, *SHARD)
    again.append([record(last + 1, "ann", {})])
    again.close()


def test_a_clean_stop_after_a_failed_sync_harms_nothing(tmp_path: Path) -> None:
    """What the kernel could not write is gone from its memory: the last to close makes no checkpoint out of that."""
    store, log = filled(tmp_path / "shard.db"), sidecar_path(tmp_path / "shard.db", "wal")
    last, on_disk = store.position().last, log.read_bytes()
    store.apply(last, keeps_tombstones=True)
    with pytest.raises(SyncFailed), store._writer.transaction(is_durable=True):
        raise failure(sqlite3.SQLITE_IOERR_FSYNC)
    log.write_bytes(on_disk.ljust(log.stat().st_size, b"\0"))
    store.close()
    again = open_store(store.path, *SHARD)
    scrub(again)
    assert again.position().last == last
    again.close()


def test_checkpoints_and_scrub_batches_are_bounded_by_bytes(tmp_path: Path) -> None:
    """A checkpoint comes by the size of what was written, a stretch of the scrub ends by it, though rows are few."""
    store = create_store(tmp_path / "shard.db", *SHARD)
    for number in range(40):
        write(store, f"user-{number}", {"a": bytes(512 << 10)})
    assert sidecar_path(store.path, "wal").stat().st_size < 3 * 4096 * store.settings.checkpoint_pages
    assert scrub(store) > 8
    store.close()


def test_a_store_is_reopened_after_a_failed_sync(tmp_path: Path) -> None:
    """It stands where it stood, with a log in another file; a record that was refused meanwhile does not come back."""
    store = filled(tmp_path / "shard.db")
    last, digest = store.position().last, store.apply(store.position().last, keeps_tombstones=True)
    before = store.position()
    with closing(sqlite3.connect(store.path, isolation_level=None)) as other:
        # As a commit whose sync fails: its frames are in the log, though the store does not count them.
        other.execute("BEGIN")
        add_records(other, [record(last + 1, "ann", {"a": b"refused"})])
        other.execute("COMMIT")
    with pytest.raises(SyncFailed), store._writer.transaction(is_durable=True):
        raise failure(sqlite3.SQLITE_IOERR_FSYNC)
    log = sidecar_path(store.path, "wal")
    log_before = log.stat().st_ino
    copy_wal(store.path)
    again = reopen_store(store)
    assert log.stat().st_ino != log_before
    assert (again.position(), again.digest()) == (before, digest)
    again.append([record(last + 1, "ann", {"a": b"taken"})])
    again.apply(last + 1, keeps_tombstones=True)
    assert again.reader().get("ann", ["a"])[0].value == b"taken"
    scrub(again)
    again.close()
    assert not sidecar_path(store.path, "again").exists()


def test_other_errors_are_distinguished(tmp_path: Path) -> None:
    """A busy file or a failing disk is an OSError, a malformed one CorruptData; what is no error of SQLite's stays."""
    path = tmp_path / "shard.db"
    assert isinstance(translate_sqlite_error(path, failure(sqlite3.SQLITE_IOERR_READ)), OSError)
    assert isinstance(translate_sqlite_error(path, failure(sqlite3.SQLITE_BUSY)), OSError)
    assert isinstance(translate_sqlite_error(path, failure(sqlite3.SQLITE_FULL)), StoreFull)
    assert isinstance(translate_sqlite_error(path, failure(sqlite3.SQLITE_CORRUPT)), CorruptData)
    assert isinstance(translate_sqlite_error(path, sqlite3.ProgrammingError("closed")), sqlite3.ProgrammingError)
    told = translate_sqlite_error(path, failure(sqlite3.SQLITE_IOERR_READ))
    assert isinstance(told, OSError)
    assert (told.errno, told.filename) == (errno.EIO, str(path))


def level(store: ShardStore) -> int:
    """What the latest transaction promised: 1 NORMAL, 2 FULL."""
    return int(store._writer.connection.execute("PRAGMA synchronous").fetchone()[0])


def test_durable_operations_are_synced(tmp_path: Path) -> None:
    """Records, epochs, truncations, a copy's begin and end are committed at FULL, rows at NORMAL, again and again."""
    store, source = create_store(tmp_path / "shard.db", *SHARD), filled(tmp_path / "source.db")
    for number in range(1, 4):
        store.append([record(number, "ann", {"a": b"1"}), *([] if number < 3 else [record(4, "ann", {})])])
        assert level(store) == 2
        store.apply(number, keeps_tombstones=True)
        assert level(store) == 1
    durables: list[Callable[[], None]] = [
        lambda: store.try_write(), lambda: store.see_epoch(5), lambda: store.truncate(3),
        lambda: store.begin_copy(30, 1), lambda: store.finish_copy(),
    ]  # fmt: skip
    for place, durable in enumerate(durables, 1):
        if place == len(durables):
            store.merge_chunk(source.read_chunk(b"", bytes_max=1 << 20))
            assert level(store) == 1
        durable()
        assert level(store) == 2
        store._writer.connection.executescript("PRAGMA synchronous=NORMAL")
        store._writer._is_sync_full = False
    source.close()
    store.close()


def test_power_cut_loses_no_record(tmp_path: Path) -> None:
    """The write-ahead log ends anywhere behind the last sync, its last frame torn: all records and epochs are there,
    and what was applied is a prefix that the log completes."""
    store = filled(tmp_path / "shard.db")
    synced, last = sidecar_path(store.path, "wal").stat().st_size, store.position().last
    before = store.position().applied
    digests = {before: store.digest()}
    for number in range(before + 1, last + 1):
        digests[number] = store.apply(number, keeps_tombstones=True)
    wal, places, seen = sidecar_path(store.path, "wal").read_bytes(), random.Random(14), set()
    assert len(wal) > synced
    for number in range(40):
        path = copy_of(store.path, tmp_path / str(number))
        end = places.randrange(synced, len(wal) + 1)
        torn = wal[:end] + places.randbytes(places.choice([0, 10, 4_000])) if number % 2 else wal[:end]
        sidecar_path(path, "wal").write_bytes(torn)
        with closing(open_store(path, *SHARD)) as opened:
            position = opened.position()
            assert (position.last, position.epoch_seen) == (last, 4)
            assert opened.digest() == digests[position.applied]
            scrub(opened)
            assert opened.apply(last, keeps_tombstones=True) == digests[last]
            seen.add(position.applied)
    assert seen >= {before, last - 1}
    store.close()


def test_a_transaction_passes_on_the_error_of_its_corrupt_read(tmp_path: Path) -> None:
    """The caller's own error starts the repair, so the end of the transaction must not replace it."""
    path = tmp_path / "shard"
    with closing(filled(path)):
        pass
    with closing(open_store(path, *SHARD)) as store:
        with path.open("r+b") as file:
            file.seek(PAGE_BYTES)
            file.write(b"\xff" * (path.stat().st_size - PAGE_BYTES))
        reader = store.reader()

        def read() -> None:
            with reader.transaction():
                try:
                    reader.scan(USERS[-1], "", "", 9)
                except CorruptData as error:
                    raise LookupError("unreadable") from error

        with pytest.raises(LookupError, match="unreadable"):
            read()
