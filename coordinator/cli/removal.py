"""`nodes remove` and `machines remove`: remove one worker, or the master and the workers of one host together.

Every step can be repeated, so the command continues a removal that was interrupted or refused halfway.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import click

from coordinator.cli.drain import DrainMonitor, drain_timeout_option
from coordinator.cli.masters import standby_note, warning_of_ended_backups
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import split_address
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import duration
from coordinator.common.console.nodes import get_node
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Command, Group, Session, pass_session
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
    by_host: dict[str, Daemons] = {}

    def at(address: str) -> Daemons:
        return by_host.setdefault(split_address(address)[0], Daemons(masters=[], workers=[]))

    for master in client.status().masters:
        at(master.grpc_address).masters.append(master.id)
    for view in client.nodes.list().nodes:
        if not view.node.is_stateless:
            at(view.node.grpc_address).workers.append(view.node.id)
    return by_host


@click.command(cls=Command)
@click.argument("node", type=NODE)
@pass_session
def remove(session: Session, node: str) -> None:
    """Remove a worker that is down or has left, and revoke its certificates.

    Refuses a running worker, and the holder of a shard's last copy. Stop a running one with `clusterctl nodes leave`,
    or remove its whole machine with `clusterctl machines remove`.

    \b
    Examples:
      clusterctl nodes remove w9
    """
    session.client(ClusterClient).nodes.remove(node)
    session.show({}, lambda: f"{node} was removed; to return, it needs a new certificate or a join token")


@click.group(cls=Group)
def machines() -> None:
    """Remove a machine with its master and its workers."""


@machines.command("remove")
@click.argument("host")
@click.option("--drain", "may_drain", is_flag=True, help="Proceed although it is running: drain and stop it first.")
@drain_timeout_option
@pass_session
def remove_machine(session: Session, host: str, may_drain: bool, timeout_s: float) -> None:
    """Remove the master and the workers at HOST, and revoke their certificates.

    Works from any machine. `clusterctl serve` stops on the removed one, and disables its service. The command refuses
    to lose the quorum or the last copy of a shard. If it is interrupted, repeat it.

    \b
    Examples:
      clusterctl machines remove 10.0.0.3 --drain
    """
    client = session.client(ClusterClient)
    known = _daemons_by_host(client)
    daemons = known.get(host)
    if daemons is None:
        raise InvalidRequest(f"no machine has the address {host!r}; use one of {', '.join(sorted(known))}")
    if not any(other.masters for other in known.values() if other is not daemons):
        raise InvalidRequest(f"{host} is the only machine with a master; let another join first")
    running = [worker_id for worker_id in daemons.workers if get_node(client, worker_id).connected]
    if running and not may_drain:
        raise InvalidRequest(f"{host} is still running {', '.join(running)}; add --drain to drain and stop it first")
    with warning_of_ended_backups(session, daemons.masters):
        remove_daemons(client, daemons, timeout_s)

    lines = [f"{host} was removed ({', '.join(daemons.ids)})."]
    if daemons.masters:
        lines.append("Erase its directory, which has the CA's key. If you cannot, run `clusterctl certs rotate start`.")
    # Callers may use this token at any gateway, so revoking it is the operator's decision.
    prefixes = tuple(map(first_token_prefix, daemons.masters))
    names = [token.name for token in client.tokens.list().tokens if token.name.startswith(prefixes)]
    lines += [f"Its token stays valid. Unless callers use it, run `clusterctl tokens revoke {name}`." for name in names]
    if daemons.masters:
        lines += standby_note(client)
    session.show({"host": host, "removed": [*daemons.ids]}, lambda: join_lines(*map(paragraph, lines)))
