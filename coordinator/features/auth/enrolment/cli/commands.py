"""clusterctl join-tokens: manage the tokens that admit new workers."""

from __future__ import annotations

import click

from coordinator.common.console.formatting import ahead, duration
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import parse_duration_s
from coordinator.features.auth.enrolment.client import JoinTokensClient
from coordinator.features.auth.enrolment.token import DEFAULT_TTL_S

COLUMNS = (Column("ID"), Column("WORKER"), Column("USES LEFT"), Column("EXPIRES"))


@click.group("join-tokens", cls=Group)
def join_tokens() -> None:
    """Create, list or revoke tokens that admit new workers."""


@join_tokens.command()
@click.option("--id", "node_id", default="", metavar="NODE", help="Admit only this worker (default: any unused id).")
@click.option("--uses", type=click.IntRange(1, 100_000), default=1, show_default=True, help="Workers to admit.")
@click.option("--ttl", metavar="DURATION", default=f"{DEFAULT_TTL_S / 60:g}m", show_default=True, help="Lifetime.")
@pass_session
def create(session: Session, node_id: str, uses: int, ttl: str) -> None:
    """Create a join token and print it.

    Keep it secret: a worker can read and write all user state.

    \b
    Examples:
      clusterctl join-tokens create
      clusterctl join-tokens create --uses 20 --ttl 2h
    """
    ttl_s = parse_duration_s(ttl)
    if ttl_s is None:
        raise click.BadParameter(f'{ttl!r} is not a duration; use "90s", "15m" or "2h"', param_hint="--ttl")
    token, addresses = session.client(JoinTokensClient).create(node_id=node_id, uses=uses, ttl_s=ttl_s)
    session.show({"id": token.id, "token": token.encode(), "join": addresses, "ttl_s": ttl_s}, token.encode)
    if session.output == "table":
        command = f"worker-agent --id {node_id or 'NODE'} --join {addresses} --token TOKEN"
        echo(
            join_lines(f"Token {token.id} expires in {duration(ttl_s)}. On the new machine, run:", f"  {command}"),
            err=True,
        )


@join_tokens.command("list")
@pass_session
def list_tokens(session: Session) -> None:
    """List unexpired join tokens.

    \b
    Examples:
      clusterctl join-tokens list
    """
    response = session.client(JoinTokensClient).list()
    rows = [
        [token.id, token.node_id or "any", str(token.uses_left), ahead(token.expires_unix_ms, now_unix_ms())]
        for token in response.tokens
    ]
    session.show(response, lambda: table(COLUMNS, rows) if rows else "No join tokens.")


@join_tokens.command()
@click.argument("token", metavar="ID")
@pass_session
def revoke(session: Session, token: str) -> None:
    """Revoke a join token.

    Workers that have already joined are not affected.

    \b
    Examples:
      clusterctl join-tokens revoke 3f9c2a71d04be856
    """
    session.show(session.client(JoinTokensClient).revoke(token), lambda: "Join token revoked.")
