"""Job Objects, the watchdog and signals."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coordinator.api.v1.session_pb2 import LaunchReport
from coordinator.common.model.clock import SystemClock
from coordinator.common.runtime import signals
from tests.integration.worker_agent.cluster.cron.test_launcher import FAILED, SETTINGS, Desk, script
from tests.windows.support import needs_real_windows, wait_gone
from worker_agent.base.process.child import RunProcess
from worker_agent.base.process.watchdog import Watchdog
from worker_agent.tasks.quotas.process_limits import limit_process

pytestmark = pytest.mark.windows

START_UNMARKED_CHILD = """
import os, subprocess, sys, time
del os.environ["LAUNCH_RUN_ID"]
child = subprocess.Popen([sys._base_executable, "-c", "import time; time.sleep(600)"], creationflags=8)
os.write(1, b"%d %d\\n" % (os.getpid(), child.pid))
"""
TREE = [sys.executable, "-c", START_UNMARKED_CHILD + "time.sleep(600)"]
AGENT = f"""
import asyncio, os, types
from worker_agent.base.process.child import RunProcess
async def main():
    sink = types.SimpleNamespace(feed=lambda data: os.write(1, data))
    run = await RunProcess.start({TREE!r}, os.environ, "dead", sink)
    await run.wait()
asyncio.run(main())
"""
LISTENER = """
import asyncio
from coordinator.common.runtime import signals
async def main():
    received = asyncio.Queue()
    for number in (1, 15):
        signals.add_handler(number, received.put_nowait)
    print("ready")
    for _ in range(3):
        print(await received.get())
asyncio.run(main())
"""


class Output(asyncio.Queue[bytes]):
    """Collects a run's output."""

    def feed(self, data: bytes) -> None:
        self.put_nowait(data)


@pytest.fixture
async def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Desk]:
    monkeypatch.setattr("worker_agent.cluster.cron.launcher.REPORTED_OUTPUT_BYTES", 4_096)
    desk = Desk(tmp_path / "data", SETTINGS)
    await desk.launcher.start()
    yield desk
    await desk.launcher.stop(0.1)


async def run_job(desk: Desk, source: str, **fields: object) -> LaunchReport:
    await desk.launcher.launch(dispatch := script(source, **fields))
    return await desk.final(dispatch)


async def test_job_options(desk: Desk, tmp_path: Path) -> None:
    """A job with limits gets its directory and secrets, prints any character, and keeps its exit status."""
    (tmp_path / "secret").write_bytes("雪\r\n".encode())
    result = await run_job(
        desk,
        "import os, sys; print(os.getcwd(), os.environ['KEY'], file=sys.stderr); sys.exit(3)",
        working_directory=str(tmp_path),
        secret_files={"KEY": str(tmp_path / "secret")},
        memory_bytes_max=8 << 30,
        cpu_s_max=3_600,
    )
    assert (result.exit_status, result.output.decode().strip()) == (3, f"{tmp_path} 雪")


@needs_real_windows
@pytest.mark.parametrize("source", ["bytearray(1 << 30)", "while True: pass"])
async def test_limits_are_enforced(desk: Desk, source: str) -> None:
    """A run fails when it exceeds its memory or CPU time."""
    assert (await run_job(desk, source, memory_bytes_max=200 << 20, cpu_s_max=1)).state == FAILED


async def test_a_crash_is_reported_and_leaves_no_orphan(desk: Desk) -> None:
    """The status of an access violation fits the report, and a child without the run id is killed too."""
    result = await run_job(desk, START_UNMARKED_CHILD + "os._exit(0xC0000005 - 2**32)")
    assert (result.state, result.reason) == (FAILED, "exit status 0xC0000005")
    wait_gone(int(result.output.split()[1]))


async def test_stopping_a_handler_kills_its_tree() -> None:
    """The limits and the stop apply to the interpreter itself, not to its launcher."""
    run = await RunProcess.start(TREE, os.environ, "stopped", output := Output())
    main, child = map(int, (await output.get()).split())
    assert run.process_id == main
    limit_process(run, "w1", cpu_cores=1, memory_gb=4)
    assert list(await asyncio.gather(run.wait(), run.stop(600))) == [137, 137]
    wait_gone(child)


async def test_the_watchdog_kills_the_runs_of_a_hung_agent() -> None:
    """The lease expires while the agent's pipe is still open."""
    watchdog = Watchdog(0.1)
    watchdog.start()
    watchdog.begin("hung")
    run = await RunProcess.start(TREE, os.environ, "hung", output := Output())
    child = int((await output.get()).split()[1])
    watchdog.set_lease_end(SystemClock().monotonic())
    await asyncio.to_thread(wait_gone, child)
    assert await run.wait() == 137
    watchdog.end("hung")
    await watchdog.stop()


def test_runs_die_with_their_agent() -> None:
    """No watchdog is needed."""
    with subprocess.Popen([sys.executable, "-c", AGENT], stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        main, child = map(int, agent.stdout.readline().split())
        agent.kill()
    wait_gone(main)
    wait_gone(child)


def test_signals_reach_the_interpreter_behind_a_launcher() -> None:
    """Each signal calls the handler, and none kills the process."""
    with subprocess.Popen([sys.executable, "-u", "-c", LISTENER], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        for number in (1, 15, 15):
            signals.send(process.pid, number)
            assert process.stdout.readline() == f"{number}\n"
    assert process.returncode == 0
