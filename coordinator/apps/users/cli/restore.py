"""clusterctl users restore: export one user from a backup, and import that export."""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import click

from coordinator.api.v1.state_pb2 import Item, UserItems
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.apps.users.cli.commands import imported_text, replace_option, users, with_links_option
from coordinator.apps.users.client import UsersClient
from coordinator.apps.users.export import export_rows
from coordinator.cli.backup.choice import open_chosen
from coordinator.cli.backup.file import BackupFile, UserReader
from coordinator.cli.backup.gaps import summarize_gaps
from coordinator.cli.backup.options import Choice, choice_options
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Session, pass_session
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused
from coordinator.common.model.keys import GENERATION_KEY, IMPORT_KEY, key_hash

__all__ = ["users"]


class _UserRows:
    """A `RowReader` for one user. The rows are in a scratch database, because they include whole blobs."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.execute("CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB)")

    def add(self, page: UserItems) -> None:
        rows = [(item.key.encode(), item.value) for item in page.items]
        self._database.executemany("INSERT OR REPLACE INTO rows VALUES (?, ?)", rows)

    def get(self, user: str, keys: Sequence[str]) -> list[Item]:
        found = []
        for key in keys:
            for (value,) in self._database.execute("SELECT value FROM rows WHERE key = ?", [key.encode()]):
                found.append(Item(key=key, value=value))
        return found

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        first = max(prefix, from_key).encode()
        end = prefix.encode() + b"\xff"  # UTF-8 has no such byte.
        query = "SELECT key FROM rows WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
        return [key.decode() for (key,) in self._database.execute(query, [first, end, limit])]

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> list[Item]:
        return self.get(user, self.keys(user, limit, prefix, from_key))


def _export(backup: BackupFile, user: str, scratch: Path) -> Path:
    """Write a user's export into a directory, and return its path. Raises CoordinatorError."""
    place = key_hash(user)
    backup.require_shards(place, place + 1)
    path = scratch / "export"
    with closing(sqlite3.connect(scratch / "rows")) as database, closing(UserReader(backup)) as reader:
        rows = _UserRows(database)
        for pages in reader.batches(place, place + 1):
            for page in pages:
                if page.user == user:
                    rows.add(page)

        is_erasing = any(UserGeneration.FromString(each.value).is_erasing for each in rows.get(user, [GENERATION_KEY]))
        if is_erasing or rows.get(user, [IMPORT_KEY]):
            problem = f"user {user!r} was being erased or imported when {backup.path.name} was taken"
            raise Refused(RefusalReason.PRECONDITION, f"{problem}; choose an earlier one with --name")
        try:
            asyncio.run(export_rows(rows, user, path))
        except Refused:
            problem = f"{backup.path.name} has no data of user {user!r}"
            raise Refused(RefusalReason.NOT_FOUND, f"{problem}; check the id, or use another backup") from None
    return path


@users.command("restore", short_help="Bring back the data of USER from a backup.")
@click.argument("user")
@click.argument("location")
@choice_options
@click.option("--to", "target", default="", metavar="USER", help="Create this user instead, and leave USER as it is.")
@replace_option
@with_links_option
@pass_session
def restore_user(
    session: Session,
    user: str,
    location: str,
    choice: Choice,
    target: str,
    replace: bool,
    with_links: bool,
) -> None:
    """Import USER as they were in a backup, into the running cluster. No other user is changed.

    LOCATION is a backup file, or the cluster's backup.url. As with `users import`, no tasks are restored, and the
    schedules are paused. Channel links, the PIN, secrets, connections and a suspension stay as they are now. The backup
    is verified first. If the command is interrupted, repeat it.

    While it runs, the user's data is unencrypted in a private directory in $TMPDIR.

    \b
    Examples:
      clusterctl users restore ann state.backup --to ann-before
      clusterctl users restore ann /mnt/backups/fleet --identity key --replace
    """
    target = target or user
    client = session.client(UsersClient)
    try:
        with (
            tempfile.TemporaryDirectory() as scratch,
            Progress() as progress,
            open_chosen(session, location, choice, report=progress.update) as backup,
        ):
            missing = summarize_gaps([gap for gap in backup.gaps if gap.user == user])
            if missing and replace:
                advice = "use a complete backup (see `clusterctl backup list` and --name), or restore --to a new user"
                raise Refused(RefusalReason.PRECONDITION, f"{backup.path.name} lacks {missing}; {advice}")
            path = _export(backup, user, Path(scratch))
            progress.update("importing the user")
            contents = client.import_(target, path, replace=replace, with_links=with_links)
    except (OSError, sqlite3.Error) as error:
        raise CoordinatorError(f"cannot restore user {user!r}: {error}; check the paths and $TMPDIR") from None
    source = f"from {backup.path.name}, taken {local_time(backup.masters.header.taken_unix_ms)}"
    if missing:
        source += f", which lacks {missing}"
    plain = asdict(contents) | {"file": backup.path.name, "missing": missing}
    session.show(plain, lambda: join_lines(source, imported_text(target, contents, is_replacement=replace)))
