"""Histograms in a master's history file. Every function blocks; call them through `Monitor.use_history`.

Invariants:
- A count never shrinks. Whatever it grows by is also added to the coarser rows that contain it.
- Each write gives a row the next version, a finer row before a coarser one. A master that applies another's rows in
  that order therefore finds in a coarse row only what the fine rows have not explained, and counts nothing twice.
"""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from coordinator.api.v1.metrics_pb2 import GetHistogramChangesResponse, Histogram
from coordinator.common.metrics.slices import SLICE_MS, Key, decode
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.monitoring.history import DAY_MS, HOUR_MS, MINUTE_MS, History

RETENTION_MS = {
    SLICE_MS: 2 * DAY_MS,
    MINUTE_MS: 31 * DAY_MS,
    10 * MINUTE_MS: 92 * DAY_MS,
    HOUR_MS: 367 * DAY_MS,
    DAY_MS: 367 * DAY_MS,
}
"""By step. The coarse steps keep a query over a long period to a few hundred rows per histogram."""
PAGE_ROWS = 1_000
HISTOGRAMS_MAX = 50_000
PRUNED_PER_WRITE_MAX = 100
"""Expired rows deleted per write and step, plus one per row written. The cap keeps a clock that is briefly far ahead
from erasing the history."""

_STEPS_MS = tuple(RETENTION_MS)
_KEY = "step_ms = ? AND time_ms = ? AND metric = ? AND pool = ? AND class = ?"


def merge(history: History, histograms: Sequence[Histogram], now_ms: int) -> None:
    """Raise the stored counts to at least the given ones, and delete expired rows."""
    with history.transaction() as database:
        _merge(database, histograms, now_ms)


def _merge(database: sqlite3.Connection, histograms: Sequence[Histogram], now_ms: int) -> None:
    # Versions start from the clock, so a file that replaces a lost one does not reuse versions that others have seen.
    version = max(database.execute("SELECT max(version) FROM histograms").fetchone()[0] or 0, now_ms * 1000)
    for message in histograms:
        key = Key.of(message)
        # An expired row may have been deleted here, and would then be added to the coarser ones again.
        if not now_ms - RETENTION_MS.get(message.step_ms, -2 * DAY_MS) <= key.time_ms <= now_ms + DAY_MS:
            continue
        growth: Counter[int] | None = None
        for step_ms in _STEPS_MS[_STEPS_MS.index(message.step_ms) :]:
            row = step_ms, _floor(key.time_ms, step_ms), *key[1:]
            stored = database.execute(f"SELECT counts FROM histograms WHERE {_KEY}", row).fetchone()
            counts = decode(Histogram.FromString(stored[0] if stored else b""))
            if not (growth := growth or decode(message) - counts):
                break
            counts.update(growth)
            blob, version = Histogram(buckets=counts.keys(), counts=counts.values()).SerializeToString(), version + 1
            database.execute("INSERT OR REPLACE INTO histograms VALUES (?, ?, ?, ?, ?, ?, ?)", (version, *row, blob))
    for step_ms, retention_ms in RETENTION_MS.items():
        database.execute(
            "DELETE FROM histograms WHERE version IN "
            "(SELECT version FROM histograms WHERE step_ms = ? AND time_ms < ? ORDER BY time_ms LIMIT ?)",
            (step_ms, now_ms - retention_ms, PRUNED_PER_WRITE_MAX + len(histograms)),
        )


def changes(history: History, after_version: int) -> GetHistogramChangesResponse:
    """Return a page of the rows that were written after a version."""
    page = GetHistogramChangesResponse(version=after_version)
    with history.transaction() as database:
        query = "SELECT * FROM histograms WHERE version > ? ORDER BY version LIMIT ?"
        for page.version, step_ms, time_ms, metric, pool, name, blob in database.execute(
            query, (after_version, PAGE_ROWS)
        ):
            row = page.histograms.add(step_ms=step_ms, time_unix_ms=time_ms, metric=metric, pool=pool, task_class=name)
            row.MergeFromString(blob)
    return page


