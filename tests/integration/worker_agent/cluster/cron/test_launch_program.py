"""Launches whose program cannot be reached: declined, while everything else in the agent goes on."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from asyncio.subprocess import PIPE
from pathlib import Path

import psutil
import pytest

from coordinator.api.v1 import session_pb2
from tests.integration.worker_agent.cluster.cron.test_launcher import SUCCEEDED, Desk, has_declined, order_of
from tests.support.waiting import WAIT_S
from worker_agent.base.process import finder
from worker_agent.cluster.cron import program_check
from worker_agent.cluster.cron.program_check import find, read_program

HOLD = """
import fcntl, os, signal, sys
signal.signal(signal.SIGIO, signal.SIG_IGN)
fcntl.fcntl(os.open(sys.argv[1], os.O_RDONLY), fcntl.F_SETLEASE, fcntl.F_WRLCK)
print("held", flush=True)
sys.stdin.read()
"""
"""Has whoever opens a file wait, as on a mount that hangs: for 45 s, unless this process ends before."""


@pytest.mark.skipif(sys.platform != "linux", reason="needs leases of files")
async def test_hanging_program_lookup_is_declined_and_blocks_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its start would hold up the event loop, and with it the session and all shards. Once it answers again it runs."""
    monkeypatch.setattr(program_check, "CHECK_TIMEOUT_S", 0.1)
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    desk = Desk(tmp_path / "data")
    await desk.launcher.start()
    holder = await asyncio.create_subprocess_exec(sys.executable, "-c", HOLD, program, stdin=PIPE, stdout=PIPE)
    assert holder.stdout is not None
    assert await holder.stdout.readline() == b"held\n"
    for at in (1, 2, 3):
        order = order_of(str(program), at=at)
        await desk.launcher.launch(order)
        answer = await asyncio.wait_for(desk.final(order), WAIT_S)
        assert has_declined(answer, session_pb2.LAUNCH_DECLINE_BUSY)
        assert answer.reason == f"timed out reading program {str(program)!r}: check the disk or mount"
    touching = [thread for thread in threading.enumerate() if thread.name == f"check {program}"]
    assert len(touching) == 1, "however many launches there are"
    hanging = desk.launcher._programs.check(order.spec)
    await holder.communicate(b"")
    await asyncio.wait_for(hanging.done.wait(), WAIT_S)
    order = order_of(str(program), at=4)
    await desk.launcher.launch(order)
    assert (await desk.final(order)).state == SUCCEEDED
    await desk.launcher.stop()


def test_script_interpreter_is_also_preloaded(tmp_path: Path) -> None:
    """The system opens it while the agent stands still, so a thread has to reach it before."""
    script, other = tmp_path / "script", tmp_path / "other"
    script.write_text(f"#!{other} -x\n")
    other.write_text(f"#! {tmp_path}/away/python\n")
    with pytest.raises(FileNotFoundError, match="away/python"):
        read_program(str(script))
    other.write_text(f"#!{script}\n")
    read_program(str(script))


def test_unkillable_run_does_not_block_the_agent(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A run that hangs in the kernel ends when that lets it; a new agent says so and goes on."""
    monkeypatch.setattr(finder, "find_runs", lambda run_ids: [psutil.Process()])
    monkeypatch.setattr(finder, "signal_all", lambda processes, action: None)
    monkeypatch.setattr(finder, "KILL_S_MAX", 0.0)
    assert finder.kill_runs({"run"}) == 1
    assert f"cannot be killed: {os.getpid()}" in caplog.text


def test_program_lookup_matches_exec(tmp_path: Path) -> None:
    """In the PATH of the job, up to the first file that can be executed; a name with a folder is taken as it is."""
    for folder, mode in (("first", 0o644), ("second", 0o755), ("third", 0o755)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "program").touch(mode)
    path = os.pathsep.join(str(tmp_path / folder) for folder in ("none", "first", "second", "third"))
    found = str(tmp_path / "second" / "program")
    assert [find("program", path), find(found, None), find("nowhere", path)] == [found, found, ""]
