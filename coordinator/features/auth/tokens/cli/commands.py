"""clusterctl tokens: manage bearer tokens."""

from __future__ import annotations

import click

from coordinator.common.console.formatting import ahead, duration, local_time
from coordinator.common.console.output import echo
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import parse_duration_s
from coordinator.common.model.options import DAY_S
from coordinator.features.auth.tokens.client import TokensClient
from coordinator.features.auth.tokens.model import DEFAULT_TTL_S, TOKEN_ROLES

COLUMNS = (Column("NAME"), Column("ROLE"), Column("CREATED"), Column("EXPIRES"))


@click.group(cls=Group)
def tokens() -> None:
    """Create, list or revoke bearer tokens for HTTP callers."""


@tokens.command()
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(TOKEN_ROLES),
    default="service",
    show_default=True,
    help="A service runs tasks for any user. A reader only lists them.",
)
@click.option("--ttl", metavar="DURATION", default=f"{DEFAULT_TTL_S // DAY_S}d", show_default=True, help="Lifetime.")
@pass_session
def create(session: Session, name: str, role: str, ttl: str) -> None:
    """Create a token and print its secret.

    The cluster stores only a hash, so the secret cannot be shown again.

    \b
    Examples:
      clusterctl tokens create website
      clusterctl tokens create monitor --role reader --ttl 12h
    """
    ttl_s = parse_duration_s(ttl)
    if ttl_s is None:
        raise click.BadParameter(f'{ttl!r} is not a duration; use "90s", "2h30m" or "30d"', param_hint="--ttl")
    secret = session.client(TokensClient).create(name, role=role, ttl_s=ttl_s)
    session.show({"name": name, "role": role, "ttl_s": ttl_s, "secret": secret}, lambda: secret)
    if session.output == "table":
        echo(f"Token {name} expires in {duration(ttl_s)}. Save it now; it cannot be shown again.", err=True)


@tokens.command("list")
@pass_session
def list_tokens(session: Session) -> None:
    """List tokens with their role and expiry.

    \b
    Examples:
      clusterctl tokens list
    """
    response, now_ms = session.client(TokensClient).list(), now_unix_ms()
    rows = [
        [
            token.name,
            token.role,
            local_time(token.created_unix_ms),
            ahead(token.expires_unix_ms, now_ms) if token.expires_unix_ms > now_ms else "expired",
        ]
        for token in response.tokens
    ]
    session.show(response, lambda: table(COLUMNS, rows) if rows else "No tokens. See `clusterctl tokens create`.")


@tokens.command()
@click.argument("name")
@pass_session
def revoke(session: Session, name: str) -> None:
    """Revoke a token.

    Gateways that can reach the masters reject it within about two seconds.

    \b
    Examples:
      clusterctl tokens revoke website
    """
    session.show(session.client(TokensClient).revoke(name), lambda: f"Token {name} revoked.")
