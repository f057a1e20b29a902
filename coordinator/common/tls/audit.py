"""A daemon's audit log: administrative changes, refusals, and actions on users' tasks and data, as JSON lines.

Each kind has its own files, so that what users can cause does not push administrative changes out of the log. Anyone
can cause a refusal, so refusals are also rate-limited. Signals are recorded because they show who approved what. A
background thread does the writing, so a slow or full disk never blocks a request.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from google.protobuf.message import Message

from coordinator.api.v1.access_pb2 import AuditRecord
from coordinator.common.runtime.files import PRIVATE_FILE_MODE, make_private_directory

KINDS = ("changes", "refusals", "signals", "secrets", "tasks", "threads")
SIGNAL_ACTION = "TaskService/SignalTask"
SET_SECRET_ACTION = "TaskService/SetSecret"
DELETE_SECRET_ACTION = "TaskService/DeleteSecret"
DELETE_CONNECTION_ACTION = "TaskService/DeleteConnection"
SUBMIT_ACTION = "TaskService/SubmitTasks"
CANCEL_ACTION = "TaskService/CancelTask"
DELETE_THREAD_ACTION = "TaskService/DeleteThread"
FILE_BYTES_MAX = 8 << 20
FILES_KEPT = 4
TEXT_LENGTH_MAX = 500
WINDOW_S = 60.0
REFUSALS_MAX = 20
"""Per caller and window. Further refusals are recorded as one count."""
_KIND_OF_ACTION = {
    SIGNAL_ACTION: "signals",
    SET_SECRET_ACTION: "secrets",
    DELETE_SECRET_ACTION: "secrets",
    DELETE_CONNECTION_ACTION: "secrets",
    SUBMIT_ACTION: "tasks",
    CANCEL_ACTION: "tasks",
    DELETE_THREAD_ACTION: "threads",
}
_NAME_FIELDS = frozenset({"app", "id", "ids", "name", "names", "pool", "role", "tier", "user", "scope", "resource"})

_log = logging.getLogger(__name__)


class Receiver(ABC):
    """Where a process's records go. It limits each caller's refusals."""

    def __init__(self) -> None:
        self._refusals: Counter[str] = Counter()

    @abstractmethod
    def write(self, entry: AuditRecord) -> None:
        """Take a record that is within the limit."""

    def add(self, entry: AuditRecord) -> None:
        """Write a record, unless its caller has had too many refusals."""
        if entry.outcome != "denied":
            self.write(entry)
            return
        if not self._refusals:
            asyncio.get_running_loop().call_later(WINDOW_S, self._end_window)
        self._refusals[entry.caller] += 1
        if self._refusals[entry.caller] <= REFUSALS_MAX:
            self.write(entry)

    def _end_window(self) -> None:
        for caller, count in self._refusals.items():
            if count > REFUSALS_MAX:
                details = f"{count - REFUSALS_MAX} more refusals within {WINDOW_S:g} s"
                self.write(AuditRecord(caller=caller, outcome="denied", details=details))
        self._refusals.clear()


receivers: list[Receiver] = []
"""A daemon has its `AuditLog` here, and its child process something that passes the records on."""


def record(caller: str, action: str, outcome: str, details: str = "", peer: str = "") -> None:
    """Add a record to this process's audit log, if it has one. Call it on the event loop, and pass no secrets."""
    details = "".join(filter(str.isprintable, details[:TEXT_LENGTH_MAX]))
    for receiver in receivers:
        receiver.add(AuditRecord(caller=caller, action=action, outcome=outcome, details=details, peer=peer))


def refused(caller: str, action: str, reason: str, peer: str = "") -> None:
    """Record failed authentication or authorization."""
    record(caller, action, "denied", reason, peer)


