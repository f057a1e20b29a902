"""A daemon starts its processes without running Python code in a forked copy of itself."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.common.runtime.entry_point import new_event_loop
from coordinator.common.runtime.processes import give_to_loop, run_process
from tests.support.waiting import WAIT_S, eventually
from worker_agent.base.process import child
from worker_agent.base.process.watchdog import Watchdog

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")


async def run_to_the_end() -> None:
    command = ["sh", "-c", "cat; echo problem >&2; exit 3"]
    ended = await run_process(command, input_data=b"hello", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert (ended.returncode, ended.stdout, ended.stderr) == (3, b"hello", b"problem\n")


async def start_a_watchdog() -> None:
    watchdog = Watchdog(0.0)
    watchdog.start()
    while watchdog.process_id is None:  # noqa: ASYNC110 - the agent itself never waits for it.
        await asyncio.sleep(0.01)
    process_id = watchdog.process_id
    await watchdog.stop()
    assert not psutil.pid_exists(process_id)


class Output(bytearray):
    def feed(self, data: bytes) -> None:
        self.extend(data)


async def start_a_run() -> None:
    output = Output()
    run = await child.RunProcess.start(["sh", "-c", "echo out; echo err >&2; exit 3"], os.environ, "run", output)
    assert await run.wait() == 3
    assert output == b"out\nerr\n"


@pytest.mark.parametrize("start", [run_to_the_end, start_a_watchdog, start_a_run])
def test_no_fork_handler_runs(start: Callable[[], Coroutine[Any, Any, None]], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "has_pidfds", lambda: False)  # As on macOS.
    forks = []
    os.register_at_fork(before=lambda: forks.append(True))
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(asyncio.wait_for(start(), WAIT_S))
    assert not forks


async def test_a_cancelled_caller_leaves_no_process(tmp_path: Path) -> None:
    pipe = tmp_path / "pid"
    os.mkfifo(pipe)
    command = ["sh", "-c", f"echo $$ > {pipe}; exec sleep 600"]
    caller = asyncio.create_task(run_process(command, input_data=b"", stdout=None, stderr=None))
    process_id = int(await asyncio.to_thread(pipe.read_text))
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    await eventually("the process has gone", lambda: not psutil.pid_exists(process_id))


@pytest.mark.parametrize("loop_factory", [new_event_loop, asyncio.SelectorEventLoop])
def test_a_pipe_of_the_loop_is_closed_exactly_once(loop_factory: Callable[[], asyncio.AbstractEventLoop]) -> None:
    """The reader sees its end. A second close would raise, or take the descriptor from whoever has opened it since."""
    read_end, write_end = os.pipe()
    failed_closes = []

    async def connect_and_close() -> None:
        pipe = give_to_loop(os.fdopen(write_end, "wb", buffering=0))
        close = pipe.close

        def checked_close() -> None:
            try:
                close()
            except OSError as error:
                failed_closes.append(error)

        pipe.close = checked_close  # type: ignore[method-assign]
        transport, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, pipe)
        transport.close()
        assert await asyncio.to_thread(os.read, read_end, 1) == b""

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(asyncio.wait_for(connect_and_close(), WAIT_S))
    os.close(read_end)
    assert not failed_closes
