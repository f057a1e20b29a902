"""Run the process that imports the app, and make its reads from the cluster.

It gets neither this command's connection nor its terminal.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from coordinator.apps.deployments.rehearsal.account import Account
from coordinator.apps.deployments.rehearsal.job import (
    Answer,
    AppOutline,
    Failure,
    Job,
    Progress,
    ReadCall,
    ReadResult,
    Verdict,
)
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.rpc.retry import may_retry
from coordinator.common.runtime.files import TEMPORARY_VARIABLES

IMPORT_S_MAX = 120
STALL_S_MAX = 60
"""The process is ended once no replay has advanced for this long. Their total time has no limit."""
POLL_S = 1
DRAIN_S_MAX = 10
"""A program that the app has left behind may keep the output open after the process has ended."""
READS_IN_FLIGHT_MAX = 16
ERROR_CHARS_MAX = 2_000


class CannotRehearse(ConfigError):
    """The app could not be started here, or its process has died."""


def run_process(
    job: Job, read: Callable[[ReadCall], bytes], *, environment: Mapping[str, str], account: Account | None
) -> tuple[AppOutline, dict[str, Verdict]]:
    """Return what the app defines, and the verdicts that the process has reached, by task id.

    Args:
        job: What it does.
        read: Makes one of its reads, on any thread. It may raise CoordinatorError.
        environment: Its variables.
        account: Who it runs as; None for this process's account.

    Raises:
        CannotRehearse: The app could not be imported or started, or the process has died.
    """
    # Whatever it stores of a user, such as a workspace, is removed however it ends.
    with tempfile.TemporaryDirectory(prefix="rehearsal-") as scratch, tempfile.TemporaryFile() as errors:
        try:
            process = _start(job, environment=environment, account=account, scratch=scratch, errors=errors)
        except OSError as error:
            raise CannotRehearse([f"cannot start {sys.executable}: {error.strerror}"]) from None
        conversation = _Conversation(process, job, read)
        try:
            conversation.start()
            ending = _wait(process, conversation)
        finally:
            _kill(process)
        conversation.join(DRAIN_S_MAX)
        if conversation.failure:
            raise CannotRehearse([conversation.failure])
        if ending:
            # The process closes this stream before it runs a handler, so it has no user's values.
            errors.seek(0)
            output = errors.read().decode(errors="replace")[-ERROR_CHARS_MAX:]
            raise CannotRehearse([f"the process that imports {job.app} {ending}", *output.splitlines()])
    if conversation.outline is None:
        raise CannotRehearse([f"the process that imports {job.app} exited during the import"])
    return conversation.outline, dict(conversation.verdicts)


def _start(
    job: Job, *, environment: Mapping[str, str], account: Account | None, scratch: str, errors: IO[bytes]
) -> subprocess.Popen[bytes]:
    variables = {**environment, **dict.fromkeys(TEMPORARY_VARIABLES, scratch), "PYTHONHASHSEED": str(job.hash_seed)}
    if account:
        account.give(Path(scratch))
        variables["HOME"] = account.home
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "worker_agent.rehearsal"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=errors,
        env=variables,
        start_new_session=True,
        user=account.user_id if account else None,
        group=account.group_id if account else None,
        extra_groups=account.group_ids if account else None,
    )


def _wait(process: subprocess.Popen[bytes], conversation: _Conversation) -> str:
    """Wait until the process ends or its replays stall. Return how it has failed, or "" if its verdicts count."""
    started_s = time.monotonic()
    while True:
        with suppress(subprocess.TimeoutExpired):
            status = process.wait(POLL_S)
            return f"exited with status {status}" if status else ""
        if conversation.advanced_s is None:
            if time.monotonic() - started_s > IMPORT_S_MAX:
                return f"did not start within {IMPORT_S_MAX} s; see what the import or a startup hook waits for"
        elif time.monotonic() - conversation.advanced_s > STALL_S_MAX:
            return ""


def _kill(process: subprocess.Popen[bytes]) -> None:
    """End the process, and the programs that the app has started."""
    if sys.platform != "win32":
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.wait()


class _Conversation(threading.Thread):
    """Sends the job, and handles what the process writes until it ends."""

    def __init__(self, process: subprocess.Popen[bytes], job: Job, read: Callable[[ReadCall], bytes]) -> None:
        super().__init__(daemon=True)
        assert process.stdin is not None
        assert process.stdout is not None
        self.verdicts: dict[str, Verdict] = {}
        self.outline: AppOutline | None = None
        self.failure = ""
        self.advanced_s: float | None = None
        """When the replays last advanced, on the monotonic clock. None until the app has started."""
        self._input = process.stdin
        self._output = process.stdout
        self._job = job
        self._read = read

    def run(self) -> None:
        self._send(self._job)
        with self._output, ThreadPoolExecutor(READS_IN_FLIGHT_MAX) as readers:
            for line in self._output:
                if not line.endswith(b"\n"):  # The process was ended in the middle of it.
                    break
                try:
                    answer: Answer = msgspec.json.decode(line, type=Answer)
                except msgspec.DecodeError:
                    answer = Failure("the app's PYTHONPATH has another version of Fleet Coordinator")
                match answer:
                    case ReadCall():
                        readers.submit(self._serve, answer)
                    case Verdict():
                        self.verdicts[answer.task_id] = answer
                        self.advanced_s = time.monotonic()
                    case AppOutline():
                        self.outline = answer
                    case Progress():
                        self.advanced_s = time.monotonic()
                    case Failure():
                        self.failure = answer.message
        with suppress(OSError):
            self._input.close()

    def _serve(self, call: ReadCall) -> None:
        try:
            result = ReadResult(number=call.number, value=self._read(call))
        except CoordinatorError as error:
            result = ReadResult(number=call.number, error=type(error).__name__, is_transient=may_retry(error))
        self._send(result)

    def _send(self, message: Job | ReadResult) -> None:
        # A buffered file keeps the writes of several threads apart.
        with suppress(OSError):  # The process has ended, and its status says why.
            self._input.write(msgspec.json.encode(message) + b"\n")
            self._input.flush()
