"""clusterctl state: read and write user state."""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path

import click

from coordinator.client.state import StateClient
from coordinator.common.console.formatting import hash_text, size
from coordinator.common.console.output import RawOutput, join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain, hex_fields
from coordinator.common.console.table import GAP, WIDTH, Column, facts, table
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.escaping import escape
from coordinator.common.rpc.state.types import Entry, LogKey, Scan, UserDescription

COLUMNS = (Column("KEY"), Column("VERSION", right=True), Column("BYTES", right=True), Column("VALUE", wrap=True))
LOG_COLUMNS = (Column("POSITION", right=True), Column("BYTES", right=True), Column("VALUE", wrap=True))
PAGE_ITEMS_MAX = 1_000
SHOWN_CHARACTERS = 200
"""The display limit for a single value."""
MORE = " ..."
VALUE_WIDTH_MIN = 24
"""The minimum width of the value column, however long the keys are."""

expected_version = click.option(
    "--expected-version",
    type=click.IntRange(min=0),
    help="Optimistic concurrency: fail unless the key has this version. 0 means that it must not exist.",
)
stale = click.option("--stale", is_flag=True, help="Read from any replica and report the maximum staleness.")


def entry_structure(entry: Entry | LogKey) -> dict[str, Plain]:
    """Convert an entry for JSON or YAML. The value is in `value` if it is UTF-8, otherwise in `value_base64`."""
    found: dict[str, Plain] = {"key": entry.key, "version": entry.version}
    return found | ({"is_log": True} if entry.is_log else _value_structure(entry.value))


def _value_structure(value: bytes) -> dict[str, Plain]:
    try:
        return {"value": value.decode("utf-8")}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode("ascii")}


def age_text(age_s: float) -> str:
    """Format the staleness bound of a read."""
    return f"at most {age_s:.1f} s old"


def value_text(value: bytes, width: int = SHOWN_CHARACTERS) -> str:
    """Format a value on one line, truncated to `width`."""
    try:
        text = value.decode("utf-8")
    except UnicodeDecodeError:
        return f"(binary) {value[:16].hex(' ')}{' ...' if len(value) > 16 else ''}"
    shown = escape(text[:width])
    if len(text) > width or len(shown) > width:
        return f"{shown[:width]}{MORE}"
    return shown or "(empty)"


def entries_table(entries: Sequence[Entry | LogKey]) -> str:
    """Format entries as a table. A single value may wrap; several are truncated to one line each."""
    if not entries:
        return "no keys"
    rows = [
        [escape(entry.key), str(entry.version), "-" if entry.is_log else str(len(entry.value))] for entry in entries
    ]
    width = SHOWN_CHARACTERS
    if len(entries) > 1:
        used = sum(max(len(column.title), *(len(row[n]) for row in rows)) for n, column in enumerate(COLUMNS[:-1]))
        width = max(VALUE_WIDTH_MIN, WIDTH - used - len(GAP) * (len(COLUMNS) - 1) - len(MORE))
    values = ["(log)" if entry.is_log else value_text(entry.value, width) for entry in entries]
    return table(COLUMNS, [[*row, value] for row, value in zip(rows, values, strict=True)])


def description_text(user: str, about: UserDescription) -> str:
    """Format a user's storage usage and limits."""
    return facts(
        [
            ("user", user),
            ("hash", hash_text(about.key_hash)),
            ("shard", str(about.shard_id)),
            ("keys", f"{about.keys} of {about.keys_max}"),
            ("size", f"{size(about.bytes)} of {size(about.bytes_max)}"),
        ]
    )


@click.group(cls=Group)
def state() -> None:
    """Read and write user state.

    Each user has an ordered map. A key holds a value, or a log that grows, such as a conversation.

    \b
    Examples:
      clusterctl state put ann name Ann
      clusterctl state get ann name
      clusterctl state scan ann
      clusterctl state log ann history
    """


@state.command("get")
@click.argument("user")
@click.argument("key")
@stale
@click.option("--raw", is_flag=True, help="Print only the value's bytes; escaped on a terminal.")
@pass_session
def get_key(session: Session, user: str, key: str, stale: bool, raw: bool) -> None:
    """Show one key of USER.

    With -o json, a value that is not UTF-8 appears in value_base64. With --stale, age_s is its maximum staleness.

    \b
    Examples:
      clusterctl state get ann name
      clusterctl state get ann photo --raw > photo.jpg
      clusterctl state get ann name -o json | jq -r .version
    """
    found = session.client(StateClient).read(user, [key], stale=stale)
    entry = next(iter(found.entries), None)
    if entry is None:
        advice = f"`clusterctl state scan {user}` lists the keys"
        raise Refused(RefusalReason.NOT_FOUND, f"user {user} has no key {key!r}; {advice}")
    if raw:
        RawOutput().write(entry.value, is_last=True)
        return
    plain = entry_structure(entry) | ({"age_s": found.age_s} if stale else {})
    text = join_lines(entries_table([entry]), *([age_text(found.age_s)] if stale else []))
    session.show(plain, lambda: text)


