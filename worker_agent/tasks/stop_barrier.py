"""Let the workers and the autoscaled instances of one machine stop in step.

A turn may run on one, keep its state on a second and stream through a third. On the only machine nothing can take
over, so a worker that left as soon as it was idle would cut off the turns of the others.

Each worker holds a shared lock until it arrives. The kernel releases that of a worker that dies.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from coordinator.common.runtime.local_instances import running_instances
from coordinator.common.runtime.processes import is_alive
from coordinator.common.runtime.stopping import is_stopping
from coordinator.common.runtime.threads import in_thread

if sys.platform != "win32":  # There, a machine has one worker.
    import fcntl

POLL_S = 0.05


async def wait_for_instances(data_directory: Path, timeout_s: float) -> None:
    """If the whole machine is stopping, wait until its instances have ended. Their tasks need the workers' shards."""
    if not is_stopping(data_directory):
        return
    instances = await in_thread(running_instances, data_directory)
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while any(map(is_alive, instances)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)


class StopBarrier:
    """One stage of the stop, which all workers of a data directory end together."""

    def __init__(self, data_directory: Path, stage: str) -> None:
        """Make the others wait for this worker. Blocks, and raises OSError."""
        self._data_directory = data_directory
        self._file = (data_directory / f"_{stage}.lock").open("ab")
        if sys.platform != "win32":
            fcntl.flock(self._file, fcntl.LOCK_SH)

    async def arrive(self, timeout_s: float) -> None:
        """End the stage, and wait for the others if the whole machine is stopping."""
        with self._file, suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while is_stopping(self._data_directory) and not self._have_all_arrived():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)

    def close(self) -> None:
        """Let the others go on without this worker."""
        self._file.close()

    def _have_all_arrived(self) -> bool:
        if sys.platform != "win32":
            fcntl.flock(self._file, fcntl.LOCK_UN)
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True
