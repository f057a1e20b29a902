"""clusterctl shards top and move: find the busy shards and users, and give a shard another primary."""

from __future__ import annotations

from dataclasses import asdict, dataclass

import click

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import duration, percent
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import RefusalReason, Refused, TimedOut

ROWS = 10
COLUMNS = (Column("SHARD", right=True), Column("PRIMARY"), Column("OPS/S", right=True), Column("SHARE", right=True))


@dataclass(frozen=True)
class Traffic:
    """The operations of a shard, or of one user in it."""

    shard_id: int
    primary: str
    operations_per_s: float
    share: float
    """Of the operations of all listed shards."""
    user: str = ""


@dataclass(frozen=True)
class Busiest:
    """The shards and the users with the most operations, the busiest first."""

    shards: list[Traffic]
    users: list[Traffic]


def find_busiest(listing: records.ListShardsResponse, limit: int = ROWS) -> Busiest:
    """Rank the shards and users of a listing that has statistics."""
    primaries = {shard.id: shard.primary for shard in listing.shards}
    active = [stats for stats in listing.stats if stats.operations_per_s]
    total_rate = sum(stats.operations_per_s for stats in active)

    def traffic(shard_id: int, rate: float, user: str = "") -> Traffic:
        return Traffic(shard_id, primaries[shard_id], operations_per_s=rate, share=rate / total_rate, user=user)

    shards = [traffic(stats.shard_id, stats.operations_per_s) for stats in active]
    users = [traffic(stats.shard_id, rate, user) for stats in active for user, rate in stats.busiest_users.items()]
    for rows in (shards, users):
        rows.sort(key=lambda row: (-row.operations_per_s, row.user))
    return Busiest(shards[:limit], users[:limit])


def busiest_text(busiest: Busiest) -> str:
    """Format the busiest shards and users as two tables."""

    def cells(row: Traffic) -> list[str]:
        return [str(row.shard_id), row.primary, f"{row.operations_per_s:.1f}", percent(row.share)]

    if not busiest.shards:
        return "no shard has had traffic lately"
    shards = table(COLUMNS, [cells(row) for row in busiest.shards])
    users = table((Column("USER"), *COLUMNS), [[row.user, *cells(row)] for row in busiest.users])
    return join_lines(shards, "", users) if busiest.users else shards


@click.command(cls=Command)
@click.option("--limit", type=click.IntRange(min=1), default=ROWS, show_default=True, help="Rows in each table.")
@pass_session
def top(session: Session, limit: int) -> None:
    """Show the busiest shards and users.

    OPS/S counts reads, writes and the messages of running tasks, such as streamed output, over about ten seconds. Each
    shard reports its five busiest users.

    \b
    Example:
      clusterctl shards top
    """
    busiest = find_busiest(session.client(ClusterClient).shards.list(with_stats=True), limit)
    session.show(asdict(busiest), lambda: busiest_text(busiest))


@click.command(cls=Command)
@click.argument("shard", type=click.IntRange(min=0))
@click.argument("node", type=NODE)
@click.option("--wait-timeout", type=float, default=3600.0, show_default=True, help="Seconds to wait for the move.")
@pass_session
def move(session: Session, shard: int, node: str, wait_timeout: float) -> None:
    """Make a worker the primary of a shard, and wait for completion.

    The worker gives its quietest shard in return, so that balancing has nothing to undo. Data is copied only if the
    worker has no replica. Running tasks and their streams continue.

    \b
    Example:
      clusterctl shards move 17 w2
    """
    client = session.client(ClusterClient)
    move_ids = client.shards.move(shard, node).move_ids

    def fetch_moves() -> list[records.Move]:
        return [client.moves.list(move_id=move_id).moves[0] for move_id in move_ids]

    def remaining() -> str | None:
        running = [f"shard {each.shard_id} is moving to {each.target}" for each in fetch_moves() if not each.outcome]
        return ", ".join(running) or None

    with Progress() as progress:
        if not wait_until(remaining, wait_timeout, progress):
            raise TimedOut(f"the move continues after {duration(wait_timeout)}; see `clusterctl moves list`")
    moves = fetch_moves()
    for each in moves:
        if each.phase == "aborted":
            message = f"the move of shard {each.shard_id} was rolled back: {each.outcome}"
            raise Refused(RefusalReason.PRECONDITION, f"{message}; see `clusterctl moves list --all`")
    lines = [f"shard {each.shard_id} moved from {each.source} to {each.target}: {each.reason}" for each in moves]
    text = join_lines(*lines) if lines else f"{node} is already the primary of shard {shard}"
    session.show({"moves": [to_plain(each) for each in moves]}, lambda: text)
