"""A durable record of this worker's launches, so that no token starts twice and no result is lost.

The launch log is a file of JSON lines. One record is synced before a process starts and another before its result is
reported, so after a crash the file lists every token that may have started.

    {"token": T, "run": R}                 token T starts as run R
    {"token": T, "report": BASE64}         its result, a serialized LaunchReport
    {"token": T, "receipted": true}        nothing left to report: the leader acknowledged the result, or the run
                                           ended without one

A change becomes visible to readers only after its sync. Acks are the exception: they apply at once and are not synced,
because repeating a report is harmless.

A truncated last line is ignored, since the action it announced had not happened yet. Any other invalid line stops the
agent, which is safer than starting a token twice. The file is compacted after LINES_MAX lines and after a failed write.
Compaction drops the oldest acknowledged entries and all acknowledged output, which the masters have.

The event loop writes through `CommitQueue`. Changes that arrive during a sync share the next one, so sync time limits
latency but not throughput. A hung disk raises no error, so a write that exceeds WRITE_S_MAX counts as failed, as does
every later write until it returns.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import json
import logging
import threading
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, assert_never

from google.protobuf.message import DecodeError

from coordinator.api.v1 import session_pb2
from coordinator.common.model.errors import CorruptData
from coordinator.common.runtime.files import PRIVATE_FILE_MODE, sync_file, write_durably

FILE_NAME = "launches.jsonl"
TOKENS_KEPT = 2_000
"""Only unconfirmed dispatches are resent, so a few seconds of history would be enough."""
REPORTS_KEPT = 1_000
"""Limit on unacknowledged results. Older ones are dropped, and the leader marks those launches lost."""
LINES_MAX = 4 * TOKENS_KEPT
WRITE_S_MAX = 5.0
"""A sync on a busy disk can take 1-2 s. The leader keeps waiting, because heartbeats list accepted dispatches."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Begin:
    """The token is about to start."""

    token: str
    run: str


@dataclass(frozen=True, slots=True)
class Finish:
    """The token has a result."""

    token: str
    report: session_pb2.LaunchReport


@dataclass(frozen=True, slots=True)
class Ack:
    """The token needs no further report."""

    token: str


Change = Begin | Finish | Ack


@dataclass(slots=True)
class CronJournalEntry:
    """The state of one token. After a restart, one with neither report nor ack was interrupted."""

    token: str
    run: str
    report: session_pb2.LaunchReport | None = None
    acked: bool = False


