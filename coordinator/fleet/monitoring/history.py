"""One master's metric history, in a SQLite file outside Raft. Every method blocks; call them from one thread.

Samples are averaged into minutes, and minutes into hours, once a bucket is complete. The averages are computed from
stored frames, so a restart loses no partial bucket. History is expendable: a corrupt file is set aside and replaced.
"""

from __future__ import annotations

import heapq
import logging
import math
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby, islice, pairwise
from operator import attrgetter
from pathlib import Path

from coordinator.api.v1.metrics_pb2 import MetricFrame
from coordinator.common.metrics.registry import SCOPES, MetricScope
from coordinator.common.model.errors import BackendUnavailable, InvalidRequest
from coordinator.fleet.monitoring.frames import average, column, select

Points = list[tuple[int, float]]
"""(bucket start in Unix milliseconds, mean), oldest first."""

RAW, MINUTE_MS, HOUR_MS, DAY_MS = 0, 60_000, 3_600_000, 86_400_000
STEPS_MS = (RAW, MINUTE_MS, HOUR_MS)
RETENTION_MS: dict[MetricScope, dict[int, int]] = {
    **{scope: {RAW: 2 * DAY_MS, MINUTE_MS: 30 * DAY_MS, HOUR_MS: 366 * DAY_MS} for scope in SCOPES},
    "node": {RAW: HOUR_MS, MINUTE_MS: 6 * HOUR_MS, HOUR_MS: 30 * DAY_MS},  # 1,440 frames: 230 MB for 1,000 workers.
}
_EVERY_MINUTE = (
    *("gpt_tokens_per_min", "gpt_response_time", "gpt_thinking_time", "gpt_latency"),
    *("active_users", "tasks_completed", "task_latency"),
)
_EVERY_SAMPLE = (
    *("cpu_percent", "memory_percent", "disk_read_rate", "disk_write_rate", "network_receive_rate"),
    *("network_send_rate", "request_rate", "response_time", "error_rate", "queue_depth"),
)
ARCHIVES = {RAW: (90 * DAY_MS, _EVERY_SAMPLE), MINUTE_MS: (366 * DAY_MS, _EVERY_SAMPLE + _EVERY_MINUTE)}
"""By resolution: (retention in ms, metrics kept) for cluster and pool frames that are older than `RETENTION_MS`.

The ten metrics of each sample take 31 MB per pool over 90 days.
"""
PRUNED_PER_FRAME_MAX = 10
"""Each new frame deletes at most this many old ones, so a clock that is briefly far ahead cannot erase the history."""
RAW_WEIGHT_MS = 10_000
"""The milliseconds that a raw sample counts for when it is averaged with minute or hour frames.

This is the default sampling interval.
"""
POINTS_MAX = 200_000
PAGE_BYTES = 1 << 20
_END_OF_TIME_MS = 1 << 62
_ARCHIVE = "/archive"
"""Added to the scope of archived frames."""

