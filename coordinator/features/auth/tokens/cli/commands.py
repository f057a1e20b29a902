"""clusterctl tokens: manage bearer tokens."""

from __future__ import annotations

import secrets
import sys
from typing import Any

import click

from coordinator.api.records import TokenScope
from coordinator.common.config.text_files import read_standard_input
from coordinator.common.console.formatting import ahead, duration, local_time
from coordinator.common.console.output import echo
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import parse_duration_s
from coordinator.common.model.options import DAY_S
from coordinator.features.auth.tokens.client import TokensClient
from coordinator.features.auth.tokens.model import DEFAULT_TTL_S, TOKEN_ROLES
from coordinator.features.auth.tokens.user_tokens import DEFAULT_USER_TTL_S, mint_user_token

COLUMNS = (Column("NAME"), Column("ROLE"), Column("CREATED"), Column("EXPIRES"), Column("SCOPE"))

_TASK = click.option(
    "--task",
    "tasks",
    metavar="NAME",
    multiple=True,
    callback=lambda context, option, names: names or None,
    help="Limit it to this task or pipeline. May be repeated.",
)
_PRIORITY_MAX = click.option("--priority-max", metavar="CLASS", default="", help="Its most urgent class, P0 to P6.")
_ALLOW_SCHEDULES = click.option(
    "--allow-schedules", is_flag=True, help="Let a user's token create schedules and delayed tasks, which outlast it."
)


@click.group(cls=Group)
def tokens() -> None:
    """Create, mint, list or revoke bearer tokens for HTTP callers."""


@tokens.command()
@click.argument("name", required=False, default=lambda: f"token-{secrets.token_hex(4)}")
@click.option(
    "--role",
    type=click.Choice(TOKEN_ROLES),
    default="service",
    show_default=True,
    help="A service runs tasks for any user. A reader only lists them.",
)
@click.option("--ttl", metavar="DURATION", default=f"{DEFAULT_TTL_S // DAY_S}d", show_default=True, help="Lifetime.")
@click.option("--user", metavar="USER", help="Limit it to this user's tasks.")
@_TASK
@_PRIORITY_MAX
@_ALLOW_SCHEDULES
@click.option("--allow-no-user", is_flag=True, help="Allow tasks without a user, to which no per-user quota applies.")
@pass_session
def create(session: Session, /, name: str, role: str, ttl: str, **scope: Any) -> None:
    """Create a token and print its secret.

    The cluster stores only a hash, so the secret cannot be shown again. NAME must be unused, and is generated if you
    omit it.

    \b
    Examples:
      clusterctl tokens create website --task chat
      clusterctl tokens create anns-phone --user ann
      clusterctl tokens create monitor --role reader --ttl 12h
    """
    ttl_s = parse_ttl_s(ttl)
    secret = session.client(TokensClient).create(name, role=role, ttl_s=ttl_s, **scope)
    session.show({"name": name, "role": role, "ttl_s": ttl_s, "secret": secret}, lambda: secret)
    if session.output == "table":
        echo(f"Token {name} expires in {duration(ttl_s)}. Save it now; it cannot be shown again.", err=True)


@tokens.command()
@click.argument("user")
@_TASK
@_PRIORITY_MAX
@_ALLOW_SCHEDULES
@click.option("--ttl", metavar="DURATION", default=f"{DEFAULT_USER_TTL_S // 60}m", show_default=True, help="Up to 1d.")
@pass_session
def mint(session: Session, /, user: str, ttl: str, **scope: Any) -> None:
    """Print a short-lived token for one user.

    It is signed with the service token on standard input, and never allows more than that token. This command does not
    contact the cluster, which refuses the result if the signer was created with --user.

    \b
    Examples:
      clusterctl tokens mint ann --task chat < website.token
    """
    ttl_s = parse_ttl_s(ttl)
    if sys.stdin.isatty():
        secret = click.prompt("Service token", hide_input=True, err=True)
    else:
        secret = read_standard_input().partition("\n")[0]
    token = mint_user_token(secret.strip(), user, ttl_s=ttl_s, **scope)
    session.show({"user": user, "ttl_s": ttl_s, "token": token}, lambda: token)


@tokens.command("list")
@pass_session
def list_tokens(session: Session) -> None:
    """List tokens with their role, expiry and scope.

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
            _describe(token.scope),
        ]
        for token in response.tokens
    ]
    session.show(response, lambda: table(COLUMNS, rows) if rows else "No tokens. See `clusterctl tokens create`.")


@tokens.command()
@click.argument("name")
@pass_session
def revoke(session: Session, name: str) -> None:
    """Revoke a token, and the user tokens that it has signed.

    Gateways that can reach the masters reject it within about two seconds.

    \b
    Examples:
      clusterctl tokens revoke website
    """
    session.client(TokensClient).revoke(name)
    session.show({}, lambda: f"Token {name} revoked.")


def parse_ttl_s(ttl: str) -> float:
    """Return the seconds of the option --ttl. Raises click.BadParameter."""
    if (ttl_s := parse_duration_s(ttl)) is None:
        raise click.BadParameter(f'{ttl!r} is not a duration; use "90s", "2h30m" or "30d"', param_hint="--ttl")
    return ttl_s


def _describe(scope: TokenScope) -> str:
    user = f"user {scope.user!r}" if scope.user else "any user or none" if scope.allow_no_user else "any user"
    priority = f"up to {scope.priority_max}" if scope.priority_max else ""
    schedules = "may schedule" if scope.user and scope.allow_schedules else ""
    return "; ".join(filter(None, [user, ", ".join(scope.tasks), priority, schedules]))