class LaunchLog:
    """The launch log file and its in-memory index. Thread-safe; `write` and its callers block on disk I/O."""

    def __init__(self, directory: Path) -> None:
        """Load or create the launch log. Raises CorruptData if it is corrupt and OSError if it is unreadable."""
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / FILE_NAME
        self._io_lock = threading.Lock()
        """Held during disk I/O."""
        self._index_lock = threading.Lock()
        """Never held during I/O, because the event loop takes it."""
        self._entries: OrderedDict[str, CronJournalEntry] = OrderedDict()
        self._unacked: dict[str, session_pb2.LaunchReport] = {}
        if self._path.exists():
            self._read()
        self._lines = 0
        self._is_torn = False
        self._is_closed = False
        self._decided: Sequence[Change] | None = None
        """The last batch that was applied or abandoned, compared by identity."""
        self._file: BinaryIO | None = None
        try:
            self._file = self._rewrite()
        except OSError as error:  # The loaded entries stay valid, and each write retries the rewrite.
            _log.error("%s cannot be written, so launches are declined until it can: %s", self._path, error)

    def get(self, token: str) -> CronJournalEntry | None:
        """Return the token's entry, or None if it is unknown."""
        with self._index_lock:
            return self._entries.get(token)

    def attempts(self, job_id: str, scheduled_at_ms: int) -> list[tuple[int, str]]:
        """Return (attempt, run id) for each known attempt of a launch."""
        prefix = f"{job_id}/{scheduled_at_ms}/"
        with self._index_lock:
            found = [(token, entry.run) for token, entry in self._entries.items() if token.startswith(prefix)]
        return [(int(token[len(prefix) :]), run) for token, run in found]

    def unfinished(self) -> list[CronJournalEntry]:
        """Return the entries with neither a result nor an ack, oldest first."""
        with self._index_lock:
            return [entry for entry in self._entries.values() if entry.report is None and not entry.acked]

    def unacked(self) -> list[session_pb2.LaunchReport]:
        """Return the unacknowledged results, oldest first."""
        with self._index_lock:
            return list(self._unacked.values())

    def mark_acked(self, token: str) -> bool:
        """Apply an ack in memory without blocking. Return whether it still has to be written."""
        with self._index_lock:
            entry = self._entries.get(token)
            if entry is None or entry.acked:
                return False
            self._apply(Ack(token))
            return True

    def write(self, changes: Sequence[Change]) -> None:
        """Append changes with one sync (none for acks alone). On OSError, none of them is applied."""
        with self._io_lock:
            if self._is_closed:
                raise OSError(f"{self._path} is closed")
            if self._file is None or self._file.closed or self._is_torn or self._lines > LINES_MAX:
                self._file = self._rewrite()
            known = self._drop_pruned(changes)
            try:
                self._file.write(b"".join(_line(change) for change in known))
                self._file.flush()
                if not all(isinstance(change, Ack) for change in known):
                    sync_file(self._file.fileno())
            except OSError:
                self._is_torn = True  # The write may be partial, so the next one rewrites the file.
                raise
            self._lines += len(known)
            with self._index_lock:
                if self._decided is changes:
                    self._is_torn = True  # Abandoned: the next write rewrites the file without this batch.
                    return
                self._decided = changes
                for change in known:
                    self._apply(change)

    def abandon(self, changes: Sequence[Change]) -> bool:
        """Prevent a write in progress from being applied. Return False if it already was. Does not block."""
        with self._index_lock:
            is_in_time = self._decided is not changes
            self._decided = changes
            return is_in_time

    def _drop_pruned(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Drop changes to tokens that were pruned in the meantime; on load they would look like corruption."""
        begun = {change.token for change in changes if isinstance(change, Begin)}
        with self._index_lock:
            return [change for change in changes if change.token in begun or change.token in self._entries]

    def close(self) -> None:
        """Close the file. Later writes fail."""
        with self._io_lock:
            self._is_closed = True
            if self._file is not None:
                _close(self._file)

    def _apply(self, change: Change) -> None:
        match change:
            case Begin(token, run):
                self._entries[token] = CronJournalEntry(token, run)
            case Finish(token, report):
                entry = self._entries[token]
                entry.report = report
                if not entry.acked:  # A buffered result can be acknowledged before it is written.
                    self._unacked[token] = report
            case Ack(token):
                if (acked := self._entries.get(token)) is not None:
                    acked.acked = True
                    self._unacked.pop(token, None)
                    if acked.report is not None and acked.report.output:
                        acked.report = _without_output(acked.report)
            case _:
                assert_never(change)

    def _read(self) -> None:
        lines = self._path.read_bytes().split(b"\n")
        complete, _torn = lines[:-1], lines[-1]
        for number, line in enumerate(complete, start=1):
            try:
                change = _change(line)
                if not isinstance(change, Begin):
                    self._entries[change.token]  # A record without a preceding Begin is corruption.
                self._apply(change)
            except ValueError, KeyError, TypeError, DecodeError, binascii.Error:
                raise CorruptData(
                    f"{self._path}, line {number}, cannot be read; the disk may be failing. Move the file away"
                    " only if it is acceptable that recent launches may run twice"
                ) from None

    def _rewrite(self) -> BinaryIO:
        """Atomically replace the file with a compacted copy, and open that for appending."""
        with self._index_lock:
            self._prune()
            changes = [change for entry in self._entries.values() for change in _changes(entry)]
        if self._file is not None:
            _close(self._file)
        write_durably(self._path, b"".join(_line(change) for change in changes))
        self._lines = len(changes)
        self._is_torn = False
        self._path.touch(PRIVATE_FILE_MODE)
        return self._path.open("ab")

    def _prune(self) -> None:
        for token in list(self._unacked)[: max(0, len(self._unacked) - REPORTS_KEPT)]:
            self._apply(Ack(token))
        acked = [entry.token for entry in self._entries.values() if entry.acked]
        for token in acked[: max(0, len(self._entries) - TOKENS_KEPT)]:
            del self._entries[token]


class CommitQueue:
    """Group commit for the launch log: writes changes in order, one batch at a time. Not thread-safe."""

    def __init__(self, launch_log: LaunchLog) -> None:
        self._launch_log = launch_log
        # A dedicated thread, so that launches do not queue behind other work in the default executor.
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="launch-log")
        self._waiting: list[tuple[tuple[Change, ...], asyncio.Future[None]]] = []
        self._task: asyncio.Task[None] | None = None
        self._hanging: asyncio.Future[None] | None = None
        """The last write that timed out."""

    async def commit(self, *changes: Change) -> None:
        """Wait until the changes are durable. Raises OSError if they failed; they are then never applied."""
        await self._add(changes)

    def mark_acked(self, token: str) -> None:
        """Apply an ack now and write it with the next batch."""
        if self._launch_log.mark_acked(token):
            self._add((Ack(token),)).add_done_callback(_log_failure)

    async def close(self) -> None:
        """Flush pending changes and close the launch log, unless a write is hanging."""
        while self._task is not None:
            await self._task
        self._pool.shutdown(wait=False)
        if not self._is_hanging:
            self._launch_log.close()

    def _add(self, changes: tuple[Change, ...]) -> asyncio.Future[None]:
        future = asyncio.get_running_loop().create_future()
        self._waiting.append((changes, future))
        if self._task is None:
            self._task = asyncio.create_task(self._work(), name="launch log")
        return future

    async def _work(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting, []
            changes = [change for group, _ in batch for change in group]
            error: Exception | None = None
            try:
                await self._write(changes)
            except Exception as caught:
                error = caught
            for _, future in batch:
                if future.done():  # The caller was cancelled.
                    continue
                if error is None:
                    future.set_result(None)
                else:
                    future.set_exception(error)
        self._task = None

    @property
    def _is_hanging(self) -> bool:
        return self._hanging is not None and not self._hanging.done()

    async def _write(self, changes: Sequence[Change]) -> None:
        if not self._is_hanging:
            writing = asyncio.get_running_loop().run_in_executor(self._pool, self._launch_log.write, changes)
            done, _ = await asyncio.wait({writing}, timeout=WRITE_S_MAX)
            if done or not self._launch_log.abandon(changes):
                return await writing
            writing.add_done_callback(asyncio.Future.exception)  # Avoids "exception was never retrieved".
            self._hanging = writing
        raise OSError("write timed out")


def _log_failure(future: asyncio.Future[None]) -> None:
    if not future.cancelled() and (error := future.exception()) is not None:
        _log.warning("failed to record an ack; the result will be reported again after a restart: %s", error)


def _without_output(report: session_pb2.LaunchReport) -> session_pb2.LaunchReport:
    """Return a copy without output. The original may still be queued for sending."""
    copied = session_pb2.LaunchReport()
    copied.CopyFrom(report)
    copied.ClearField("output")
    return copied


def _changes(entry: CronJournalEntry) -> list[Change]:
    changes: list[Change] = [Begin(entry.token, entry.run)]
    if entry.report is not None:
        changes.append(Finish(entry.token, entry.report))
    if entry.acked:
        changes.append(Ack(entry.token))
    return changes


def _line(change: Change) -> bytes:
    match change:
        case Begin(token, run):
            record: dict[str, object] = {"token": token, "run": run}
        case Finish(token, report):
            record = {"token": token, "report": base64.b64encode(report.SerializeToString()).decode("ascii")}
        case Ack(token):
            record = {"token": token, "receipted": True}
        case _:
            assert_never(change)
    return json.dumps(record, separators=(",", ":")).encode("utf-8") + b"\n"


def _change(line: bytes) -> Change:
    record = json.loads(line)
    token = record["token"]
    if "run" in record:
        return Begin(token, record["run"])
    if "report" in record:
        return Finish(token, session_pb2.LaunchReport.FromString(base64.b64decode(record["report"], validate=True)))
    if record["receipted"] is not True:
        raise ValueError(record["receipted"])
    return Ack(token)


def _close(file: BinaryIO) -> None:
    """Close the file, even if flushing its buffer fails."""
    try:
        file.close()
    except OSError as error:
        _log.warning("failed to close the launch log: %s", error)
