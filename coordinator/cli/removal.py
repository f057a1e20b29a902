"""clusterctl nodes remove: remove one worker, or the master and the workers of one host together.

Every step can be repeated, so the command continues a removal that was interrupted or refused halfway.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from coordinator.cli.drain import DrainMonitor
from coordinator.cli.join_leave import directory_option, dry_run_option, find_node, leave
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import split_address
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import duration
from coordinator.common.console.nodes import get_node
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest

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


@click.command(cls=Command)
@click.argument("node", type=NODE, required=False)
@click.option("--machine", "host", metavar="HOST", help="Remove the master and the workers at this address.")
@click.option("--drain", is_flag=True, help="If it is running, drain and stop it first.")
@click.option("--keep-certificate", is_flag=True, help='List NODE as "left", so that it can join again as it is.')
@click.option("--force", is_flag=True, help="Interrupt the tasks and cron runs of NODE instead of waiting for them.")
@directory_option
@dry_run_option
@click.option(
    "--wait-timeout", type=click.FloatRange(min=0), default=3600.0, show_default=True, help="Seconds for the drain."
)
@pass_session
def remove(
    session: Session,
    *,
    node: str | None,
    host: str | None,
    drain: bool,
    keep_certificate: bool,
    force: bool,
    directory: Path | None,
    dry_run: bool,
    wait_timeout: float,
) -> None:
    """Remove a worker or a whole machine, and revoke its certificates.

    A running worker is refused without --drain. With it, the worker first hands over its shards and finishes its tasks
    and cron runs. The command refuses to lose the quorum or the last copy of a shard. If it is interrupted, repeat it.

    Run NODE --drain on the worker's machine, because it stops the process. It uses the configuration that `nodes join`
    saved, unless --config is given, and refuses if a shard would fall below its replica count. --keep-certificate,
    --force, --dir and --dry-run apply only to this form.

    --machine works from anywhere. `clusterctl serve` stops on the removed machine, and disables its service.

    \b
    Examples:
      clusterctl nodes remove w9                            a worker that is down or has left
      clusterctl nodes remove w4 --drain                    a worker that runs on this machine
      clusterctl nodes remove --machine 10.0.0.3 --drain    a machine, running or not
    """
    stops_local_worker = bool(node) and drain
    if (keep_certificate or force or directory or dry_run) and not stops_local_worker:
        raise click.UsageError("--keep-certificate, --force, --dir and --dry-run require NODE and --drain")
    if host and not node:
        _remove_machine(session, host, may_drain=drain, timeout_s=wait_timeout)
        return
    if host or not node:
        raise click.UsageError("give either NODE or --machine")
    if drain:
        leave(session, node, directory=directory, timeout_s=wait_timeout, force=force, dry_run=dry_run)
        if dry_run or keep_certificate:
            return
        _remove_after_leaving(session.client(ClusterClient), node)
    else:
        session.client(ClusterClient).nodes.remove(node)
    session.show({}, lambda: f"{node} was removed; to return, it needs a new certificate or a join token")


def _remove_after_leaving(client: ClusterClient, node: str) -> None:
    try:
        # An earlier run of the command may have removed it.
        if find_node(client, node) is not None:
            client.nodes.remove(node)
    except Forbidden:
        advice = f"run `clusterctl nodes remove {node}` as an operator"
        raise CoordinatorError(f"{node} has left, but this machine's certificate may not remove it; {advice}") from None


def _remove_machine(session: Session, host: str, *, may_drain: bool, timeout_s: float) -> None:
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
    remove_daemons(client, daemons, timeout_s)

    lines = [f"{host} was removed ({', '.join(daemons.ids)})."]
    if daemons.masters:
        lines.append("Erase its directory, which has the CA's key. If you cannot, run `clusterctl certs rotate start`.")
    # Callers may use this token at any gateway, so revoking it is the operator's decision.
    prefixes = tuple(map(first_token_prefix, daemons.masters))
    names = [token.name for token in client.tokens.list().tokens if token.name.startswith(prefixes)]
    lines += [f"Its token stays valid. Unless callers use it, run `clusterctl tokens revoke {name}`." for name in names]
    session.show({"host": host, "removed": [*daemons.ids]}, lambda: join_lines(*map(paragraph, lines)))
