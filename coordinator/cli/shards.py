"""clusterctl shards: inspect and manage key ranges."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import click

from coordinator.api import records
from coordinator.cli.recovery import describe_copy, discard, recover
from coordinator.cli.traffic import move, top
from coordinator.client import ClusterClient
from coordinator.common.console.completion import NODE, IntegerType
from coordinator.common.console.formatting import (
    NOTHING,
    age,
    hash_text,
    local_time,
    names,
    percent,
    range_text,
    share,
    size,
)
from coordinator.common.console.nodes import get_node
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, facts, table
from coordinator.common.model.errors import RefusalReason, Refused

RANGE_COLUMNS = (Column("SHARD", right=True), Column("FROM"), Column("KEYS", right=True))
STATS_COLUMNS = (Column("USERS", right=True), Column("SIZE", right=True), Column("OPS/S", right=True))
REPLICA_COLUMNS = (
    Column("EPOCH", right=True),
    Column("PRIMARY"),
    Column("IN SYNC", wrap=True),
    Column("JOINING", wrap=True),
    Column("ABSENT", wrap=True),
)
LOCATION_COLUMNS = (
    Column("USER"),
    Column("HASH"),
    Column("SHARD", right=True),
    Column("PRIMARY"),
    Column("ADDRESS"),
    Column("IN SYNC", wrap=True),
)


class HashValue(IntegerType):
    """A key hash parameter, in decimal or with a 0x prefix."""

    name = "hash"

    def convert(self, value: object, parameter: click.Parameter | None, context: click.Context | None) -> int:
        try:
            number = int(str(value), 0)
        except ValueError:
            number = -1
        if not 0 < number < 1 << 64:
            self.fail(f"{value!r} is not a valid key hash; use a number from 1 to 2^64 - 1, such as 0x80000000")
        return number


def shards_table(shards: Iterable[records.Shard], all_stats: Iterable[records.ShardStats] | None = None) -> str:
    """Format shards as a table. Without `all_stats`, it has no columns for size and traffic."""
    by_shard = {stats.shard_id: stats for stats in all_stats or ()}
    rows = []
    for shard in shards:
        row = [str(shard.id), hash_text(shard.lo), percent(share(shard.lo, shard.hi))]
        if all_stats is not None:
            row += _stats_cells(by_shard.get(shard.id))
        row += [str(shard.epoch), shard.primary or NOTHING]
        row += [names(shard.in_sync), names(shard.joining), names(shard.absent)]
        rows.append(row)
    stats_columns = () if all_stats is None else STATS_COLUMNS
    return table((*RANGE_COLUMNS, *stats_columns, *REPLICA_COLUMNS), rows) if rows else "no shards"


def _stats_cells(stats: records.ShardStats | None) -> list[str]:
    if stats is None:
        return [NOTHING] * len(STATS_COLUMNS)
    return [str(stats.users), size(stats.bytes), f"{stats.operations_per_s:.1f}"]


def shard_text(shard: records.Shard, stats: records.ShardStats | None, health: records.ShardHealth) -> str:
    """Format the details of a shard."""
    lost = [f"{lost.node_id} {age(lost.at_unix_ms, now_unix_ms())} ago" for lost in shard.lost_primaries]
    moved = f"{local_time(shard.moved_unix_ms)} ({age(shard.moved_unix_ms, now_unix_ms())} ago)"
    return facts(
        [
            ("shard", str(shard.id)),
            ("range", f"{range_text(shard.lo, shard.hi)} ({percent(share(shard.lo, shard.hi))} of the key space)"),
            ("users", str(stats.users) if stats is not None else "unknown"),
            ("size", size(stats.bytes) if stats is not None else "unknown"),
            ("operations", f"{stats.operations_per_s:.1f}/s" if stats is not None else "unknown"),
            ("epoch", str(shard.epoch)),
            ("generation", str(shard.generation)),
            ("primary", shard.primary or NOTHING),
            ("in sync", names(shard.in_sync)),
            ("joining", names(shard.joining)),
            ("absent", names(shard.absent)),
            ("last moved", moved if shard.moved_unix_ms else "never"),
            ("served", f"no: {health.unavailable_reason}" if health.unavailable_reason else "yes"),
            *(
                ("set-aside copy" if copy.is_set_aside else "surviving copy", describe_copy(copy))
                for copy in health.copies
            ),
            ("lost primaries", names(lost)),
            ("quarantine", shard.quarantine or "no"),
            ("corruption", (stats.corruption if stats is not None else "") or "none detected"),
        ]
    )


def locations_table(locations: Iterable[records.Location]) -> str:
    """Format user locations as a table."""
    rows = [
        [
            location.key,
            hash_text(location.key_hash),
            str(location.shard_id),
            location.primary or NOTHING,
            location.primary_address or NOTHING,
            names(location.in_sync),
        ]
        for location in locations
    ]
    return table(LOCATION_COLUMNS, rows)


@click.group(cls=Group)
def shards() -> None:
    """Inspect, locate, move, split and merge shards.

    A shard holds the users in one range of hashes. Consistent hashing ranks the workers for its replicas.
    """


@shards.command("list")
@click.option("--node", type=NODE, default="", help="Only shards that this worker holds or receives.")
@click.option("--watch", "-w", is_flag=True, help="Print the map again after each change, until interrupted.")
@pass_session
def list_shards(session: Session, node: str, watch: bool) -> None:
    """List the shards with their size, traffic and replicas.

    ABSENT lists replicas that are offline and expected to return.

    --watch leaves out size and traffic. With -o json, it prints each map on one line.

    \b
    Examples:
      clusterctl shards list
      clusterctl shards list --node w1
      clusterctl shards list --watch -o json
      clusterctl shards list -o json | jq '[.shards[] | select((.in_sync | length) < 2)] | length'
    """
    if watch:
        _watch_shards(session, node)
        return
    response = session.client(ClusterClient).shards.list(node_id=node, with_stats=True)
    if node and not response.shards:
        get_node(session.client(ClusterClient), node)  # Report a mistyped ID instead of printing an empty list.
    session.show(response, lambda: shards_table(response.shards, response.stats))


def _watch_shards(session: Session, node: str) -> None:
    client = session.client(ClusterClient)
    if node:
        get_node(client, node)  # Report a mistyped ID instead of watching an empty list.
    shown: records.WatchShardsResponse | None = None
    for whole in client.shards.watch():
        selected = [shard for shard in whole.shards if not node or node in (*shard.in_sync, *shard.joining)]
        shard_map = replace(whole, shards=selected)
        # The change may concern only other workers' shards.
        if shown is not None and replace(shown, generation=shard_map.generation) == shard_map:
            continue
        shown = shard_map
        heading = f"{local_time(now_unix_ms())}  generation {shard_map.generation} of cluster {shard_map.cluster_id}"
        session.show_item(shard_map, join_lines(heading, shards_table(selected), ""))


@shards.command("show")
@click.argument("shard", type=click.IntRange(min=0))
@pass_session
def show_shard(session: Session, shard: int) -> None:
    """Show a shard's replicas, size and health.

    \b
    Example:
      clusterctl shards show 17
    """
    response = session.client(ClusterClient).shards.list(shard_ids=[shard], with_stats=True)
    found = next((item for item in response.shards if item.id == shard), None)
    if found is None:
        raise Refused(RefusalReason.NOT_FOUND, f"unknown shard {shard}; IDs change after a split or merge")
    stats = next(iter(response.stats), None)
    health = next(iter(response.health), records.ShardHealth(unavailable_reason="the leader is changing"))
    plain = {**to_plain(found), "stats": to_plain(stats) if stats is not None else None, "health": to_plain(health)}
    session.show(plain, lambda: shard_text(found, stats, health))


@shards.command("locate")
@click.argument("users", nargs=-1, required=True, metavar="USER...")
@pass_session
def locate(session: Session, users: tuple[str, ...]) -> None:
    """Find the shard and primary of each user.

    \b
    Examples:
      clusterctl shards locate alice
      clusterctl shards locate alice bob -o json | jq -r '.locations[].primary_address'
    """
    response = session.client(ClusterClient).shards.locate(list(users))
    session.show(response, lambda: locations_table(response.locations))


@shards.command("split")
@click.argument("shard", type=click.IntRange(min=0))
@click.option("--at", type=HashValue(), default=None, help="First key hash of the upper half (default: median).")
@pass_session
def split(session: Session, shard: int, at: int | None) -> None:
    """Split a shard in two and wait for completion.

    Both halves stay on the same workers and get new IDs. Requests for the shard wait while its data is copied.

    Without --at, the split is at the median user, or the midpoint of an empty shard. A sole replica is verified first.
    If that times out, a retry within ten minutes reuses the verification.

    \b
    Examples:
      clusterctl shards split 17
      clusterctl shards split 17 --at 0x10c0000000000000
    """
    response = session.client(ClusterClient).shards.split(shard, at=at or 0)
    session.show(
        response, lambda: f"shard {shard} is now shard {response.lower_shard_id} and shard {response.upper_shard_id}"
    )


@shards.command("merge")
@click.argument("lower", type=click.IntRange(min=0))
@click.argument("upper", type=click.IntRange(min=0))
@pass_session
def merge(session: Session, lower: int, upper: int) -> None:
    """Merge two adjacent shards and wait for completion.

    Both must be on the same workers, and LOWER must end where UPPER begins. The result gets a new ID. Requests for both
    shards wait while their data is copied.

    \b
    Example:
      clusterctl shards merge 17 18
    """
    response = session.client(ClusterClient).shards.merge(lower, upper)
    session.show(response, lambda: f"shards {lower} and {upper} are now shard {response.shard_id}")


@shards.command("release")
@click.argument("shard", type=click.IntRange(min=0))
@pass_session
def release(session: Session, shard: int) -> None:
    """Release a shard from quarantine so that it can move again.

    A shard is quarantined after several of its primaries crash in a row, for ten minutes. Investigate first:
    `clusterctl shards show` and `clusterctl events` list the crashes.

    \b
    Example:
      clusterctl shards release 17
    """
    session.client(ClusterClient).shards.release(shard)
    session.show({}, lambda: f"shard {shard} is released from quarantine")


shards.add_command(recover)
shards.add_command(discard)
shards.add_command(top)
shards.add_command(move)
