"""clusterctl connections: list and disconnect the outside accounts of a user."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import click

from coordinator.apps.connections.client import ConnectionsClient
from coordinator.common.console.formatting import age
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.escaping import escape

COLUMNS = [Column(title) for title in ("NAME", "STATE", "ACCOUNT", "CONNECTED", "REFRESHED", "SCOPES")]


@click.group(cls=Group)
def connections() -> None:
    """List and disconnect the outside accounts that a user has connected. No command shows a token."""


@connections.command("list")
@click.argument("user")
@pass_session
def list_connections(session: Session, user: str) -> None:
    """List a user's connections. An expired one works again once the user has connected it anew.

    \b
    Example:
      clusterctl connections list ann
    """
    found = session.client(ConnectionsClient).list(user=user)
    rows = [
        [
            each.name,
            "expired" if each.is_expired else "connected",
            escape(each.account),
            age(each.connected_unix_ms, now_unix_ms()),
            age(each.refreshed_unix_ms, now_unix_ms()),
            escape(" ".join(each.scopes)),
        ]
        for each in found
    ]
    plain: Any = {"connections": [asdict(each) for each in found]}
    session.show(plain, lambda: table(COLUMNS, rows) if rows else "no connections")


@connections.command()
@click.argument("user")
@click.argument("name")
@pass_session
def disconnect(session: Session, user: str, name: str) -> None:
    """Delete a connection's tokens, and revoke them at the service.

    \b
    Example:
      clusterctl connections disconnect ann gmail
    """
    client = session.client(ConnectionsClient)
    if all(each.name != name for each in client.list(user=user)):  # A mistyped name must not look disconnected.
        problem = f"user {user!r} has no connection {name!r}; see `clusterctl connections list`"
        raise Refused(RefusalReason.NOT_FOUND, problem)
    revocation_problem = client.disconnect(name, user=user)
    text = f"disconnected {name} of user {user}"
    if revocation_problem:
        text += f"; the grant was not revoked ({revocation_problem}), so the user should remove it at the service"
    session.show({"disconnected": name, "revocation_problem": revocation_problem}, lambda: text)
