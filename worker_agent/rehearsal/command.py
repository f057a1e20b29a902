"""Talk to the command that has started this process. Only the command has credentials for the cluster."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress

import msgspec

from coordinator.apps.deployments.rehearsal.job import Answer, Job, Progress, ReadCall, ReadResult
from coordinator.apps.deployments.rehearsal.reads import Read
from coordinator.common.model.errors import CoordinatorError, TaskNotFound


class ReadFailed(CoordinatorError):
    """The command could not make a read. The message is the name of its error's class."""

    def __init__(self, result: ReadResult) -> None:
        super().__init__(result.error)
        self.is_transient = result.is_transient
        self.is_task_gone = result.error == TaskNotFound.__name__


class Command:
    """Takes over the standard input and output, because the app may use them. Waits for the job."""

    def __init__(self) -> None:
        self._input = os.fdopen(os.dup(sys.stdin.fileno()), "rb")
        self._output = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), sys.stdin.fileno())
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        self.job = msgspec.json.decode(self._input.readline(), type=Job)
        self._numbers = itertools.count()
        self._results: dict[int, Future[ReadResult]] = {}
        self.receiver = threading.Thread(target=self._receive, daemon=True)

    def answer(self, message: Answer) -> None:
        """Send a message."""
        self._output.write(msgspec.json.encode(message) + b"\n")
        self._output.flush()

    def report_progress(self) -> None:
        """Keep the command from ending this process as stalled."""
        self.answer(Progress())

    async def read(self, task_id: str, read: Read) -> bytes:
        """Have the command read from the cluster. `receiver` must have been started. Raises ReadFailed."""
        number = next(self._numbers)
        pending: Future[ReadResult] = Future()
        self._results[number] = pending
        self.answer(ReadCall(number=number, task_id=task_id, read=read))
        result = await asyncio.wrap_future(pending)
        if result.error:
            raise ReadFailed(result)
        return result.value

    def _receive(self) -> None:
        for line in self._input:
            result = msgspec.json.decode(line, type=ReadResult)
            with suppress(InvalidStateError):  # The read was cancelled.
                self._results.pop(result.number).set_result(result)
        os._exit(1)  # The command has gone.
