"""What is left of an agent that was killed: its runs until the lease ends, and then nothing. Real processes."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from coordinator.common.model.clock import NO_LEASE, monotonic_s
from coordinator.common.runtime.processes import is_alive
from tests.integration.worker_agent.cluster.cron.test_launcher import Desk, find_with_token, script
from tests.support.faults.freezing import freeze
from tests.support.waiting import WAIT_S
from worker_agent.base.process import watchdog, watchdog_main
from worker_agent.base.process.child import RunProcess
from worker_agent.base.process.finder import wait_for_exit
from worker_agent.base.process.watchdog import Watchdog
from worker_agent.base.process.watchdog_main import AgentState
from worker_agent.cluster.cron.command import token_of

LEASE_S = 3.0
GRACE_S = 0.3
SLEEPER = [sys.executable, "-S", "-c", "import os, time; os.write(1, b'up'); time.sleep(600)"]


@dataclass(frozen=True, slots=True)
class Host:
    """A process with a launcher in it, and what belongs to it."""

    process: asyncio.subprocess.Process
    run: psutil.Process
    child: psutil.Process
    watchdog: psutil.Process
    lease_end_s: float

    async def until_all_ended(self) -> float:
        """When the run with its child and the watchdog were gone."""
        async with asyncio.timeout(LEASE_S + WAIT_S):
            await asyncio.gather(*(wait_for_exit(it) for it in (self.run, self.child)))
            ended_s = monotonic_s()
            await wait_for_exit(self.watchdog)
        return ended_s


@asynccontextmanager
async def host(
    directory: Path, lease_s: float = LEASE_S, grace_s: float = GRACE_S, timeout_without_lease_s: float = 0.0
) -> AsyncIterator[Host]:
    """One that runs, in a process group of its own; what it leaves in spite of all is killed."""
    arguments = (directory, lease_s, grace_s, timeout_without_lease_s)
    command = [sys.executable, "-m", "tests.support.launcher_host", *map(str, arguments)]
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, start_new_session=True)
    assert process.stdout is not None
    said = (await asyncio.wait_for(process.stdout.readline(), WAIT_S)).split()
    numbers = [psutil.Process(int(number)) for number in said[:3]]
    try:
        yield Host(process, numbers[0], numbers[1], numbers[2], float(said[3]))
    finally:
        for left in numbers:
            with suppress(psutil.NoSuchProcess):
                left.kill()
        if process.returncode is None:
            process.kill()
        await process.wait()


posix_only = pytest.mark.skipif(os.name != "posix", reason="process groups")


@pytest.mark.full
@posix_only
@pytest.mark.parametrize("is_group_killed", [False, True])
async def test_runs_of_a_killed_agent_end_with_its_lease(tmp_path: Path, is_group_killed: bool) -> None:
    """After kill -9, of the agent or of its group, the run with its child goes on to the lease's end, not beyond."""
    async with host(tmp_path) as it:
        if is_group_killed:
            os.killpg(it.process.pid, signal.SIGKILL)
        else:
            it.process.kill()
        ended_s = await it.until_all_ended()
    assert it.lease_end_s < ended_s < it.lease_end_s + GRACE_S + WAIT_S


@pytest.mark.full
async def test_without_a_lease_the_runs_of_a_killed_agent_end_at_once(tmp_path: Path) -> None:
    """An agent whose lease is over, or was given back, leaves nothing to wait for."""
    async with host(tmp_path, lease_s=-math.inf, grace_s=0.0) as it:
        it.process.kill()
        await it.until_all_ended()


async def test_an_agent_that_stops_leaves_no_watchdog(tmp_path: Path) -> None:
    """After the goodbye the watchdog ends at once, whatever is left of the lease."""
    async with host(tmp_path, lease_s=60.0) as it:
        assert it.process.stdin is not None
        it.process.stdin.write(b"\n")
        await asyncio.wait_for(it.process.wait(), WAIT_S)
        assert not await asyncio.to_thread(_any_lives, it)


def _any_lives(it: Host) -> bool:
    return any(is_alive(left) for left in (it.run, it.child, it.watchdog))


@pytest.mark.full
async def test_the_next_agent_ends_the_runs_itself(tmp_path: Path) -> None:
    """An agent that is back within the lease kills what the former left; its own runs are not the old watchdog's."""
    async with host(tmp_path) as it:
        it.process.kill()
        await it.process.wait()
        desk = Desk(tmp_path)
        await desk.launcher.start()
        assert not is_alive(it.run)
        assert monotonic_s() < it.lease_end_s, "the machine is too slow for this test"
        order = script("import time; time.sleep(600)", at=1)
        await desk.launcher.launch(order)
        await desk.running(order)
        async with asyncio.timeout(LEASE_S + WAIT_S):
            await wait_for_exit(it.watchdog)
        assert len(await asyncio.to_thread(find_with_token, token_of(order.launch))) == 1
        await desk.launcher.stop(0.0)


