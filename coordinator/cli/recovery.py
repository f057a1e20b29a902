"""`clusterctl shards recover` and `clusterctl shards discard`."""

from __future__ import annotations

import click

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.cli.completion import NODE
from coordinator.cli.session import Group, Session, pass_session


def describe_copy(copy: types_pb2.ShardCopy) -> str:
    """Return a copy's worker, log position and file."""
    position = f"at sequence {copy.last_sequence} (epoch {copy.last_epoch})" if copy.is_complete else "incomplete"
    return f"{copy.node_id} {position} in shards/{copy.path}"


@click.command(cls=Group.command_class)
@click.argument("shard", type=click.IntRange(min=0))
@click.option("--from", "worker", type=NODE, default="", metavar="WORKER", help="Use this worker's newest copy.")
@click.option("--empty", is_flag=True, help="Start the shard with no data.")
@click.option("--dry-run", is_flag=True, help="Show what would happen and change nothing.")
@click.option("--accept-data-loss", is_flag=True, help="Proceed although acknowledged writes may be lost.")
@pass_session
def recover(session: Session, shard: int, worker: str, empty: bool, dry_run: bool, accept_data_loss: bool) -> None:
    """Restart a shard whose in-sync replicas are lost, or switch to a set-aside copy.

    `clusterctl shards show` lists the surviving copies. Any copy that has newer writes than the one you choose is set
    aside, not deleted.

    \b
    Examples:
      clusterctl shards recover 17 --from w2 --dry-run
      clusterctl shards recover 17 --from w2 --accept-data-loss
    """
    if bool(worker) == empty:
        raise click.UsageError("give exactly one of --from and --empty")
    response = session.client().shards.recover(
        shard, node_id=worker, empty=empty, dry_run=dry_run, accept_data_loss=accept_data_loss
    )
    session.show(response, lambda: _describe_recovery(shard, response, empty=empty, dry_run=dry_run))


def _describe_recovery(shard: int, response: cluster_pb2.RecoverShardResponse, *, empty: bool, dry_run: bool) -> str:
    action = f"{'would recover' if dry_run else 'recovered'} shard {shard}"
    if empty:
        return f"{action} on {response.node_id} with no data"
    loss = "it has every acknowledged write" if response.is_lossless else "writes that it lacks are lost"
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
    response = session.client().shards.discard(shard, worker, accept_data_loss=accept_data_loss)
    session.show(response, lambda: "\n".join(f"deleted the copy on {describe_copy(copy)}" for copy in response.copies))