_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS layouts (id INTEGER PRIMARY KEY, metrics TEXT UNIQUE);
CREATE TABLE IF NOT EXISTS frames (
    scope TEXT, step_ms INTEGER, time_ms INTEGER, layout INTEGER, names TEXT, cells BLOB,
    PRIMARY KEY (scope, step_ms, time_ms)
);
CREATE TABLE IF NOT EXISTS histograms (
    version INTEGER PRIMARY KEY, step_ms INTEGER, time_ms INTEGER, metric TEXT, pool TEXT, class TEXT, counts BLOB,
    UNIQUE (step_ms, time_ms, metric, pool, class)
);
CREATE TABLE IF NOT EXISTS copied (master TEXT PRIMARY KEY, version INTEGER);
"""
_RANGE = "scope = ? AND step_ms = ? AND time_ms >= ? AND time_ms < ?"

_log = logging.getLogger(__name__)


class History:
    """A master's metric history in a SQLite file, which is opened on first use.

    Methods raise BackendUnavailable if the file cannot be used.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def close(self) -> None:
        """Close the file."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def append(self, frames: Iterable[MetricFrame]) -> None:
        """Store samples in time order, downsample the buckets that they complete, and delete expired frames."""
        with self.transaction() as database:
            for frame in frames:
                for scope in SCOPES:
                    if frame.scope == scope:
                        _downsample(database, scope, frame.time_unix_ms)
                        _store(database, scope, RAW, frame)

    def restore(self, scope: MetricScope, step_ms: int, frames: Iterable[MetricFrame]) -> None:
        """Store frames from another master."""
        with self.transaction() as database:
            for frame in frames:
                _store(database, scope, step_ms, frame)

    def page(self, scope: MetricScope, step_ms: int, after_ms: int) -> list[MetricFrame]:
        """Return about `PAGE_BYTES` of stored frames, oldest first."""
        frames, size = [], 0
        with self.transaction() as database:
            for frame in _read_all(database, scope, step_ms, min(after_ms + 1, _END_OF_TIME_MS), _END_OF_TIME_MS):
                frames.append(frame)
                if (size := size + frame.ByteSize()) >= PAGE_BYTES:
                    break
        return frames

    def last_sample_ms(self) -> int:
        """Return the time of the newest sample, or 0."""
        with self.transaction() as database:
            return _newest(database, "cluster", RAW, 0, _END_OF_TIME_MS) or 0

    def query(
        self, metric: str, scope: MetricScope, name: str, start_ms: int, end_ms: int, step_ms: int
    ) -> dict[str, Points]:
        """Return a metric's mean per `step_ms` by subject name: for the subject `name`, or for all if it is empty.

        Raises InvalidRequest if the result would have more than `POINTS_MAX` points.
        """
        sums: defaultdict[tuple[str, int], list[float]] = defaultdict(lambda: [0.0, 0.0])
        with self.transaction() as database:
            for frame, weight in _cover(database, metric, scope, start_ms - start_ms % step_ms, end_ms + 1, step_ms):
                bucket_ms = frame.time_unix_ms - frame.time_unix_ms % step_ms
                for subject, value in column(frame, metric):
                    if name in ("", subject) and math.isfinite(value):
                        bucket = sums[subject, bucket_ms]
                        bucket[0] += value * weight
                        bucket[1] += weight
                if len(sums) > POINTS_MAX:
                    raise InvalidRequest(f"the query has over {POINTS_MAX} points; name one {scope} or raise the step")
        series: dict[str, Points] = {}
        for (subject, time_ms), (total, weights) in sums.items():
            # 32-bit floats have seven significant digits.
            series.setdefault(subject, []).append((time_ms, float(f"{total / weights:.7g}")))
        return {subject: sorted(series[subject]) for subject in sorted(series)}

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Yield the database, and commit unless the block raises."""
        try:
            if self._connection is None:
                self._path.touch(0o600)  # SQLite gives its journal files the same mode.
                self._connection = sqlite3.connect(self._path)
                self._connection.executescript(_SCHEMA)
            with self._connection:
                yield self._connection
        except (sqlite3.Error, OSError) as error:
            self.close()
            if getattr(error, "sqlite_errorname", "").startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
                self._set_aside()
            raise BackendUnavailable(f"cannot use the metric history in {self._path}: {error}") from None

    def _set_aside(self) -> None:
        try:
            for suffix in ("-wal", "-shm"):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)
            _log.warning("moved the corrupt metric history to %s", self._path.replace(f"{self._path}.corrupt"))
        except OSError as error:
            _log.warning("cannot move the corrupt metric history: %s", error)


def _store(database: sqlite3.Connection, scope: MetricScope, step_ms: int, frame: MetricFrame) -> None:
    _insert(database, scope, step_ms, frame)
    expired_ms = frame.time_unix_ms - RETENTION_MS[scope][step_ms]
    if scope in ("cluster", "pool") and step_ms in ARCHIVES:
        retention_ms, metrics = ARCHIVES[step_ms]
        for old in list(islice(_read(database, scope, step_ms, 0, expired_ms), PRUNED_PER_FRAME_MAX)):
            _insert(database, scope + _ARCHIVE, step_ms, select(old, metrics))
        _prune(database, scope + _ARCHIVE, step_ms, frame.time_unix_ms - retention_ms)
    _prune(database, scope, step_ms, expired_ms)


