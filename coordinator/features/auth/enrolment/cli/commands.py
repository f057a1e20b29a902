"""clusterctl nodes tokens: manage the tokens that admit new workers."""

from __future__ import annotations

from typing import Any

import click

from coordinator.api.conversion import to_proto
from coordinator.common.console.formatting import ahead, duration
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, table
from coordinator.common.console.times import parse_duration_s
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.common.tls.constraints import allows_gateway
from coordinator.features.auth.enrolment.cli.options import constraints_options
from coordinator.features.auth.enrolment.client import JoinTokensClient
from coordinator.features.auth.enrolment.token import DEFAULT_TTL_S

COLUMNS = tuple(map(Column, ("ID", "WORKER", "ROLE", "POOLS", "GATEWAY", "USES LEFT", "EXPIRES")))


@click.group("tokens", cls=Group)
def join_tokens() -> None:
    """Create, list or revoke tokens that admit new workers."""


@join_tokens.command()
@click.option(
    "--role",
    type=click.Choice(["instance", "worker", "master"]),
    default="instance",
    show_default=True,
    help="An instance only runs tasks. A worker also holds shards and runs cron jobs. A master is a machine for "
    "`clusterctl serve`, with a master and a worker.",
)
@click.option("--id", "node_id", default="", metavar="NODE", help="Admit only this worker (default: any unused id).")
@click.option("--uses", type=click.IntRange(1, 100_000), default=1, show_default=True, help="Workers to admit.")
@click.option("--ttl", metavar="DURATION", default=f"{DEFAULT_TTL_S / 60:g}m", show_default=True, help="Lifetime.")
@constraints_options
@pass_session
def create(session: Session, /, node_id: str, uses: int, ttl: str, **constraints: Any) -> None:
    """Create a join token and print it.

    The token fixes the role, pools, labels, weight and zone. What you leave out comes from the masters' configuration.
    Keep it secret: an instance sees the users whose tasks it runs, and a worker can read and write all user state.
    A master gets the CA's key, and so full control.

    \b
    Examples:
      clusterctl nodes tokens create --pool gpt --uses 20 --ttl 2h
      clusterctl nodes tokens create --role worker --id w4 --zone b
    """
    ttl_s = parse_duration_s(ttl)
    if ttl_s is None:
        raise click.BadParameter(f'{ttl!r} is not a duration; use "90s", "15m" or "2h"', param_hint="--ttl")
    token, addresses = session.client(JoinTokensClient).create(node_id=node_id, uses=uses, ttl_s=ttl_s, **constraints)
    session.show({"id": token.id, "token": token.encode(), "join": addresses, "ttl_s": ttl_s}, token.encode)
    if session.output == "table":
        command = f"worker-agent --id {node_id or 'NODE'} --join {addresses}"
        role = "a shard worker" if constraints["role"] == "worker" else "a stateless instance (see --role)"
        if constraints["role"] == "master":
            command, role = f"clusterctl serve --join {addresses}", "a master and its worker"
        echo(f"Token {token.id} admits {role} and expires in {duration(ttl_s)}.", err=True)
        echo(join_lines("On the new machine, run with the token:", f"  {JOIN_TOKEN_VARIABLE}=... {command}"), err=True)


@join_tokens.command("list")
@pass_session
def list_tokens(session: Session) -> None:
    """List unexpired join tokens.

    \b
    Examples:
      clusterctl nodes tokens list
    """
    response = session.client(JoinTokensClient).list()
    rows = [
        [
            token.id,
            token.node_id or "any",
            "master" if token.admits_master else "worker" if token.constraints.holds_shards else "instance",
            ",".join(token.constraints.pools) or "any",
            "yes" if allows_gateway(to_proto(token.constraints)) else "no",
            str(token.uses_left),
            ahead(token.expires_unix_ms, now_unix_ms()),
        ]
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
      clusterctl nodes tokens revoke 3f9c2a71d04be856
    """
    session.client(JoinTokensClient).revoke(token)
    session.show({}, lambda: "Join token revoked.")
