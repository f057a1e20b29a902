"""The export file: gzip-compressed JSON lines, which other tools can read. All functions block.

    {"type": "user", "format": 1, "user": "ann"}
    {"type": "value", "key": K, "value": DATA}
    {"type": "log", "key": K, "start": POSITION, "values": [DATA, ...]}      one page
    {"type": "schedule", "name": N, "definition": {...}}
    {"type": "thread", "thread": {...}, "events": [{...}, ...]}              one page; attachments are named blobs
    {"type": "part", "id": ID, "index": I, "data": DATA}                     one zstd-compressed part of a blob
    {"type": "large", "key": K, "reference": R}                              a large value, after its parts
    {"type": "unset", "reference": R}                                        a large list of unset fields, likewise
    {"type": "blob", "name": N, "reference": R}                              a named blob, after its parts
    {"type": "pack", "reference": R}                                         chunks of a directory, after its parts
    {"type": "workspace", "reference": R, "packs": [R, ...]}                 its root, after its parts and packs
    {"type": "resident", "name": N, "reference": R, "packs": [R, ...]}       the same for a resident's checkpoint
    {"type": "usage", "day": D, "task": T, "model": M, "calls": N, ...}      a UsageTotal; not imported
    {"type": "end"}

DATA is a string if the bytes are UTF-8, and otherwise {"base64": ...}. The checksum of gzip covers the whole file.
A "value" or a "large" that holds pydantic models may have "unset": the JSON text or the reference of its unset fields.
"""

from __future__ import annotations

import base64
import gzip
import json
import secrets
import zlib
from collections.abc import Generator, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from coordinator.common.model.errors import CorruptData, InvalidRequest
from coordinator.common.runtime.files import replace_file, sync_directory, sync_file, touch_private

Record = dict[str, Any]

FORMAT = 1
LINE_BYTES_MAX = 64 << 20


def encode_data(data: bytes) -> str | dict[str, str]:
    """Return bytes as DATA."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def decode_data(data: str | dict[str, str]) -> bytes:
    """Return the bytes of DATA."""
    return data.encode() if isinstance(data, str) else base64.b64decode(data["base64"], validate=True)


class ExportWriter:
    """Writes a file that only its owner can read. It appears at `path` on `finish`. Methods raise OSError."""

    def __init__(self, path: Path, user: str) -> None:
        self._path = path
        self._temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
        touch_private(self._temporary, exist_ok=False)
        self._file = self._temporary.open("wb")
        self._lines = gzip.GzipFile("", "wb", 1, self._file)
        self.write([{"type": "user", "format": FORMAT, "user": user}])

    def write(self, records: Iterable[Record]) -> None:
        """Add records."""
        for record in records:
            self._lines.write(json.dumps(record, ensure_ascii=False).encode() + b"\n")

    def finish(self) -> None:
        """Complete the file durably."""
        self.write([{"type": "end"}])
        self._lines.close()
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.close()
        replace_file(self._temporary, self._path)
        sync_directory(self._path.absolute().parent)

    def close(self) -> None:
        """Discard the file, unless it is finished."""
        for file in (self._lines, self._file):
            with suppress(OSError):
                file.close()
        self._temporary.unlink(missing_ok=True)


def read_records(path: Path) -> Generator[Record]:
    """Yield the records between the first and the last. Raises CorruptData or InvalidRequest."""
    try:
        with gzip.open(path) as lines:
            header = json.loads(lines.readline(LINE_BYTES_MAX))
            if header["format"] != FORMAT:
                raise InvalidRequest(f"{path} has format {header['format']!r:.20}; import it with a newer release")
            while (record := json.loads(lines.readline(LINE_BYTES_MAX)))["type"] != "end":
                yield record
            if lines.read(1):  # Reading to the end also verifies the checksum.
                raise ValueError("it continues after its end")
    except (gzip.BadGzipFile, EOFError, zlib.error, ValueError, KeyError, TypeError, RecursionError) as error:
        raise corrupt(path, error) from None
    except OSError as error:
        raise InvalidRequest(f"cannot read {path}: {error.strerror}; check the path") from None


def corrupt(path: Path, error: Exception) -> CorruptData:
    """Return the error for a file that cannot be imported."""
    return CorruptData(f"{path} is cut off, corrupt or not an export ({error!s:.100}); copy or export it again")
