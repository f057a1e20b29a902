"""Tell `clusterctl dev` which files the app reads while it starts. coordinator/apps/dev/data_files.py watches them."""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from coordinator.common.runtime.sources import DATA_FILES_VARIABLE

REPORT_TIMEOUT_S = 5.0
_SYSTEM = ("/dev/", "/etc/", "/proc/", "/sys/")


class DataFileReporter:
    """Reports the data files that the app uses at startup to `clusterctl dev`, which reloads when they change.

    Create it before the app's import. Outside `clusterctl dev`, it does nothing.
    """

    def __init__(self, is_library: Callable[[str], bool]) -> None:
        self.is_starting = True
        """Whether the app is still starting, so that file reads are reported.

        Clear it after the startup hooks. A file that only a handler reads needs no reload when it changes.
        """
        self._is_library = is_library
        self._reported: set[tuple[str, bool]] = set()
        self._port, _, self._token = os.environ.pop(DATA_FILES_VARIABLE, "").partition(":")
        if self._port:
            sys.addaudithook(self._audit)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._report(arguments[0], is_write=bool(arguments[2] & (os.O_WRONLY | os.O_RDWR)))
        elif event in ("os.rename", "os.remove", "os.truncate", "os.utime"):
            for path in arguments[: 2 if event == "os.rename" else 1]:
                self._report(path, is_write=True)

    def _report(self, given: Any, *, is_write: bool) -> None:
        if isinstance(given, int) or not (is_write or self.is_starting):
            return
        with suppress(OSError):
            path = os.path.abspath(os.fsdecode(given))
            if path.endswith(".py") or ".pyc" in os.path.basename(path) or path.startswith(_SYSTEM):
                return
            if self._is_library(path) or (report := (os.path.realpath(path), is_write)) in self._reported:
                return
            if self.is_starting or (report[0], False) in self._reported:
                with socket.socket() as terminal:
                    terminal.settimeout(REPORT_TIMEOUT_S)
                    terminal.connect(("127.0.0.1", int(self._port)))
                    terminal.sendall(f"{self._token}\n{json.dumps(report)}\n".encode())
                    terminal.recv(1)
                self._reported.add(report)
