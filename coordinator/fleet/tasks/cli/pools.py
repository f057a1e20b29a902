"""clusterctl pools: inspect pools and their instances."""

from __future__ import annotations

import click

from coordinator.common.console.session import Group, Session, pass_session
from coordinator.fleet.tasks.cli.formatting import pool_text, pools_table
from coordinator.fleet.tasks.client import PoolsClient
from coordinator.fleet.tasks.summary import summary_to_plain


@click.group(cls=Group)
def pools() -> None:
    """Inspect task pools and their instances."""


@pools.command("list")
@pass_session
def list_pools(session: Session) -> None:
    """List the pools and their load.

    INSTANCES shows how many accept tasks, out of those connected. SLOTS counts only those that accept tasks.

    \b
    Example:
      clusterctl pools list
    """
    summaries = session.client(PoolsClient).list()
    session.show({"pools": [summary_to_plain(pool) for pool in summaries]}, lambda: pools_table(summaries))


@pools.command()
@click.argument("pool")
@pass_session
def show(session: Session, pool: str) -> None:
    """Show a pool's instances, their code versions, and why any of them gets no tasks.

    WEIGHT is an instance's share of the balancer's weights, if that has any. TRAFFIC is its share of the tasks of
    about the last ten seconds.

    \b
    Example:
      clusterctl pools show gpt
    """
    if not pool:
        raise click.UsageError("POOL is empty; see `clusterctl pools list`")
    (summary,) = session.client(PoolsClient).list(pool=pool)
    session.show(summary_to_plain(summary), lambda: pool_text(summary))
