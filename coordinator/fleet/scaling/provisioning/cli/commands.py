"""The `scale` commands that inspect and replace managed instances."""

from __future__ import annotations

import click

from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import local_time
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.fleet.scaling.provisioning.cli.roll import roll_pool
from coordinator.fleet.scaling.provisioning.client import InstancesClient
from coordinator.fleet.tasks.client import PoolsClient

COLUMNS = (Column("INSTANCE"), Column("POOL"), Column("PHASE"), Column("SINCE"), Column("REASON"))


@click.command("instances", cls=Command)
@pass_session
def list_instances(session: Session) -> None:
    """List the instances that the autoscaler started, and failed starts.

    \b
    Examples:
      clusterctl scale instances
    """
    response = session.client(InstancesClient).list()
    rows = [
        [row.id, row.pool, row.phase, local_time(row.since_unix_ms), row.reason or "-"] for row in response.instances
    ]
    session.show(response, lambda: table(COLUMNS, rows) if rows else "No managed instances.")
    for pool in response.pools:
        if pool.failures:
            retry = f"backoff until {local_time(pool.retry_unix_ms)}"
            session.say(f"pool {pool.name}: {pool.start_error} (failed starts: {pool.failures}, {retry})")
        if pool.provisioner_error:
            session.say(f"pool {pool.name}: {pool.provisioner_error}")


@click.command(cls=Command)
@click.argument("pool")
@pass_session
def roll(session: Session, pool: str) -> None:
    """Move a pool to a new version of its code, one instance at a time.

    Deploy the files or the image first. Each old instance serves until its successor is healthy, and then finishes its
    tasks. If a new one is unhealthy, the roll stops with status 1, and the remaining old ones stay.

    \b
    Examples:
      clusterctl scale roll gpt
    """
    for line in roll_pool(session.client(InstancesClient), session.client(PoolsClient), pool):
        session.show_item({"message": line}, line)


@click.command("replace", cls=Command)
@click.argument("instance", type=NODE)
@pass_session
def replace_instance(session: Session, instance: str) -> None:
    """Start a new instance, then drain and remove INSTANCE.

    \b
    Examples:
      clusterctl scale replace gpt-3f9c2a71d0
    """
    session.client(InstancesClient).replace(instance)
    session.show({}, lambda: f"{instance} will be drained when its replacement is ready.")
