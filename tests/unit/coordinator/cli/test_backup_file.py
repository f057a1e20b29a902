"""The file format of backups with user state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import pytest

from coordinator.api.v1.backup_pb2 import ScheduledBackup
from coordinator.api.v1.state_pb2 import ExportGap, ExportUsersResponse, Item, UserItems
from coordinator.cli.backup.file import FullBackupWriter, UserReader, read_backup, write_backup
from coordinator.cli.backup.gaps import describe_gaps, without_broken_tasks
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import CorruptData, OutcomeUnknown
from coordinator.common.model.keys import JOURNAL_PREFIX, SUSPENDED_KEY
from coordinator.core.machine.backup import encode_backup
from coordinator.core.machine.state import State
from coordinator.features.backups.location import expired_backups
from tests.unit.coordinator.cli.test_backup import HEADER

pytestmark = pytest.mark.windows

USERS = sorted("abcd", key=key_hash)


def export(users: list[str], hi: int | None) -> Iterator[ExportUsersResponse]:
    """Yield an export that ends before `hi`, or an incomplete one."""
    for user in users:
        yield ExportUsersResponse(users=[UserItems(user=user, items=[Item(key="k", value=b"v")])])
    if hi is not None:
        yield ExportUsersResponse(through_hash=hi - 1)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Write two sections, with an interrupted export between them."""
    with (tmp_path / "backup").open("wb") as file:
        writer = FullBackupWriter(file, encode_backup(HEADER, State(cluster_id="c1")))
        writer.add_section(export(USERS[:2], key_hash(USERS[2])))
        with pytest.raises(OutcomeUnknown):
            writer.add_section(export(USERS[2:] * 3, None))
        writer.add_section(export(USERS[2:], HASH_SPACE))
    return tmp_path / "backup"


def test_any_key_range_can_be_read(path: Path) -> None:
    """A range need not match the shards at backup time, and the interrupted export is skipped."""
    backup = read_backup(path)
    assert (backup.users, backup.keys) == (4, 4)
    with closing(UserReader(backup)) as reader:
        for first, end in ((1, 3), (2, 3), (0, 1)):
            batches = reader.batches(key_hash(USERS[first]), key_hash(USERS[end]))
            assert [page.user for batch in batches for page in batch] == USERS[first:end]


def test_every_truncation_and_corrupt_byte_is_detected(path: Path) -> None:
    """Verification fails for each prefix of the file, each changed byte, a missing section and trailing data."""
    data = path.read_bytes()
    first, second = read_backup(path).sections
    variants = [data + b"x", data[: first.offset] + data[second.offset :]]
    for at in range(len(data)):
        variants += [data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]]
    for number, variant in enumerate(variants):
        copy = path.with_name(f"copy{number}")
        copy.write_bytes(variant)
        with pytest.raises(CorruptData, match=copy.name):
            read_backup(copy)


def test_a_partial_backup_names_its_gaps_and_replaces_no_complete_one(path: Path) -> None:
    """It is compressed like any other. A load leaves out the tasks that may need the missing row."""
    keys = ["note", f"{JOURNAL_PREFIX}live/1", SUSPENDED_KEY]
    pages = [UserItems(user=user, items=[Item(key=key, value=b"word" * 1000) for key in keys]) for user in "ab"]
    gaps = [ExportGap(user="a", key=f"{JOURNAL_PREFIX}log/1"), ExportGap(user="b", key="name")]

    def write(file: BinaryIO) -> None:
        writer = FullBackupWriter(file, encode_backup(HEADER, State(cluster_id="c1")))
        writer.add_section([ExportUsersResponse(users=pages, gaps=gaps, through_hash=HASH_SPACE - 1)])

    partial = write_backup(path, write, recipients=())
    assert not read_backup(path).gaps
    assert path.with_name("backup.partial").stat().st_size < 1000
    assert describe_gaps(partial.gaps) == ["the tasks and schedules of user 'a'", "key 'name' of user 'b'"]
    loaded = without_broken_tasks(pages, partial.gaps)
    assert [[item.key for item in page.items] for page in loaded] == [["note", SUSPENDED_KEY], keys]


@pytest.mark.parametrize(("names", "expired"), [("ABC", "A"), ("ABcde", "Ac"), ("AbcD", "Ab"), ("abc", "a")])
def test_the_last_complete_backup_outlasts_partial_ones(names: str, expired: str) -> None:
    """Partial ones, here in lower case, do not pile up either."""
    backups = [ScheduledBackup(name=name, is_partial=name.islower()) for name in names]
    assert "".join(each.name for each in expired_backups(backups, keep=2)) == expired


def test_the_clusters_own_users_are_kept_but_not_counted(tmp_path: Path) -> None:
    """An operator compares the count with the number of customers."""
    with (tmp_path / "backup").open("wb") as file:
        writer = FullBackupWriter(file, encode_backup(HEADER, State(cluster_id="c1")))
        writer.add_section(export(sorted(["ann", "channels.directory.7"], key=key_hash), HASH_SPACE))
    backup = read_backup(tmp_path / "backup")
    assert (backup.users, backup.keys) == (1, 2)
