"""clusterctl masters: inspect and manage the Raft group."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

import click

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import NOTHING, age, size
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.model.clock import format_offset
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.features.backups.client import BackupsClient

COLUMNS = (
    Column("MASTER"),
    Column("ROLE"),
    Column("ADDRESS"),
    Column("TERM", right=True),
    Column("COMMIT", right=True),
    Column("APPLIED", right=True),
    Column("LOG", right=True),
    Column("PEERS", right=True),
    Column("VERSION"),
    Column("UP", right=True),
)


def masters_table(masters: Iterable[records.Master]) -> str:
    """Format masters as a table, followed by the load of their hosts and their problems."""
    now_ms, rows, hosts, problems = now_unix_ms(), [], [], []
    for master in masters:
        stats = [
            str(master.term),
            str(master.commit_index),
            str(master.applied_index),
            size(master.log_bytes) if master.log_bytes else f"{master.log_entries}",
            str(len(master.connected_peers)),
            master.version or NOTHING,
            age(master.started_unix_ms, now_ms),
        ]
        answered = master.role != "unreachable"
        rows.append([master.id, master.role, master.grpc_address, *(stats if answered else [NOTHING] * 7)])
        if master.problem:
            problems.append(paragraph(master.problem, f"{master.id}: "))
        if master.host_percent:
            loads = (f"{name} {value:.0f}%" for name, value in sorted(master.host_percent.items()))
            hosts.append(f"host of {master.id}: {', '.join(loads)}")
        if master.clock_is_skewed or master.refuses_to_lead:
            problems.append(paragraph(clock_skew_text(master), f"{master.id}: "))
    return join_lines(table(COLUMNS, rows), *hosts, *problems)


def clock_skew_text(master: records.Master) -> str:
    """Describe a master's clock skew."""
    what = f"its wall clock is {format_offset(master.clock_offset_ms / 1_000)} the other masters'"
    return f"{what}, so it refuses to lead" if master.refuses_to_lead else what


@contextmanager
def warning_of_ended_backups(session: Session, master_ids: Collection[str]) -> Iterator[None]:
    """Warn after a block that removes these masters, if only they took the scheduled backups."""
    try:
        takers = {each.master_id for each in session.client(BackupsClient).destinations()}
    except CoordinatorError:  # A missing warning is no reason to refuse the removal.
        takers = set()
    yield
    if takers and takers.issubset(master_ids):
        problem = f"the scheduled backups have ended, because only {', '.join(sorted(takers))} had a [backup] url"
        echo(f"warning: {problem}; copy that table into another master's cluster.toml, and restart it", err=True)


def standby_note(client: ClusterClient) -> list[str]:
    """Return a paragraph if a removal has left one voter beside standbys, otherwise nothing."""
    try:
        status = client.status()
    except CoordinatorError:  # The removal has succeeded, so the command must not fail.
        return []
    # The leader demotes the other of two voters at once, but that master may not have heard of it yet.
    voters = [each for each in status.masters if not each.is_standby]
    standbys = [each.id for each in status.masters if each.id != status.leader_id]
    if len(voters) > 2 or not standbys:
        return []
    names = " and ".join(standbys)
    role = "is a standby" if len(standbys) == 1 else "are standbys"
    return [
        f"Only {status.leader_id} votes now, and {names} {role}, because two voters survive no more failures than "
        f"one. The masters survive the failure of {names}, but not of {status.leader_id}. A standby keeps a copy of "
        "their state, so keep its disk. It votes again once a third master is added and running."
    ]


@click.group(cls=Group)
def masters() -> None:
    """List, add, remove or replace masters, or transfer leadership."""


@masters.command("list")
@pass_session
def list_masters(session: Session) -> None:
    """List the masters and their Raft state.

    Also works without a leader: any reachable master reports its own view. A standby has no vote and needs no action:
    it is catching up, or waits for a third master. A learner has lost its data, and needs `masters replace`.

    \b
    Examples:
      clusterctl masters list
      clusterctl masters list -o json | jq -r '.masters[] | select(.role == "leader") | .id'
    """
    response = session.client(ClusterClient).masters.list()
    session.show(response, lambda: masters_table(response.masters))


@masters.command("transfer")
@click.argument("master", default="")
@pass_session
def transfer(session: Session, master: str) -> None:
    """Transfer leadership to MASTER or the most up-to-date follower.

    Use this before maintenance on the leader's machine. It takes about one round trip, and clients and workers follow
    automatically. Does nothing if MASTER is already the leader.

    \b
    Examples:
      clusterctl masters transfer
      clusterctl masters transfer m2
    """
    response = session.client(ClusterClient).masters.transfer(master)
    session.show(response, lambda: f"{response.leader_id} leads in term {response.term}")


@masters.command("add")
@click.argument("master")
@pass_session
def add(session: Session, master: str) -> None:
    """Add MASTER, which the configuration describes, to a running cluster.

    Give the configuration its table and `masters_changed = true`, and run this command. Then start it with a new
    certificate and an empty data directory. It votes once it has caught up and there are three masters.
    `clusterctl serve --join` does all of this.

    \b
    Examples:
      clusterctl --config new.toml masters add m4
    """
    from coordinator.common.config.loader import master_settings
    from coordinator.common.config.settings import ClusterConfig

    new = master_settings(session.load_config() or ClusterConfig(), master)
    session.client(ClusterClient).masters.add(new.id, new.grpc_address, new.peer_address, new.http_address)
    session.show({}, lambda: f"{master} was added; it votes once it has caught up and there are three masters")


@masters.command("remove")
@click.argument("master")
@pass_session
def remove(session: Session, master: str) -> None:
    """Remove MASTER, running or not, and revoke its certificate.

    Refuses if the others would have no quorum. MASTER knows the CA's key, so unless you erase its disk, also run
    `clusterctl certs rotate start`, and revoke the token serve-MASTER-... if `clusterctl tokens list` shows one.
    To remove its machine's workers too, use `clusterctl machines remove` instead.

    If two masters remain, only one votes, and the other is a standby until a third is added.

    \b
    Examples:
      clusterctl masters remove m3
    """
    client = session.client(ClusterClient)
    if master not in (known := [each.id for each in client.masters.list().masters]):
        raise InvalidRequest(f"unknown master {master!r}; use one of {', '.join(known)}")
    with warning_of_ended_backups(session, [master]):
        client.masters.remove(master)
    session.show({}, lambda: join_lines(f"{master} was removed", *map(paragraph, standby_note(client))))


@masters.command("replace")
@click.argument("master")
@pass_session
def replace(session: Session, master: str) -> None:
    """Readmit MASTER after it lost its disk.

    First start MASTER with an empty data directory. It replicates as a learner and cannot vote, because it has lost the
    record of its earlier votes. This command waits for it to catch up and promotes it to voter. The old disk is
    rejected from then on. A majority of the other masters must be running.

    MASTER must have its old address. To move it, use `masters remove` and `masters add`.

    \b
    Examples:
      clusterctl masters replace m2
    """
    response = session.client(ClusterClient).masters.replace(master)
    session.show(response, lambda: f"{master} promoted to voter (disk {response.disk_id})")