@state.command("put", short_help="Store a value under a key of USER.")
@click.argument("user")
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", "path", type=click.Path(path_type=Path), help="Take the value from a file.")
@expected_version
@pass_session
def put_key(
    session: Session, user: str, key: str, value: str | None, path: Path | None, expected_version: int | None
) -> None:
    """Store VALUE under a key of USER. Use "-" to read it from standard input.

    \b
    Examples:
      clusterctl state put ann name Ann
      clusterctl state put ann name Anna --expected-version 1     only if nobody changed it
      clusterctl state put ann photo --file photo.jpg
      date | clusterctl state put ann seen -
    """
    content = _content(value, path)
    written = session.client(StateClient).put(user, key, content, expected_version=expected_version)
    response: dict[str, Plain] = {"key": key, "version": written.version}
    session.show(response, lambda: f"stored {len(content)} bytes as version {written.version}")


@state.command("delete", short_help="Delete a key of USER, or all keys with a prefix.")
@click.argument("user")
@click.argument("key", required=False)
@click.option("--prefix", help="Instead of KEY: delete every key that begins with this text, which must not be empty.")
@expected_version
@pass_session
def delete_key(session: Session, user: str, key: str | None, prefix: str | None, expected_version: int | None) -> None:
    """Delete a value or a whole log of USER, or all whose keys have a prefix. A missing key is not an error.

    `clusterctl state scan USER --prefix TEXT` lists what --prefix would delete. That deletion is not atomic: if it is
    interrupted, repeat it.

    \b
    Examples:
      clusterctl state delete ann draft
      clusterctl state delete ann draft --expected-version 7
      clusterctl state delete ann --prefix notes/
    """
    if prefix is not None and key is None:
        if expected_version is not None:
            raise click.UsageError("--expected-version is for one KEY; omit it with --prefix")
        _delete_prefix(session, user, prefix)
        return
    if prefix is not None or key is None:
        raise click.UsageError("specify exactly one of KEY or --prefix")
    written = session.client(StateClient).delete(user, key, expected_version=expected_version)
    response: dict[str, Plain] = {"key": key, "version": written.version}
    session.show(response, lambda: f"deleted key {key!r} of {user} (version {written.version})")


def _delete_prefix(session: Session, user: str, prefix: str) -> None:
    deleted = session.client(StateClient).delete_prefix(user, prefix)
    response: dict[str, Plain] = {"prefix": prefix, "deleted": deleted}
    keys = "key" if deleted == 1 else "keys"
    session.show(response, lambda: f"deleted {deleted:,} {keys} of {user} with prefix {prefix!r}")


@state.command("log", short_help="Show entries of a log of USER.")
@click.argument("user")
@click.argument("key")
@click.option("--from", "start", type=click.IntRange(min=0), metavar="POSITION", help="Begin here instead.")
@click.option("--limit", "-n", type=click.IntRange(min=1), default=20, show_default=True, help="Number of entries.")
@pass_session
def show_log(session: Session, user: str, key: str, start: int | None, limit: int) -> None:
    """Show the last entries of a log of USER, and its length.

    \b
    Examples:
      clusterctl state log ann history
      clusterctl state log ann history --from 0 --limit 1000 -o json | jq -r '.entries[].value'
    """
    client = session.client(StateClient)
    positions = client.positions(user, key)
    page = client.page(user, key, max(0, positions.stop - limit) if start is None else start, limit)
    entries = list(enumerate(page.values, page.start))
    response: dict[str, Plain] = {
        "key": key,
        "length": len(positions),
        "entries": [{"position": position, **_value_structure(value)} for position, value in entries],
    }
    rows = [[str(position), str(len(value)), value_text(value)] for position, value in entries]
    summary = f"{len(entries):,} of {len(positions):,} entries"
    session.show(response, lambda: join_lines(table(LOG_COLUMNS, rows), summary) if rows else summary)


@state.command("append", short_help="Add entries to a log of USER.")
@click.argument("user")
@click.argument("key")
@click.argument("values", nargs=-1, required=True)
@pass_session
def append_entries(session: Session, user: str, key: str, values: tuple[str, ...]) -> None:
    """Add VALUES to the end of a log of USER, atomically. Each must be JSON, which is what handlers read.

    \b
    Example:
      clusterctl state append ann history '"hello"' '{"role": "user", "content": "hi"}'
    """
    for value in values:
        try:
            json.loads(value.encode())
        except ValueError:
            raise click.UsageError(f"{value!r:.60} is not JSON; put text in double quotes") from None
    written = session.client(StateClient).append(user, key, *(value.encode() for value in values))
    response: dict[str, Plain] = {"key": key, "version": written.version}
    session.show(response, lambda: f"appended to log {key!r} of {user} (version {written.version})")


