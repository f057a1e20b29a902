"""A launcher process for tests to kill.

    python -m tests.support.launcher_host DIRECTORY LEASE_S GRACE_S TIMEOUT_WITHOUT_LEASE_S

It starts one run that spawns a child, then prints `RUN CHILD WATCHDOG LEASE_END`: three process IDs and the time its
lease ends. A line on standard input stops it cleanly.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model import Monotonic, SystemClock
from worker_agent.cluster.cron.launcher import Launcher
from worker_agent.cluster.cron.output import LaunchKey

KEY = LaunchKey("tick", 1_767_268_800_000, 1)
TREE = r"""
import os, signal, subprocess, sys, time
child = subprocess.Popen([sys.executable, '-S', '-c', 'import time; time.sleep(600)'], start_new_session=True)
os.write(1, b'%d %d\n' % (os.getpid(), child.pid))
signal.signal(signal.SIGTERM, signal.SIG_IGN)
while True: time.sleep(1)
"""
"""A program that ignores SIGTERM and starts its child in a separate session."""


def order(timeout_without_lease_s: float) -> session_pb2.LaunchDispatch:
    """Build the dispatch that runs TREE. With 0, the run needs the lease."""
    launch = types_pb2.Launch(
        job_id=KEY.job_id,
        scheduled_at_unix_ms=KEY.scheduled_at_ms,
        attempt=KEY.attempt,
        timeout_without_lease_s=timeout_without_lease_s,
    )
    command = [sys.executable, "-S", "-c", TREE]
    spec = types_pb2.CronJobSpec(id=KEY.job_id, command=command, timeout_s=timeout_without_lease_s or 600.0)
    return session_pb2.LaunchDispatch(launch=launch, spec=spec)


async def main(directory: Path, lease_s: float, grace_s: float, timeout_without_lease_s: float) -> None:
    """Run until a line arrives on standard input."""
    clock = SystemClock()
    launcher = Launcher(directory, WorkerSettings(id="w1"), "w1", clock, lambda report: None, lease_grace_s=grace_s)
    await launcher.start()
    lease_end = Monotonic(clock.monotonic() + lease_s)
    # Set the lease repeatedly, as the agent does. The latest value applies.
    launcher.set_lease_end(clock.monotonic())
    launcher.set_lease_end(lease_end)
    await launcher.launch(order(timeout_without_lease_s))
    async for piece in launcher.outputs.read(KEY, 0, follow=True):
        process_id = launcher.watchdog.process_id
        sys.stdout.write(f"{piece.data.decode().strip()} {process_id} {lease_end!r}\n")
        sys.stdout.flush()
        break
    await asyncio.to_thread(sys.stdin.readline)
    await launcher.stop(0.0)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), *map(float, sys.argv[2:])))
