"""Measure the regular files that a task opens. They are subclasses of the usual types."""

from __future__ import annotations

import builtins
import functools
import io
import os
import shutil
import stat
from typing import Any

from worker_agent.sdk.throttling.payers import (
    CHUNK_BYTES,
    SMALL_BYTES,
    charge,
    current_payer,
    pay_blocking,
    pay_owed_blocking,
)

_open: Any = open


def measure_files() -> None:
    """Patch `open`, `os.read` and `os.write`. Call it once."""
    vars(builtins)["open"] = vars(io)["open"] = functools.update_wrapper(_MeasuredOpen(), _open)
    open.__module__ = "io"
    vars(os).update(read=_MeasuredCall(os.read), write=_MeasuredCall(os.write))
    vars(shutil).update(_USE_CP_SENDFILE=False, _USE_CP_COPY_FILE_RANGE=False, _HAS_FCOPYFILE=False)


def size_of(result: Any) -> int:
    """Return the bytes that a read or write has transferred. Its result is a count or data, perhaps in a tuple."""
    result = result[0] if isinstance(result, tuple) else result
    return result if isinstance(result, int) else len(result or b"")


def _is_regular(descriptor: int) -> bool:
    try:
        return stat.S_ISREG(os.fstat(descriptor).st_mode)
    except OSError:  # Another thread has closed it.
        return False


class _MeasuredCall:
    """Like a built-in function of `os`, it is pickled by name and does not bind as a method."""

    def __init__(self, transfer: Any) -> None:
        functools.update_wrapper(self, transfer)
        self._transfer, self.__module__ = transfer, "os"

    def __call__(self, descriptor: int, argument: Any, /) -> Any:
        result = self._transfer(descriptor, argument)
        if size_of(result) >= SMALL_BYTES and _is_regular(descriptor):
            pay_blocking("disk_mb", size_of(result))
        return result

    def __reduce__(self) -> str:
        return str(self._transfer.__name__)


def _measured_type(base: Any, *methods: str) -> Any:
    """Subclass a file type. It waits outside the buffer's lock, which the event loop needs to close the file."""

    def measuring(transfer: Any) -> Any:
        def measured(self: Any, *arguments: Any) -> Any:
            result = transfer(self, *arguments)
            self._unpaid_bytes += size_of(result)
            if self._unpaid_bytes >= CHUNK_BYTES:
                pay_blocking("disk_mb", take_unpaid(self))
            return result

        return measured

    def take_unpaid(self: Any) -> int:
        size_bytes, self._unpaid_bytes = self._unpaid_bytes, 0
        return size_bytes if self._payer is current_payer() else 0  # Otherwise several tasks use it.

    def close(self: Any) -> None:
        base.close(self)
        charge("disk_mb", take_unpaid(self))

    members = {name: measuring(getattr(base, name)) for name in ("read", "readinto", "write", *methods)}
    return type(base.__name__, (base,), {**members, "close": close, "_unpaid_bytes": 0, "_payer": None})


_RAW = _measured_type(io.FileIO, "readall")
_BUFFERED = {
    base: _measured_type(base, "read1", "readinto1", "readline")
    for base in (io.BufferedReader, io.BufferedWriter, io.BufferedRandom)
}


class _MeasuredOpen:
    """Like the built-in function, it is pickled by name and does not bind as a method."""

    def __call__(
        self,
        file: Any,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        closefd: bool = True,
        opener: Any = None,
    ) -> Any:
        payer = current_payer()
        if payer:  # Many small files never fill a chunk, and `close` may be a finalizer.
            pay_owed_blocking("disk_mb")
        if payer and not buffering and "b" in mode and (encoding, errors, newline) == (None, None, None):
            raw = _RAW(file if isinstance(file, int) else os.fspath(file), mode, closefd, opener)
            raw._payer = payer if _is_regular(raw.fileno()) else None
            return raw
        opened = _open(file, mode, buffering, encoding, errors, newline, closefd, opener)
        if not payer or not _is_regular(opened.fileno()):
            return opened
        plain = opened if "b" in mode else opened.detach()
        binary = _BUFFERED[type(plain)](plain.detach(), buffering if buffering > 1 else io.DEFAULT_BUFFER_SIZE)
        binary._payer = payer
        if "b" in mode:
            return binary
        opened.__init__(binary, encoding, errors, newline, buffering == 1)
        return opened

    def __reduce__(self) -> str:
        return "open"