def _insert(database: sqlite3.Connection, scope: str, step_ms: int, frame: MetricFrame) -> None:
    if frame.values:
        database.execute("INSERT OR IGNORE INTO layouts (metrics) VALUES (?)", (frame.metrics,))
        database.execute(
            "INSERT OR REPLACE INTO frames VALUES (?, ?, ?, (SELECT id FROM layouts WHERE metrics = ?), ?, ?)",
            (scope, step_ms, frame.time_unix_ms, frame.metrics, frame.names, frame.values),
        )


def _prune(database: sqlite3.Connection, scope: str, step_ms: int, before_ms: int) -> None:
    database.execute(
        f"DELETE FROM frames WHERE rowid IN (SELECT rowid FROM frames WHERE {_RANGE} ORDER BY time_ms LIMIT ?)",
        (scope, step_ms, 0, before_ms, PRUNED_PER_FRAME_MAX),
    )


def _downsample(database: sqlite3.Connection, scope: MetricScope, now_ms: int) -> None:
    """Average the newest complete bucket of each resolution. Older ones were handled by earlier calls."""
    for fine_ms, step_ms in pairwise(STEPS_MS):
        if (last_ms := _newest(database, scope, fine_ms, 0, now_ms - now_ms % step_ms)) is not None:
            start_ms = last_ms - last_ms % step_ms
            if _newest(database, scope, step_ms, start_ms, start_ms + 1) is None:
                frames = _read(database, scope, fine_ms, start_ms, start_ms + step_ms)
                _store(database, scope, step_ms, average(scope, start_ms, frames))


def _cover(
    database: sqlite3.Connection, metric: str, scope: MetricScope, start_ms: int, end_ms: int, step_ms: int
) -> Iterator[tuple[MetricFrame, int]]:
    """Yield frames with their weights, at the coarsest resolution that fits the step.

    Finer frames supply the newest data, which is not downsampled yet. Coarser ones fill the gaps.
    """
    covered: dict[int, set[int]] = {each: set() for each in STEPS_MS if each > step_ms}
    from_ms = start_ms
    for stored_ms in [*(each for each in reversed(STEPS_MS) if each <= step_ms), *covered]:
        first_ms = start_ms if stored_ms in covered else from_ms
        read = _read_all if stored_ms in ARCHIVES and metric in ARCHIVES[stored_ms][1] else _read
        for frame in read(database, scope, stored_ms, first_ms, end_ms):
            time_ms = frame.time_unix_ms
            if stored_ms not in covered or time_ms // stored_ms not in covered[stored_ms]:
                yield frame, stored_ms or RAW_WEIGHT_MS
            from_ms = time_ms + stored_ms
            for coarse_ms, buckets in covered.items():
                buckets.add(time_ms // coarse_ms)


def _read_all(
    database: sqlite3.Connection, scope: str, step_ms: int, start_ms: int, end_ms: int
) -> Iterator[MetricFrame]:
    """Yield archived and full frames in time order. If both exist for a time, yield only the full one."""
    both = (_read(database, each, step_ms, start_ms, end_ms) for each in (scope, scope + _ARCHIVE))
    get_time = attrgetter("time_unix_ms")
    return (next(same) for _, same in groupby(heapq.merge(*both, key=get_time), get_time))


def _read(database: sqlite3.Connection, scope: str, step_ms: int, start_ms: int, end_ms: int) -> Iterator[MetricFrame]:
    query = f"SELECT time_ms, metrics, names, cells FROM frames JOIN layouts ON id = layout WHERE {_RANGE} ORDER BY 1"
    for time_ms, metrics, names, cells in database.execute(query, (scope, step_ms, start_ms, end_ms)):
        yield MetricFrame(scope=scope, time_unix_ms=time_ms, metrics=metrics, names=names, values=cells)


def _newest(database: sqlite3.Connection, scope: MetricScope, step_ms: int, start_ms: int, end_ms: int) -> int | None:
    query = f"SELECT max(time_ms) FROM frames WHERE {_RANGE}"
    time_ms: int | None = database.execute(query, (scope, step_ms, start_ms, end_ms)).fetchone()[0]
    return time_ms
