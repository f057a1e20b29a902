"""Hold a run's process between its setup and its program, so that the setup can precede the due time.

The standard input of exec_limited.py is a pipe, from which it reads one byte before it execs the program.

Invariant: the program starts only after `release`. If this agent dies, the pipe closes without a byte, and the process
exits.
"""

from __future__ import annotations

import os
import select
import sys
from contextlib import suppress

from worker_agent.base.process.child import OutOfResources


class Hold:
    """The pipe of one held process. POSIX only."""

    def __init__(self) -> None:
        """Create the pipe. Raises OutOfResources."""
        try:
            reader, writer = os.pipe()
        except OSError as error:
            raise OutOfResources(*error.args) from error
        self.stdin = os.fdopen(reader, "rb", buffering=0)
        """The process's end of the pipe. Close it once the process has inherited it."""
        self._writer = os.fdopen(writer, "wb", buffering=0)

    def release(self) -> None:
        """Let the program start."""
        with suppress(BrokenPipeError):  # The setup has failed, and the exit status says so.
            self._writer.write(b"\n")

    def is_before_program(self) -> bool:
        """Return whether the process is still being set up or held. It closes its end directly before the exec."""
        if sys.platform == "win32" or self._writer.closed:
            return False
        errors = select.poll()
        errors.register(self._writer, select.POLLERR)
        return not errors.poll(0)

    def close(self) -> None:
        """Close the pipe. A process that is still held exits."""
        self.stdin.close()
        self._writer.close()