@state.command("trim", short_help="Remove the oldest entries of a log of USER.")
@click.argument("user")
@click.argument("key")
@click.option("--keep", type=click.IntRange(min=0), help="Keep this many of the newest entries.")
@click.option("--before", type=click.IntRange(min=0), metavar="POSITION", help="Keep the entries from here on.")
@pass_session
def trim_log(session: Session, user: str, key: str, keep: int | None, before: int | None) -> None:
    """Remove the oldest entries of a log of USER. This also works for a user who is full.

    \b
    Examples:
      clusterctl state trim ann history --keep 1000
      clusterctl state trim ann history --before 52000
    """
    if (keep is None) == (before is None):
        raise click.UsageError("specify exactly one of --keep or --before")
    client = session.client(StateClient)
    written, length = client.trim(user, key, keep=keep, before=before), client.length(user, key)
    response: dict[str, Plain] = {"key": key, "version": written.version, "length": length}
    session.show(response, lambda: f"log {key!r} of {user} now has {length:,} entries")


@state.command("users")
@click.option("--limit", type=click.IntRange(min=1), help="List at most this many users.")
@pass_session
def list_users(session: Session, limit: int | None) -> None:
    """List the users that have at least one key, one per line, in hash order.

    \b
    Examples:
      clusterctl state users --limit 20
      clusterctl state users -o json | jq -r '.users[]'
    """
    with closing(session.client(StateClient).users()) as users:
        if session.output != "table":
            session.show({"users": list(islice(users, limit))}, str)
            return
        for user in islice(users, limit):
            session.say(user)


@state.command("scan")
@click.argument("user")
@click.option("--prefix", default="", help="Only keys that begin with this.")
@click.option("--from", "from_key", default="", metavar="KEY", help="Begin at this key.")
@click.option("--limit", type=click.IntRange(min=1), help="Maximum number of keys. Defaults to all.")
@stale
@pass_session
def scan_keys(session: Session, user: str, prefix: str, from_key: str, limit: int | None, stale: bool) -> None:
    """List the keys of USER in byte order. Each page of up to 1,000 keys is a consistent snapshot.

    \b
    Examples:
      clusterctl state scan ann
      clusterctl state scan ann --prefix notes/ --limit 20
      clusterctl state scan ann -o json | jq -r '.entries[].key'
    """
    entries: list[Entry | LogKey] = []
    ages_s: list[float] = []
    while not ages_s or (from_key and (limit is None or len(entries) < limit)):
        page_size = min(PAGE_ITEMS_MAX, limit - len(entries) if limit is not None else PAGE_ITEMS_MAX)
        page = session.client(StateClient).scan_page(Scan(user, from_key, prefix, page_size, stale))
        entries += page.entries
        ages_s.append(page.age_s)
        from_key = page.next_key
    response: dict[str, Plain] = {"user": user, "entries": [entry_structure(entry) for entry in entries]}
    if stale:
        response["age_s"] = max(ages_s)
    text = join_lines(entries_table(entries), *([age_text(max(ages_s))] if stale else []))
    session.show(response, lambda: text)


@state.command("describe")
@click.argument("user")
@pass_session
def describe_user(session: Session, user: str) -> None:
    """Show the storage usage, limits and shard of USER.

    \b
    Example:
      clusterctl state describe ann
    """
    about = session.client(StateClient).describe_user(user)
    response: dict[str, Plain] = {
        "user": user,
        "key_hash": about.key_hash,
        "shard_id": about.shard_id,
        "keys": about.keys,
        "keys_max": about.keys_max,
        "bytes": about.bytes,
        "bytes_max": about.bytes_max,
    }
    session.show(response | hex_fields(response), lambda: description_text(user, about))


def _content(value: str | None, path: Path | None) -> bytes:
    """Read the value to store from the argument, standard input or a file. Raise UsageError on bad input."""
    if (value is None) == (path is None):
        raise click.UsageError("specify exactly one of VALUE, - (standard input) or --file")
    if path is not None:
        try:
            return path.read_bytes()
        except OSError as error:
            raise click.BadParameter(f"{path}: cannot be read: {error.strerror}", param_hint="--file") from None
    if value == "-":
        return sys.stdin.buffer.read()
    # Preserve argument bytes that are not valid UTF-8.
    return (value or "").encode("utf-8", "surrogateescape")
