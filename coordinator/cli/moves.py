"""clusterctl moves: inspect and abort shard migrations."""

from __future__ import annotations

from collections.abc import Iterable

import click

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import NOTHING, age, duration, local_time, percent, size, word
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, facts, table
from coordinator.common.model.errors import RefusalReason, Refused

COLUMNS = (
    Column("MOVE", right=True),
    Column("SHARD", right=True),
    Column("KIND"),
    Column("FROM"),
    Column("TO"),
    Column("PHASE"),
    Column("SINCE", right=True),
    Column("COPIED", right=True),
    Column("RATE", right=True),
    Column("LEFT", right=True),
    Column("REASON", wrap=True),
)
PLANNED_COLUMNS = (
    Column("SHARD", right=True),
    Column("KIND"),
    Column("FROM"),
    Column("TO"),
    Column("NOW"),
    Column("REASON", wrap=True),
)


def copied(progress: records.MoveProgress | None) -> str:
    """Format the estimated percentage copied: "42.0%"."""
    if progress is None or not progress.copy_rows:
        return NOTHING
    return percent(min(1.0, progress.copied_rows / progress.copy_rows))


def rate(progress: records.MoveProgress | None) -> str:
    """Format the copy rate: "1.2 MiB/s"."""
    return f"{size(progress.bytes_per_s)}/s" if progress is not None and progress.bytes_per_s else NOTHING


def left(progress: records.MoveProgress | None) -> str:
    """Format the estimated time remaining: "12s"."""
    return duration(progress.remaining_s) if progress is not None and progress.remaining_s >= 0 else NOTHING


def copy_text(progress: records.MoveProgress | None) -> str:
    """Format the rows, bytes, rate and remaining time of a copy."""
    if progress is None:
        return NOTHING
    speed = f", {rate(progress)}" if progress.bytes_per_s else ""
    rest = f", {left(progress)} left" if progress.remaining_s >= 0 else ""
    rows = f"{progress.copied_rows} of about {progress.copy_rows} rows ({copied(progress)})"
    return f"{rows}, {size(progress.copied_bytes)}{speed}{rest}"


def moves_table(moves: Iterable[records.Move], progress: Iterable[records.MoveProgress] = ()) -> str:
    """Format moves as a table."""
    now_ms = now_unix_ms()
    by_move = {item.move_id: item for item in progress}
    rows = [
        [
            str(move.id),
            shards_of(move),
            word(move.kind),
            move.source or NOTHING,
            move.target or NOTHING,
            word(move.phase),
            age(move.phase_since_unix_ms, now_ms),
            copied(by_move.get(move.id)),
            rate(by_move.get(move.id)),
            left(by_move.get(move.id)),
            f"{move.reason}; {move.outcome}" if move.outcome else move.reason,
        ]
        for move in moves
    ]
    return table(COLUMNS, rows) if rows else "no moves"


def shards_of(move: records.Move) -> str:
    """Format a move's shard ID, or both IDs for a merge: "17+18"."""
    return f"{move.shard_id}+{move.other_shard_id}" if move.other_shard_id else str(move.shard_id)


def planned_moves_table(moves: Iterable[records.PlannedMove]) -> str:
    """Format planned moves as a table. NOW is "yes" if the concurrency limits let a move start immediately."""
    rows = [
        [
            str(move.shard_id),
            word(move.kind),
            move.source or NOTHING,
            move.target or NOTHING,
            "yes" if move.within_budget else "later",
            move.reason,
        ]
        for move in moves
    ]
    return table(PLANNED_COLUMNS, rows)


def move_text(move: records.Move, progress: records.MoveProgress | None = None) -> str:
    """Format the details of a move."""
    phase = word(move.phase)
    return facts(
        [
            ("move", str(move.id)),
            ("shard", shards_of(move)),
            ("kind", word(move.kind)),
            ("from", move.source or NOTHING),
            ("to", move.target or NOTHING),
            ("phase", f"{phase}, since {local_time(move.phase_since_unix_ms)}"),
            ("started", local_time(move.started_unix_ms)),
            ("copied", copy_text(progress)),
            ("reason", move.reason or NOTHING),
            ("outcome", move.outcome or NOTHING),
            ("cause", move.cause or NOTHING),
        ]
    )


@click.group(cls=Group)
def moves() -> None:
    """Inspect or abort shard moves.

    A shard stays available while it is copied: dual writes keep the new replica current until the cutover.
    """


@moves.command("list")
@click.option("--all", "include_ended", is_flag=True, help="Include recently finished moves.")
@pass_session
def list_moves(session: Session, include_ended: bool) -> None:
    """List active moves and their progress.

    \b
    Examples:
      clusterctl moves list
      clusterctl moves list --all -o json | jq '.moves[] | select(.phase == "aborted")'
    """
    response = session.client(ClusterClient).moves.list(include_ended=include_ended, with_progress=True)
    session.show(response, lambda: moves_table(response.moves, response.progress))


@moves.command("show")
@click.argument("move", type=click.IntRange(min=1))
@pass_session
def show_move(session: Session, move: int) -> None:
    """Show a move's progress, reason and cause.

    \b
    Example:
      clusterctl moves show 17
    """
    response = session.client(ClusterClient).moves.list(include_ended=True, move_id=move, with_progress=True)
    found = next((item for item in response.moves if item.id == move), None)
    if found is None:
        raise Refused(RefusalReason.NOT_FOUND, f"unknown move {move}; see `clusterctl moves list --all`")
    progress = next(iter(response.progress), None)
    plain = {**to_plain(found), "progress": to_plain(progress) if progress is not None else None}
    session.show(plain, lambda: move_text(found, progress))


@moves.command("abort")
@click.argument("move", type=click.IntRange(min=1))
@click.option("--reason", default="requested by an operator", show_default=True, help="The reason to record.")
@pass_session
def abort(session: Session, move: int, reason: str) -> None:
    """Roll back a move that has not reached its cutover.

    The planner may start the move again. To prevent that, first run `clusterctl rebalance pause`.

    \b
    Example:
      clusterctl moves abort 17 --reason "w2 is about to be replaced"
    """
    session.client(ClusterClient).moves.abort(move, reason)
    session.show({}, lambda: f"move {move} is rolled back")
