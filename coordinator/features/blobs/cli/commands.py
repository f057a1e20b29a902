"""clusterctl blobs: upload, download, list and delete a user's named blobs."""

from __future__ import annotations

from contextlib import closing
from typing import IO

import click

from coordinator.common.console.formatting import size
from coordinator.common.console.output import RawOutput, join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, table
from coordinator.common.model.escaping import escape
from coordinator.features.blobs.client import BlobsClient

COLUMNS = (Column("NAME"), Column("SIZE", right=True))


@click.group(cls=Group)
def blobs() -> None:
    """Upload, download, list and delete a user's files, which handlers see as ctx.blobs.

    \b
    Examples:
      clusterctl blobs put ann talk.mp4 ./talk.mp4
      clusterctl blobs get ann talk.mp4 > copy.mp4
    """


@blobs.command("put")
@click.argument("user")
@click.argument("name")
@click.argument("file", type=click.File("rb"))
@pass_session
def put_blob(session: Session, user: str, name: str, file: IO[bytes]) -> None:
    """Store FILE under NAME. Use "-" for standard input. An interrupted upload changes nothing.

    \b
    Examples:
      clusterctl blobs put ann talk.mp4 ./talk.mp4
      tar c notes | clusterctl blobs put ann notes.tar -
    """
    stored = session.client(BlobsClient).put(user, name, file)
    session.show(stored._asdict(), lambda: f"stored {size(stored.size_bytes)} as {name!r}")


@blobs.command("get")
@click.argument("user")
@click.argument("name")
@pass_session
def get_blob(session: Session, user: str, name: str) -> None:
    """Write a blob to standard output; escaped on a terminal.

    \b
    Example:
      clusterctl blobs get ann talk.mp4 > talk.mp4
    """
    output = RawOutput()
    with closing(session.client(BlobsClient).stream(user, name)) as parts:
        for part in parts:
            output.write(part)
    output.write(b"", is_last=True)


@blobs.command("list")
@click.argument("user")
@click.option("--prefix", default="", help="Only names that begin with this.")
@pass_session
def list_blobs(session: Session, user: str, prefix: str) -> None:
    """List the blobs of USER, and the space that they and the user's large values take.

    \b
    Example:
      clusterctl blobs list ann --prefix recordings/
    """
    client = session.client(BlobsClient)
    found, usage = client.list(user, prefix=prefix), client.usage(user)
    plain: dict[str, Plain] = {"blobs": [each._asdict() for each in found], **usage._asdict()}
    rows = [[escape(each.name), size(each.size_bytes)] for each in found]
    total = f"{size(usage.used_bytes)} of {size(usage.bytes_max)} used, including large values"
    session.show(plain, lambda: join_lines(table(COLUMNS, rows) if rows else "no blobs", total))


@blobs.command("delete")
@click.argument("user")
@click.argument("name")
@pass_session
def delete_blob(session: Session, user: str, name: str) -> None:
    """Delete a blob. A missing name is not an error. Its space is free again some minutes later.

    \b
    Example:
      clusterctl blobs delete ann talk.mp4
    """
    session.client(BlobsClient).delete(user, name)
    session.show({"name": name}, lambda: f"deleted blob {name!r} of {user}")
