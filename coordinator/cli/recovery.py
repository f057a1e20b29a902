"""`clusterctl shards recover` and `clusterctl shards discard`."""

from __future__ import annotations

import click

from coordinator.api import records
from coordinator.cli.backup.options import Choice, choice_options
from coordinator.client import ClusterClient
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import paragraph
from coordinator.common.model import HASH_SPACE


def describe_copy(copy: records.ShardCopy) -> str:
    """Return a copy's worker, log position and file."""
    position = f"at sequence {copy.last_sequence} (epoch {copy.last_epoch})" if copy.is_complete else "incomplete"
    return f"{copy.node_id} {position} in shards/{copy.path}"


@click.command(cls=Group.command_class)
@click.argument("shard", type=click.IntRange(min=0))
@click.option("--from", "worker", type=NODE, default="", metavar="WORKER", help="Use this worker's newest copy.")
@click.option(
    "--from-backup",
    "location",
    metavar="LOCATION",
    help="Load the shard's users from this backup file, or from the cluster's backup.url.",
)
@choice_options
@click.option("--empty", is_flag=True, help="Start the shard with no data.")
@click.option("--dry-run", is_flag=True, help="Show what would happen and change nothing.")
@click.option("--accept-data-loss", is_flag=True, help="Proceed although acknowledged writes may be lost.")
@pass_session
def recover(
    session: Session,
    shard: int,
    worker: str,
    location: str | None,
    choice: Choice,
    empty: bool,
    dry_run: bool,
    accept_data_loss: bool,
) -> None:
    """Restart a shard whose in-sync replicas are lost, or switch to a set-aside copy.

    `clusterctl shards show` lists the surviving copies. Any copy that has newer writes than the one you choose is set
    aside, not deleted. Tasks go back in time with their users' state: later ones are lost, and steps may run again.
    If --from-backup is interrupted, repeat the command.

    \b
    Examples:
      clusterctl shards recover 17 --from w2 --dry-run
      clusterctl shards recover 17 --from w2 --accept-data-loss
      clusterctl shards recover 17 --from-backup state.backup --accept-data-loss
    """
    if bool(worker) + bool(location) + empty != 1:
        raise click.UsageError("give exactly one of --from, --from-backup and --empty")
    if choice.flags and not location:
        raise click.UsageError("--name, --identity, --ca and --trust require --from-backup")
    if location:
        _recover_from_backup(session, shard, location, choice, dry_run=dry_run, accept_data_loss=accept_data_loss)
        return
    response = session.client(ClusterClient).shards.recover(
        shard, node_id=worker, empty=empty, dry_run=dry_run, accept_data_loss=accept_data_loss
    )
    session.show(response, lambda: _describe_recovery(shard, response, empty=empty, dry_run=dry_run))


def _recover_from_backup(
    session: Session, shard: int, location: str, choice: Choice, *, dry_run: bool, accept_data_loss: bool
) -> None:
    # These modules import the state machine, which would slow down every `shards` command.
    from coordinator.cli.backup.choice import open_chosen
    from coordinator.cli.backup.load import load_user_state

    client = session.client(ClusterClient)
    with Progress() as progress, open_chosen(session, location, choice, report=progress.update) as backup:
        for each in client.shards.list(shard_ids=[shard]).shards:
            backup.require_shards(each.lo, each.hi or HASH_SPACE)
        loading_on = _find_unfinished_load(client, shard, backup.id)
        if loading_on:  # Starting again would set the loaded part aside, as if it had newer writes.
            response = records.RecoverShardResponse(node_id=loading_on)
        else:
            response = client.shards.recover(
                shard, empty=True, backup_id=backup.id, dry_run=dry_run, accept_data_loss=accept_data_loss
            )
        if not dry_run:
            load_user_state(client, backup, progress.update, shard_id=shard)
    header = backup.masters.header
    text = (
        f"{'would recover' if dry_run else 'recovered'} shard {shard} on {response.node_id} from backup {backup.id} "
        f"of cluster {header.cluster_name}, taken {local_time(header.taken_unix_ms)}; later writes are lost"
    )
    plain = to_plain(response) | {"backup_id": backup.id}
    session.show(plain, lambda: join_lines(paragraph(text), *backup.warnings))


def _find_unfinished_load(client: ClusterClient, shard_id: int, backup_id: str) -> str:
    """Return the running worker on which a shard waits for the rest of a backup, or ""."""
    listed = client.shards.list(shard_ids=[shard_id], with_stats=True)
    if any(health.is_lost for health in listed.health):
        return ""
    running = {view.node.id for view in client.nodes.list().nodes if view.connected}
    for shard in listed.shards:
        if shard.restoring_from == backup_id and shard.primary in running:
            return shard.primary
    return ""


def _describe_recovery(shard: int, response: records.RecoverShardResponse, *, empty: bool, dry_run: bool) -> str:
    action = f"{'would recover' if dry_run else 'recovered'} shard {shard}"
    if empty:
        return f"{action} on {response.node_id} with no data"
    loss = "it has every acknowledged write" if response.is_lossless else "writes that it lacks are lost"
    if not response.is_lossless and any(copy.is_set_aside for copy in response.copies):
        loss = "this undoes every write that the shard has taken without that copy"
    return f"{action} from {', '.join(map(describe_copy, response.copies)) or response.node_id}; {loss}"


@click.command(cls=Group.command_class)
@click.argument("shard", type=click.IntRange(min=0))
@click.option("--from", "worker", type=NODE, required=True, metavar="WORKER", help="The worker that has the copy.")
@click.option("--accept-data-loss", is_flag=True, help="Confirm that writes found only in this copy may be lost.")
@pass_session
def discard(session: Session, shard: int, worker: str, accept_data_loss: bool) -> None:
    """Delete a worker's set-aside copies of a shard.

    \b
    Example:
      clusterctl shards discard 17 --from w2 --accept-data-loss
    """
    response = session.client(ClusterClient).shards.discard(shard, worker, accept_data_loss=accept_data_loss)
    if others := ", ".join(map(str, response.kept_for_shard_ids)):
        session.show(response, lambda: f"kept the copy: it also holds shard {others}; recover or discard that too")
        return
    session.show(
        response, lambda: join_lines(*(f"deleted the copy on {describe_copy(copy)}" for copy in response.copies))
    )
