"""clusterctl instances: inspect and replace managed instances."""

from __future__ import annotations

import click

from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import local_time
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import Column, table
from coordinator.features.scaling.provisioning.client import InstancesClient

COLUMNS = (Column("INSTANCE"), Column("POOL"), Column("PHASE"), Column("SINCE"), Column("REASON"))


@click.group(cls=Group)
def instances() -> None:
    """List or replace the instances that the autoscaler started."""


@instances.command("list")
@pass_session
def list_instances(session: Session) -> None:
    """List managed instances and failed starts.

    \b
    Examples:
      clusterctl instances list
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


@instances.command()
@click.argument("instance", type=NODE)
@pass_session
def replace(session: Session, instance: str) -> None:
    """Start a new instance, then drain and remove INSTANCE.

    \b
    Examples:
      clusterctl instances replace gpt-3f9c2a71d0
    """
    session.client(InstancesClient).replace(instance)
    session.show({}, lambda: f"{instance} will be drained when its replacement is ready.")
