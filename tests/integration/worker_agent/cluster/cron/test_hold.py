"""A command's process is set up before it is due, and runs the command only if it is released. Real processes."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import psutil
import pytest

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model import ManualClock, Monotonic
from coordinator.common.runtime.processes import is_alive
from tests.integration.worker_agent.cluster.cron.test_launcher import (
    FAILED,
    SETTINGS,
    SUCCEEDED,
    Desk,
    find_with_token,
    order_of,
)
from tests.integration.worker_agent.cluster.cron.test_launcher_stops import CANCELLED, printed, stop_of, until_idle
from tests.support.waiting import WAIT_S, eventually
from worker_agent.cluster.cron.command import token_of
from worker_agent.cluster.cron.launcher import Launcher

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the state of processes from /proc")

LEAD_S = 0.05
"""The launcher's clock is manual, so a launch is due only once the test has advanced it by this much."""
HOST = """
import asyncio, pathlib, sys
from tests.integration.worker_agent.cluster.cron.test_hold import hold_forever
asyncio.run(hold_forever(pathlib.Path(sys.argv[1])))
"""


def early(directory: Path, script: str = "touch ran") -> session_pb2.LaunchDispatch:
    """Return an early dispatch. Its working directory makes it start through the same setup as a confined job."""
    at = crc32(bytes(directory))  # Processes are found by their token, so no other test may have it.
    order = order_of("sh", "-c", script, at=at, working_directory=str(directory))
    order.start_in_ms = round(LEAD_S * 1_000)
    return order


def has_run(directory: Path) -> bool:
    return (directory / "ran").exists()


async def held_process(order: session_pb2.LaunchDispatch) -> psutil.Process:
    """Wait until the launch has a process that has finished its setup."""
    await eventually("a process", lambda: find_with_token(token_of(order.launch)))
    [process] = find_with_token(token_of(order.launch))
    await eventually("the end of its setup", lambda: process.status() == psutil.STATUS_SLEEPING)
    return process


async def hold_forever(directory: Path) -> None:
    """Hold a process under a lease that does not end, so that the watchdog leaves it alone."""
    desk = Desk(directory)
    await desk.launcher.start()
    desk.launcher.set_lease_end(Monotonic(1e12))
    await desk.launcher.launch(early(directory))
    await asyncio.Event().wait()


async def test_the_held_process_runs_the_command_when_it_is_due(desk: Desk, tmp_path: Path) -> None:
    """Until then nothing is reported. The start time is that of the release, and the command has no input."""
    order = early(tmp_path, "touch ran; echo $$; readlink /proc/self/fd/0")
    await desk.launcher.launch(order)
    process = await held_process(order)
    assert (desk.reports, has_run(tmp_path)) == ([], False)
    desk.clock.advance(LEAD_S)
    result = await desk.final(order)
    assert (result.state, result.output) == (SUCCEEDED, f"{process.pid}\n/dev/null\n".encode())
    assert result.started_unix_ms == desk.clock.wall_ms()


@pytest.mark.parametrize("only_if_pending", [False, True], ids=["deleted or paused", "changed or moved"])
async def test_a_stopped_launch_never_runs(desk: Desk, tmp_path: Path, only_if_pending: bool) -> None:
    """The stop wins even if the launch becomes due at the same moment."""
    order = early(tmp_path)
    await desk.launcher.launch(order)
    process = await held_process(order)
    stop = stop_of(order)
    stop.only_if_pending = only_if_pending
    desk.clock.advance(LEAD_S)
    await desk.launcher.stop_launch(stop)
    result = await desk.final(order)
    assert (result.state, result.started_unix_ms) == (CANCELLED, 0)
    assert (is_alive(process), has_run(tmp_path)) == (False, False)


async def test_a_recall_of_a_dispatch_that_has_not_arrived_is_answered(desk: Desk, tmp_path: Path) -> None:
    """The leader does not repeat the dispatch of a paused job, so only this report ends the launch."""
    order = early(tmp_path)
    recall = stop_of(order)
    recall.only_if_pending = True
    await desk.launcher.stop_launch(recall)
    assert (await desk.final(order)).state == CANCELLED
    await desk.launcher.launch(order)
    assert desk.launcher.running == 0