class _Printed:
    """Knows when something was printed."""

    def __init__(self) -> None:
        self.seen = asyncio.Event()

    def feed(self, data: bytes) -> None:
        self.seen.set()


async def test_replacement_watchdog_receives_the_full_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """What was told to one that was killed is told to the next, which acts on it when the agent is gone."""
    monkeypatch.setattr(watchdog, "RESTART_S", 0.0)
    guard = Watchdog(0.0)
    guard.start()
    first = await _other_than(guard, None)
    guard.set_lease_end(NO_LEASE)
    guard.begin("of-the-first")
    guard.begin("ended")
    guard.end("ended")
    psutil.Process(first).kill()
    await _other_than(guard, first)
    runs = {}
    for run_id in ("of-the-first", "ended", "of-the-second"):
        printed = _Printed()
        runs[run_id] = await RunProcess.start(SLEEPER, dict(os.environ), run_id, printed)
        await asyncio.wait_for(printed.seen.wait(), WAIT_S)
    guard.begin("of-the-second")
    await guard.stop()
    statuses = [await asyncio.wait_for(runs[name].wait(), WAIT_S) for name in ("of-the-first", "of-the-second")]
    assert statuses == [-signal.SIGTERM, -signal.SIGTERM] or os.name != "posix"
    assert await runs["ended"].stop(0.0) != 0


async def _other_than(guard: Watchdog, process_id: int | None) -> int:
    """Waits until it has a process, and another one than that."""
    async with asyncio.timeout(WAIT_S):
        while guard.process_id in (None, process_id):  # noqa: ASYNC110 - the agent itself never waits for it.
            await asyncio.sleep(0.01)
    assert guard.process_id is not None
    return guard.process_id


def test_watchdog_uses_the_latest_complete_message() -> None:
    """The latest lease counts; a line that was cut short by the end of the agent says nothing."""
    reader, writer = os.pipe()
    os.write(writer, b"lease -inf\nbegin a\nbegin b\nend a\nlease 12.5\nend c\nbye")
    os.close(writer)
    agent_state = watchdog_main.listen(reader, 0.0)
    os.close(reader)
    assert (agent_state.runs, agent_state.lease_until_s, agent_state.is_shut_down) == ({"b"}, 12.5, False)
    agent_state.apply(b"bye")
    assert agent_state.is_shut_down


def test_agent_is_considered_stalled_after_lease_expiry() -> None:
    """A little after the end of a lease under which something runs, once for each lease; never without one."""
    agent_state = AgentState()
    agent_state.apply(b"lease 100.0")
    assert agent_state.hung_in_s(99.0, 0.5) == math.inf, "nothing runs"
    agent_state.apply(b"begin a")
    assert agent_state.hung_in_s(99.0, 0.5) == 1.5
    assert agent_state.take_expired(100.0) == {"a"}
    assert agent_state.hung_in_s(200.0, 0.5) == math.inf, "it was acted on"
    agent_state.apply(b"lease 300.0")
    assert agent_state.hung_in_s(299.0, 0.5) == 1.5
    agent_state.apply(b"lease -inf")
    assert agent_state.hung_in_s(400.0, 0.5) == math.inf, "it was given back"


@pytest.mark.full
@posix_only
async def test_runs_of_a_stalled_agent_end_with_its_lease(tmp_path: Path) -> None:
    """SIGSTOP, not kill -9: the run with its child ends all the same, before the leader gives it to others."""
    async with host(tmp_path) as it:
        freeze(it.process.pid)
        try:
            async with asyncio.timeout(LEASE_S + WAIT_S):
                await asyncio.gather(*(wait_for_exit(each) for each in (it.run, it.child)))
            assert monotonic_s() > it.lease_end_s
            assert is_alive(it.watchdog), "the agent may go on"
        finally:
            os.kill(it.process.pid, signal.SIGCONT)


@pytest.mark.full
@posix_only
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP] if os.name == "posix" else [])
async def test_a_run_without_a_retry_ends_at_its_timeout_without_its_agent(tmp_path: Path, fault: int) -> None:
    """It outlasts the lease of a dead or stalled agent, but not the time for which the leader waits."""
    timeout_s = 3.0
    began_s = monotonic_s()
    async with host(tmp_path, lease_s=1.0, timeout_without_lease_s=timeout_s) as it:
        it.process.send_signal(fault)
        async with asyncio.timeout(timeout_s + WAIT_S):
            await asyncio.gather(wait_for_exit(it.run), wait_for_exit(it.child))
        assert monotonic_s() > began_s + timeout_s


@pytest.mark.skipif(not watchdog_main.HAS_PROC, reason="other platforms use psutil")
def test_signal_is_sent_without_pidfd_support(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python builds for old systems, such as conda-forge's, lack `os.pidfd_open`."""
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen(SLEEPER, stdout=subprocess.DEVNULL) as process:
        try:
            watchdog_main.send((process.pid, watchdog_main._read_stat(process.pid)[2]), signal.SIGTERM)
            assert process.wait(WAIT_S) == -signal.SIGTERM
        finally:
            process.kill()
