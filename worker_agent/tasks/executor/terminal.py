"""A worker's connection to the `clusterctl dev` that started it. coordinator/apps/dev/terminal.py has the messages.

Invariant: sending never waits, so a terminal that is paused or gone cannot stall the worker.
"""

from __future__ import annotations

import asyncio
import json
import logging

from coordinator.api.v1.dispatch_pb2 import TaskAssignment

UNSENT_BYTES_MAX = 4 << 20
"""The send buffer size above which output is dropped, so that a paused terminal cannot fill the worker's memory."""
_PROCESS_LOGGER = "worker_agent.tasks.executor.processes.process"
_LOGGERS = (_PROCESS_LOGGER, "worker_agent.tasks.executor.processes.supervisor", "worker_agent.tasks.gateway.webhooks")


class Terminal(logging.Handler):
    """Sends the app's output and the worker's messages about the app."""

    def __init__(self, endpoint: str, worker_id: str) -> None:
        super().__init__()
        self._port, self._token = endpoint.split(":")
        self._worker_id = worker_id
        self._writer: asyncio.StreamWriter | None = None
        self._is_dropping = False

    async def connect(self) -> None:
        """Open the connection. Raises OSError."""
        _reader, self._writer = await asyncio.open_connection("127.0.0.1", int(self._port))
        self._writer.write(f"{self._token}\n".encode())
        logging.getLogger(_PROCESS_LOGGER).setLevel(logging.INFO)  # It has the output outside tasks.
        for name in _LOGGERS:
            logging.getLogger(name).addHandler(self)

    def disconnect(self) -> None:
        """Close the connection."""
        if self._writer:
            self._writer.close()

    def _send(self, **message: object) -> None:
        """Send a message, unless the terminal has gone."""
        if self._writer and not self._writer.is_closing():
            self._writer.write(json.dumps(message).encode() + b"\n")

    def show(self, task: TaskAssignment, text: str) -> None:
        """Print a line in the terminal, labeled with the task's name and user."""
        self._show(f"{task.name} {task.user}" if task.user else task.name, text)

    def emit(self, record: logging.LogRecord) -> None:
        self._show(self._worker_id, record.getMessage().removeprefix("app: "))

    def _show(self, source: str, text: str) -> None:
        was_dropping = self._is_dropping
        self._is_dropping = not self._writer or self._writer.transport.get_write_buffer_size() > UNSENT_BYTES_MAX
        if not self._is_dropping:
            self._send(source=source, text=text)
        elif not was_dropping:
            self._send(source=self._worker_id, text="output is dropped, because the terminal is too slow")