async def test_a_recall_of_an_aborted_run_reports_its_loss(desk: Desk, tmp_path: Path) -> None:
    """A cancellation would tell the leader that it has never started."""
    order = early(tmp_path, "echo started; sleep 600")
    await desk.launcher.launch(order)
    desk.clock.advance(LEAD_S)
    await printed(desk, order, b"started")
    desk.launcher.end_lease("the session lease ended")
    await until_idle(desk.launcher)
    recall = stop_of(order)
    recall.only_if_pending = True
    await desk.launcher.stop_launch(recall)
    assert [report.state for report in desk.reports[-1:]] == [types_pb2.LAUNCH_STATE_LOST]


async def test_a_recall_leaves_a_started_command_alone(desk: Desk, tmp_path: Path) -> None:
    """Otherwise an edit could kill a run halfway, and the leader would start it again."""
    order = early(tmp_path, "echo started; until [ -e go ]; do sleep 0.01; done")
    await desk.launcher.launch(order)
    desk.clock.advance(LEAD_S)
    await printed(desk, order, b"started")
    recall = stop_of(order)
    recall.only_if_pending = True
    await desk.launcher.stop_launch(recall)
    (tmp_path / "go").touch()
    assert (await desk.final(order)).state == SUCCEEDED


@pytest.mark.parametrize("is_told", [True, False])
async def test_a_held_process_never_runs_without_the_lease(tmp_path: Path, is_told: bool) -> None:
    """That also holds for an agent that was stalled, and has not yet been told that the lease has ended."""
    has_lease = True
    clock = ManualClock()
    reports: list[session_pb2.LaunchReport] = []
    launcher = Launcher(tmp_path, SETTINGS, "w1", clock, reports.append, has_lease=lambda: has_lease)
    await launcher.start()
    try:
        order = early(tmp_path)
        await launcher.launch(order)
        process = await held_process(order)
        if is_told:
            launcher.end_lease("the session lease ended")
        else:
            has_lease = False
        clock.advance(LEAD_S)
        await until_idle(launcher)
        assert [report.decline for report in reports] == [session_pb2.LAUNCH_DECLINE_BUSY]
        assert (is_alive(process), has_run(tmp_path)) == (False, False)
    finally:
        await launcher.stop(0.1)


async def test_a_stopping_agent_declines_a_held_launch(desk: Desk, tmp_path: Path) -> None:
    """Another worker can then run it."""
    order = early(tmp_path)
    await desk.launcher.launch(order)
    process = await held_process(order)
    await desk.launcher.drain(WAIT_S)
    assert [report.decline for report in desk.reports] == [session_pb2.LAUNCH_DECLINE_BUSY]
    assert (is_alive(process), has_run(tmp_path)) == (False, False)


@pytest.mark.full
async def test_a_held_process_exits_when_its_agent_is_killed(tmp_path: Path) -> None:
    """It needs neither the watchdog nor the next agent for that."""
    agent = await asyncio.create_subprocess_exec(sys.executable, "-c", HOST, str(tmp_path))
    children: list[psutil.Process] = []
    try:
        process = await held_process(early(tmp_path))
        children = psutil.Process(agent.pid).children()
        agent.kill()
        await eventually("the held process exits", lambda: not is_alive(process))
        assert not has_run(tmp_path)
    finally:
        with suppress(ProcessLookupError):
            agent.kill()
        await agent.wait()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()


async def test_a_process_that_dies_while_it_is_held_fails_its_launch(desk: Desk, tmp_path: Path) -> None:
    """The launch does not wait for it."""
    order = early(tmp_path)
    await desk.launcher.launch(order)
    process = await held_process(order)
    process.kill()
    await eventually("it has exited", lambda: not is_alive(process))
    desk.clock.advance(LEAD_S)
    result = await desk.final(order)
    assert (result.state, result.reason) == (FAILED, "ended by SIGKILL")


async def test_the_working_directory_is_entered_when_the_launch_is_due(desk: Desk, tmp_path: Path) -> None:
    """One that is created or replaced during the hold is used."""
    order = early(tmp_path / "new")
    await desk.launcher.launch(order)
    await held_process(order)
    (tmp_path / "new").mkdir()
    desk.clock.advance(LEAD_S)
    assert (await desk.final(order)).state == SUCCEEDED
    assert has_run(tmp_path / "new")