def summarize(request: object, prefix: str = "") -> Iterator[str]:
    """Yield "field=value" for a request's names, numbers and flags. Other strings, bytes and maps may be secret."""
    for field, content in request.ListFields() if isinstance(request, Message) else ():
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            continue
        is_name = field.name.rpartition("_")[2] in _NAME_FIELDS
        for value in [content] if isinstance(content, str | bytes | int | float | Message) else content[:10]:
            if isinstance(value, Message):
                yield from summarize(value, f"{prefix}{field.name}.")
            elif isinstance(value, int | float) or (is_name and isinstance(value, str)):
                yield f"{prefix}{field.name}={str(value)[:64]}"


class AuditLog(Receiver):
    """The files in one directory. Receives the process's records between `open` and `close`."""

    def __init__(self, directory: Path, daemon_id: str) -> None:
        super().__init__()
        self._directory = directory
        self._daemon_id = daemon_id
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="audit")
        self._unwritten: dict[str, deque[str]] = {}
        """By kind: the lines of this event loop iteration, which share one write."""

    def open(self) -> None:
        """Start receiving records."""
        receivers.append(self)

    async def close(self) -> None:
        """Stop receiving records, and wait briefly for the pending writes. Idempotent."""
        if self in receivers:
            receivers.remove(self)
            self._end_window()
            self._flush()
            await asyncio.wait([asyncio.wrap_future(self._thread.submit(self._thread.shutdown, False))], timeout=1)

    async def read(self, limit: int, kind: str = "") -> list[AuditRecord]:
        """Return the newest records of one kind or all, oldest first."""
        self._flush()
        records: list[AuditRecord] = []
        for each in KINDS:
            if kind in ("", each):
                records += await asyncio.wrap_future(self._thread.submit(self._read, each, limit))
        return sorted(records, key=lambda entry: entry.time_unix_ms)[-limit:]

    def write(self, entry: AuditRecord) -> None:
        kind = "refusals" if entry.outcome == "denied" else _KIND_OF_ACTION.get(entry.action, "changes")
        entry.time_unix_ms, entry.daemon = time.time_ns() // 1_000_000, self._daemon_id
        if not self._unwritten:
            asyncio.get_running_loop().call_soon(self._flush)
        line = json.dumps({field.name: value for field, value in entry.ListFields()})
        self._unwritten.setdefault(kind, deque()).append(line)

    def _flush(self) -> None:
        while self._unwritten:
            self._thread.submit(self._write, *self._unwritten.popitem())

    def _paths(self, kind: str) -> list[Path]:
        """Return a kind's files, oldest first."""
        return [self._directory / f"{kind}{f'.{age}' if age else ''}.jsonl" for age in reversed(range(FILES_KEPT))]

    def _write(self, kind: str, lines: deque[str]) -> None:
        paths, remaining = self._paths(kind), lines.copy()
        try:
            make_private_directory(self._directory)
            while remaining:
                paths[-1].touch(PRIVATE_FILE_MODE)
                with paths[-1].open("a", encoding="ascii") as file:
                    size_bytes = file.tell()
                    is_overdue = size_bytes >= FILE_BYTES_MAX  # The last rotation failed, and this one may too.
                    while remaining and (is_overdue or size_bytes < FILE_BYTES_MAX):
                        size_bytes += file.write(remaining.popleft() + "\n")
                if size_bytes >= FILE_BYTES_MAX:
                    # Shift only the files after the last gap. If a viewer blocks a rename, as it can on Windows, the
                    # retries would otherwise discard one old file each.
                    gap = max((index for index, path in enumerate(paths) if not path.exists()), default=0)
                    for older, newer in pairwise(paths[gap:]):
                        newer.replace(older)
        except OSError as error:
            _log.error("cannot write to %s (%s): %s", paths[-1], error.strerror, " ".join(lines))

    def _read(self, kind: str, limit: int) -> list[AuditRecord]:
        lines: deque[bytes] = deque(maxlen=limit)
        for path in self._paths(kind):
            with suppress(FileNotFoundError), path.open("rb") as file:
                lines.extend(file)
        records = []
        for line in lines:
            with suppress(ValueError, TypeError):  # A crash can leave a partial line.
                records.append(AuditRecord(**json.loads(line)))
        return records
