"""Show the app's output in the terminal of `clusterctl dev`.

Each worker connects on loopback and sends the token, and then one JSON object `{"source", "text"}` per line. Threads
only queue the lines. The main thread prints them, so that Ctrl-C works even if the terminal is paused.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from queue import Empty, Full, Queue
from typing import NoReturn

from coordinator.apps.dev.token_listener import TokenListener
from coordinator.common.console.output import echo, multiline
from coordinator.local.local_cluster import LocalCluster

LINES_MAX = 1_000
IDLE_S = 0.5


class Terminal:
    """Create it before the workers start, and give them `endpoint`."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._lines: Queue[str] = Queue(LINES_MAX)
        self._is_muted = False
        self._listener = TokenListener(self._read)
        self.endpoint = self._listener.endpoint

    def say(self, text: str, prefix: str = "") -> None:
        """Queue a message. It waits while the queue is full, so the main thread must not call it."""
        line = _stamp(text, prefix)
        while not self._is_muted:
            with suppress(Full):
                self._lines.put(line, timeout=IDLE_S)
                return

    def run(self) -> NoReturn:
        """Print until interrupted."""
        exited: set[str] = set()
        checked_s = 0.0
        while True:
            with suppress(Empty):
                echo(self._lines.get(timeout=IDLE_S))
            if time.monotonic() < checked_s + IDLE_S:
                continue
            checked_s = time.monotonic()
            for line in sorted(set(self._cluster.exited()) - exited):
                exited.add(line)
                echo(_stamp(f"{line}; to restart it with its data, press Ctrl-C and run this again", "warning: "))

    def mute(self) -> None:
        """Drop all further messages."""
        self._is_muted = True

    def close(self) -> None:
        """Stop listening."""
        self.mute()
        self._listener.close()

    def _read(self, lines: Iterator[bytes]) -> None:
        for line in lines:
            message = json.loads(line)
            self.say(message["text"], f"[{message['source']}] ")


def _stamp(text: str, prefix: str) -> str:
    return multiline(text, f"{time.strftime('%H:%M:%S')} {prefix}")