def copied_version(history: History, master_id: str) -> int:
    """Return the last version that `apply_changes` had from another master, or 0."""
    with history.transaction() as database:
        row = database.execute("SELECT version FROM copied WHERE master = ?", (master_id,)).fetchone()
    return int(row[0]) if row else 0


def apply_changes(history: History, master_id: str, page: GetHistogramChangesResponse, now_ms: int) -> None:
    """Merge a page of another master's `changes`."""
    with history.transaction() as database:
        _merge(database, page.histograms, now_ms)
        database.execute("INSERT OR REPLACE INTO copied VALUES (?, ?)", (master_id, page.version))


Tile = tuple[int, int, int]
"""A stored step, and the start and exclusive end of the rows to read at that step."""


def tile(start_ms: int, end_ms: int, step_ms: int, now_ms: int, steps_ms: Sequence[int] = _STEPS_MS) -> Iterator[Tile]:
    """Yield the ranges of stored rows that cover a period, in order, using the coarsest rows possible.

    No row crosses a multiple of `step_ms`, unless that is 0 or the finer rows have expired. The period is extended to
    the boundaries of the finest rows that are still kept.
    """
    *finer_ms, coarse_ms = steps_ms
    expired_ms = _ceil(now_ms - RETENTION_MS[finer_ms[-1]], coarse_ms) if finer_ms else end_ms
    if start_ms < min(end_ms, expired_ms):
        yield coarse_ms, _floor(start_ms, coarse_ms), _ceil(min(end_ms, expired_ms), coarse_ms)
    if (start_ms := max(start_ms, expired_ms)) >= end_ms:
        return
    first_ms, last_ms = _ceil(start_ms, coarse_ms), _floor(end_ms, coarse_ms)
    if step_ms % coarse_ms or first_ms >= last_ms:
        yield from tile(start_ms, end_ms, step_ms, now_ms, finer_ms)
    else:
        yield from tile(start_ms, first_ms, step_ms, now_ms, finer_ms)
        yield coarse_ms, first_ms, last_ms
        yield from tile(last_ms, end_ms, step_ms, now_ms, finer_ms)


def read(
    history: History,
    metrics: Collection[str],
    tiles: Iterable[Tile],
    step_ms: int = 0,
    *,
    pool: str = "",
    task_class: str = "",
    by: Collection[str] = (),
) -> dict[Key, Counter[int]]:
    """Add up histograms per metric and step, or over all tiles for a step of 0. Raises InvalidRequest for too many.

    `pool` and `task_class` filter. Pools and classes stay apart only if `by` contains "pool" or "class".
    """
    sums: defaultdict[Key, Counter[int]] = defaultdict(Counter)
    query = (
        "SELECT time_ms, metric, pool, class, counts FROM histograms WHERE step_ms = ? AND time_ms >= ? "
        f"AND time_ms < ? AND ? IN ('', pool) AND ? IN ('', class) AND metric IN ({', '.join('?' * len(metrics))})"
    )
    with history.transaction() as database:
        for each in tiles:
            for time_ms, metric, owner, name, blob in database.execute(query, (*each, pool, task_class, *metrics)):
                key = Key(step_ms and _floor(time_ms, step_ms), metric, owner * ("pool" in by), name * ("class" in by))
                sums[key].update(decode(Histogram.FromString(blob)))
                if len(sums) > HISTOGRAMS_MAX:
                    raise InvalidRequest(f"the query has over {HISTOGRAMS_MAX} points; narrow it or raise the step")
    return dict(sorted(sums.items()))


def first_complete_ms(history: History, metric: str) -> int | None:
    """Return the end of a metric's oldest row, at the finest step that still covers it. None if there are no rows."""
    found_ms = None
    with history.transaction() as database:
        for step_ms in reversed(_STEPS_MS):
            query = "SELECT time_ms FROM histograms WHERE step_ms = ? AND metric = ? ORDER BY time_ms LIMIT 1"
            if not (row := database.execute(query, (step_ms, metric)).fetchone()) or (found_ms and row[0] >= found_ms):
                break
            found_ms = row[0] + step_ms
    return found_ms


def _floor(time_ms: int, step_ms: int) -> int:
    return time_ms - time_ms % step_ms


def _ceil(time_ms: int, step_ms: int) -> int:
    return time_ms + -time_ms % step_ms
