"""clusterctl machines: remove the master and the workers of one host together.

Every step can be repeated, so the command continues a removal that was interrupted or refused halfway.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import click

from coordinator.cli.drain import DrainMonitor
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import split_address
from coordinator.common.console.formatting import duration
from coordinator.common.console.nodes import get_node
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import CoordinatorError, InvalidRequest

_STOPPED = ("down", "left")


@dataclass(frozen=True, slots=True)
class Daemons:
    """The ids of the daemons on one machine."""

    masters: list[str]
    workers: list[str]

    @property
    def ids(self) -> list[str]:
        """The masters, and then the workers."""
        return [*self.masters, *self.workers]


def first_token_prefix(master_id: str) -> str:
    """Return how the name of the token begins that `clusterctl serve` creates on a machine."""
    return f"serve-{master_id[:48]}-"


def remove_daemons(client: ClusterClient, daemons: Daemons, timeout_s: float) -> None:
    """Drain the workers that run, and remove all the daemons. Raises CoordinatorError."""
    with Progress() as progress:

        def wait(pending: Callable[[], str | None]) -> None:
            if not wait_until(pending, timeout_s, progress):
                raise CoordinatorError(f"not done after {duration(timeout_s)}: {pending()}; repeat this command")

        running = [worker_id for worker_id in daemons.workers if get_node(client, worker_id).connected]
        stopped = [worker_id for worker_id in daemons.workers if worker_id not in running]
        for worker_id in stopped:
            wait(partial(_describe_unless_stopped, client, worker_id))
        # The holder of a shard's last copy is refused, and the machine must then return. So it comes before all else.
        for worker_id in sorted(stopped, key=lambda each: get_node(client, each).replicas, reverse=True):
            client.nodes.remove(worker_id)
        # All drain at once, or each would copy its shards to the next.
        for worker_id in running:
            client.nodes.drain(worker_id)
        for worker_id in running:
            wait(DrainMonitor(client, worker_id).left)
        for master_id in daemons.masters:
            client.masters.remove(master_id)
        # `clusterctl serve` stops a drained worker once its master has been removed.
        for worker_id in running:
            wait(partial(_describe_unless_stopped, client, worker_id))
            client.nodes.remove(worker_id)


def _describe_unless_stopped(client: ClusterClient, worker_id: str) -> str | None:
    view = get_node(client, worker_id)
    if view.node.state in _STOPPED:
        return None
    if view.connected:
        return f"{worker_id}: waiting for it to stop; unless `clusterctl serve` runs it, stop it yourself"
    return f"{worker_id}: waiting for its lease to end"


def _daemons_by_host(client: ClusterClient) -> dict[str, Daemons]:
    """Group the masters and the shard workers by the host that they advertise."""
    machines: dict[str, Daemons] = {}

    def at(address: str) -> Daemons:
        return machines.setdefault(split_address(address)[0], Daemons(masters=[], workers=[]))

    for master in client.status().masters:
        at(master.grpc_address).masters.append(master.id)
    for view in client.nodes.list().nodes:
        if not view.node.is_stateless:
            at(view.node.grpc_address).workers.append(view.node.id)
    return machines


@click.group(cls=Group)
def machines() -> None:
    """Remove a machine with its master and its workers."""


@machines.command("remove")
@click.argument("host")
@click.option("--wait-timeout", type=click.FloatRange(min=0), default=3600.0, show_default=True, help="In seconds.")
@pass_session
def remove(session: Session, host: str, wait_timeout: float) -> None:
    """Remove the machine at HOST, running or not.

    A running machine first hands over its shards and finishes its tasks. `clusterctl serve` then stops on it, and
    disables its service. The certificates of its master and its workers are revoked. The command refuses to lose the
    quorum or the last copy of a shard. If it is interrupted, repeat it.

    \b
    Examples:
      clusterctl machines remove 10.0.0.3
    """
    client = session.client(ClusterClient)
    known = _daemons_by_host(client)
    daemons = known.get(host)
    if daemons is None:
        raise InvalidRequest(f"no machine has the address {host!r}; use one of {', '.join(sorted(known))}")
    if not any(other.masters for other in known.values() if other is not daemons):
        raise InvalidRequest(f"{host} is the only machine with a master; let another join first")
    remove_daemons(client, daemons, wait_timeout)

    lines = [f"{host} was removed ({', '.join(daemons.ids)})."]
    if daemons.masters:
        lines.append("Erase its directory, which has the CA's key. If you cannot, run `clusterctl certs rotate start`.")
    # Callers may use this token at any gateway, so revoking it is the operator's decision.
    prefixes = tuple(map(first_token_prefix, daemons.masters))
    names = [token.name for token in client.tokens.list().tokens if token.name.startswith(prefixes)]
    lines += [f"Its token stays valid. Unless callers use it, run `clusterctl tokens revoke {name}`." for name in names]
    session.show({"host": host, "removed": [*daemons.ids]}, lambda: join_lines(*map(paragraph, lines)))
