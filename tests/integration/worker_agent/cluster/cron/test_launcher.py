"""The launcher: real processes, real files."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model import ManualClock
from coordinator.common.model.errors import CorruptData
from tests.support.waiting import WAIT_S
from worker_agent.base.process import finder
from worker_agent.base.process.child import RunProcess, has_pidfds
from worker_agent.base.process.finder import SWEEP_S, find_runs
from worker_agent.base.process.restrictions import kernel
from worker_agent.cluster.cron import launch_log as launch_journal
from worker_agent.cluster.cron.command import token_of
from worker_agent.cluster.cron.launch_log import (
    FILE_NAME,
    REPORTS_KEPT,
    TOKENS_KEPT,
    Ack,
    Begin,
    CommitQueue,
    Finish,
    LaunchLog,
)
from worker_agent.cluster.cron.launcher import REPORTED_OUTPUT_BYTES, Launcher
from worker_agent.cluster.cron.run_python import is_well_formed

SUCCEEDED = types_pb2.LAUNCH_STATE_SUCCEEDED
FAILED = types_pb2.LAUNCH_STATE_FAILED
RUNNING = types_pb2.LAUNCH_STATE_RUNNING
TIMED_OUT = types_pb2.LAUNCH_STATE_TIMED_OUT
SETTINGS = WorkerSettings(id="w1", launches_max=4, stop_grace_s=0.3)


class Desk:
    """A launcher with what it reported."""

    def __init__(self, directory: Path, settings: WorkerSettings = SETTINGS) -> None:
        self.directory = directory
        self.reports: list[session_pb2.LaunchReport] = []
        self.clock = ManualClock()
        self._news = asyncio.Event()
        self.launcher = Launcher(directory, settings, "w1", self.clock, self._on_report)

    def _on_report(self, report: session_pb2.LaunchReport) -> None:
        copied = session_pb2.LaunchReport()
        copied.CopyFrom(report)
        self.reports.append(copied)
        self._news.set()

    async def until(self, is_enough: Callable[[list[session_pb2.LaunchReport]], bool]) -> None:
        """Waits for reports."""
        async with asyncio.timeout(WAIT_S):
            while not is_enough(self.reports):
                self._news.clear()
                await self._news.wait()

    async def final(self, order: session_pb2.LaunchDispatch) -> session_pb2.LaunchReport:
        """Waits for the result of an order."""
        token = token_of(order.launch)

        def results(reports: list[session_pb2.LaunchReport]) -> list[session_pb2.LaunchReport]:
            return [report for report in reports if token_of(report) == token and report.state != RUNNING]

        await self.until(lambda reports: bool(results(reports)))
        return results(self.reports)[0]

    async def running(self, order: session_pb2.LaunchDispatch) -> None:
        """Waits until an order runs."""
        token = token_of(order.launch)
        await self.until(lambda reports: any(token_of(r) == token and r.state == RUNNING for r in reports))


class Nowhere:
    """Takes a run's output and forgets it."""

    def feed(self, data: bytes) -> None:
        pass


def order_of(
    *command: str, at: int = 1_767_268_800_000, attempt: int = 1, **spec: object
) -> session_pb2.LaunchDispatch:
    """An order for a command line, or for `python=` a callable."""
    return session_pb2.LaunchDispatch(
        launch=types_pb2.Launch(job_id="tick", scheduled_at_unix_ms=at, attempt=attempt, worker="w1"),
        spec=types_pb2.CronJobSpec(id="tick", command=command, **{"timeout_s": 30.0, **spec}),  # type: ignore[arg-type]
    )


def script(source: str, **fields: object) -> session_pb2.LaunchDispatch:
    """An order for a Python program given as text."""
    return order_of(sys.executable, "-c", source, **fields)  # type: ignore[arg-type]


def ack_of(report: session_pb2.LaunchReport) -> session_pb2.LaunchReportAck:
    """The leader's answer to a report."""
    return session_pb2.LaunchReportAck(
        job_id=report.job_id,
        scheduled_at_unix_ms=report.scheduled_at_unix_ms,
        attempt=report.attempt,
        state=report.state,
    )


# What runs, and how it ends


@pytest.mark.skipif(sys.platform != "linux", reason="priorities are only lowered on Linux")
async def test_a_run_gets_a_lower_priority_when_runs_outnumber_cpus(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So does its session, if the kernel has autogroups."""
    monkeypatch.setattr("worker_agent.cluster.cron.start_limit._cores", lambda: 1)
    await desk.launcher.launch(order_of("sleep", "600", at=1_767_268_700_000))
    is_normal = "[ $(nice) -lt 10 ] || grep -qs 'nice 0' /proc/self/autogroup"
    await desk.launcher.launch(order := order_of("sh", "-c", f"while {is_normal}; do sleep 0.1; done"))
    assert (await desk.final(order)).state == SUCCEEDED


async def test_runs_a_command_and_reports_start_and_result(desk: Desk) -> None:
    """A command's start is reported, then its result with both outputs merged in order."""
    order = script("import os,sys; os.write(1,b'out '); os.write(2,b'err')")
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert [report.state for report in desk.reports] == [RUNNING, SUCCEEDED]
    assert result.output == b"out err"
    assert (result.exit_status, result.reason) == (0, "")
    assert result.started_unix_ms == result.finished_unix_ms == desk.clock.wall_ms()


async def test_environment_identifies_the_launch(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment has the launch's identity and the job's own variables, and not the agent's secrets."""
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "secret")
    monkeypatch.setenv("CLUSTER__DISCOVERY__CONSUL__TOKEN", "secret")
    monkeypatch.setenv("CLUSTER__TASKS__SOURCES__ORDERS__URL", "secret")
    names = "LAUNCH_JOB LAUNCH_SCHEDULED_AT LAUNCH_ATTEMPT LAUNCH_TOKEN LAUNCH_WORKER MINE CONSUL_HTTP_TOKEN"
    names += " CLUSTER__DISCOVERY__CONSUL__TOKEN CLUSTER__TASKS__SOURCES__ORDERS__URL"
    source = f"import os; print([os.environ.get(n) for n in '{names}'.split()])"
    order = script(source, at=1_767_268_800_500, environment={"MINE": "yes"})
    await desk.launcher.launch(order)
    result = await desk.final(order)
    expected = ["tick", "2026-01-01T12:00:00.500Z", "1", "tick/1767268800500/1", "w1", "yes", None, None, None]
    assert result.output.decode().strip() == str(expected)


@pytest.mark.parametrize(
    ("source", "status", "reason"),
    [
        ("raise SystemExit(3)", 3, "exit status 3"),
        pytest.param(
            "import os,signal; os.kill(os.getpid(), signal.SIGKILL)",
            -9,
            "ended by SIGKILL",
            marks=pytest.mark.skipif(os.name != "posix", reason="signals"),
        ),
    ],
)
async def test_failure_reports_the_exit_status_or_signal(desk: Desk, source: str, status: int, reason: str) -> None:
    """Another exit status than 0, or a signal, is a failure that names it."""
    order = script(source)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.exit_status, result.reason) == (FAILED, status, reason)


async def test_a_program_that_cannot_be_started_fails_with_the_reason(desk: Desk) -> None:
    """A missing program is reported as failed, without a start."""
    order = order_of("/nowhere/program")
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert [report.state for report in desk.reports] == [FAILED]
    assert result.exit_status == 127
    assert "could not start '/nowhere/program'" in result.reason


@pytest.mark.skipif(not has_pidfds(), reason="elsewhere nobody can tell whether anything was started")
@pytest.mark.parametrize("number", [errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE])
async def test_a_worker_that_can_start_no_process_declines(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """Nothing of the launch was started, so another worker may have it; one that ran unwatched for a moment failed."""

    def fail(*_: object, **__: object) -> None:
        raise OSError(number, os.strerror(number))

    first, second = script("pass", at=1), script("pass", at=2)
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", fail)
        await desk.launcher.launch(first)
        declined = await desk.final(first)
    assert has_declined(declined, session_pb2.LAUNCH_DECLINE_BUSY)
    assert declined.reason == f"cannot create a process: {os.strerror(number)}"
    monkeypatch.setattr(kernel, "open_pidfd", fail)
    await desk.launcher.launch(second)
    assert (await desk.final(second)).state == FAILED


async def test_a_flood_of_output_neither_blocks_nor_fills_memory(desk: Desk) -> None:
    """A run that prints megabytes ends, and the last bytes are kept."""
    order = script("import sys; sys.stdout.write('x' * 5_000_000 + 'the end')")
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert result.state == SUCCEEDED
    assert len(result.output) == REPORTED_OUTPUT_BYTES
    assert result.output.endswith(b"the end")


async def test_remaining_children_are_killed_when_the_run_ends(desk: Desk) -> None:
    """A run has ended when its own process has; a child that it left is killed, also one that holds the pipe.

    It was let go before; then it ran on beside the next launch, after the lease and the agent, as nobody's.
    """
    child = "import time; time.sleep(600)"
    source = (
        "import subprocess,sys\n"
        f"subprocess.Popen([sys.executable,'-c',{child!r}])\n"
        f"subprocess.Popen([sys.executable,'-c',{child!r}], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)\n"
        "print('done')\n"
    )
    order = script(source)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.output) == (SUCCEEDED, b"done\n")
    await nothing_left(token_of(order.launch))


async def test_child_may_finish_writing_output_after_the_run_ends(desk: Desk) -> None:
    """What the process did not wait for, as a `tee` in a shell's process substitution, still says its last words."""
    child = "import os,sys; sys.stdin.read(); os.write(1, b' late')"
    source = (
        "import os,subprocess,sys\n"
        f"subprocess.Popen([sys.executable,'-c',{child!r}], stdin=subprocess.PIPE)\n"
        "os.write(1, b'early')\n"
    )
    order = script(source)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.output) == (SUCCEEDED, b"early late")


async def test_child_that_left_the_process_group_is_killed_later(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """A child in a session of its own outlives its run by moments; one look finds those of all runs since the last."""
    monkeypatch.setattr(finder, "SWEEP_S", 0.2)
    child = "import time; time.sleep(600)"
    source = (
        "import subprocess,sys\n"
        f"c=subprocess.Popen([sys.executable,'-c',{child!r}], start_new_session=True, stdout=subprocess.DEVNULL,"
        " stderr=subprocess.DEVNULL)\n"
        "print(c.pid)\n"
    )
    orders = [script(source, at=at) for at in (1, 2)]
    left = []
    for order in orders:
        await desk.launcher.launch(order)
    for order in orders:
        result = await desk.final(order)
        assert result.state == SUCCEEDED
        with contextlib.suppress(psutil.NoSuchProcess):
            left.append(psutil.Process(int(result.output)))
    async with asyncio.timeout(WAIT_S):
        await asyncio.gather(*(finder.wait_for_exit(process) for process in left))


async def test_agent_stop_kills_leftovers_of_ended_runs(tmp_path: Path) -> None:
    """With the agent everything ends at once, whenever the next look would have been."""
    desk = Desk(tmp_path)
    await desk.launcher.start()
    child = "import time; time.sleep(600)"
    popen = f"subprocess.Popen([sys.executable,'-c',{child!r}], start_new_session=True, stdout=subprocess.DEVNULL)"
    order = script(f"import subprocess,sys; {popen}")
    await desk.launcher.launch(order)
    assert (await desk.final(order)).state == SUCCEEDED
    await desk.launcher.stop(0.0)
    await nothing_left(token_of(order.launch))


async def nothing_left(token: str) -> None:
    """Returns once no process of a launch lives; what was killed takes a moment to die.

    Less than the search for what got away, which would kill it too.
    """
    async with asyncio.timeout(SWEEP_S / 5):
        while await asyncio.to_thread(find_with_token, token):  # noqa: ASYNC110 - nobody tells of a death
            await asyncio.sleep(0.02)


def find_with_token(token: str) -> list[psutil.Process]:
    """Living processes of a launch, by the environment that they inherited; none of tests that run beside this one."""
    beside = {process.pid for process in psutil.Process(os.getppid()).children()} - {os.getpid()}
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("LAUNCH_TOKEN") != token or process.status() == psutil.STATUS_ZOMBIE:
                continue
            if beside.isdisjoint(parent.pid for parent in process.parents()):
                found.append(process)
        except psutil.Error, OSError:
            continue
    return found


async def test_leftover_child_does_not_time_out_a_finished_run(desk: Desk) -> None:
    """A run whose child still holds its output when the timeout comes has ended by itself, with its own status."""
    order = order_of("/bin/sh", "-c", "sleep 60 & exit 0", timeout_s=0.5)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.exit_status) == (SUCCEEDED, 0)


async def test_a_timeout_ends_the_whole_tree(desk: Desk) -> None:
    """After the timeout the run is asked to end, then killed with its children, and what it printed is kept."""
    child = (
        "import signal,time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('child', flush=True); time.sleep(600)"
    )
    source = (
        "import signal,subprocess,sys,time\n"
        "signal.signal(signal.SIGTERM, lambda *_: print('asked', flush=True))\n"
        f"subprocess.Popen([sys.executable,'-c',{child!r}])\n"
        "while True: time.sleep(1)\n"
    )
    order = script(source, timeout_s=1.5)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.reason) == (TIMED_OUT, "stopped after its timeout of 1.5 s")
    assert sorted(result.output.split()) == [b"asked", b"child"]
    await nothing_left(token_of(order.launch))


# Python callables


@pytest.mark.parametrize(
    ("target", "output"),
    [
        ("with_context", "tick 2026-01-01T12:00:00Z 1 tick/1767268800000/1 w1"),
        ("without_context", "plain tick/1767268800000/1"),
        ("asynchronous", "async tick"),
        ("affirming", ""),
    ],
)
async def test_runs_python_callables(desk: Desk, target: str, output: str) -> None:
    """A callable gets the context when it requires one; an async one is run to its end."""
    order = order_of(python=f"tests.support.launch_targets:{target}")
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert result.state == SUCCEEDED, result
    assert result.output.decode().strip() == output


@pytest.mark.parametrize(
    ("target", "status", "words"),
    [
        ("tests.support.launch_targets:failing", 1, b"RuntimeError: the loop broke"),
        ("tests.support.launch_targets:with_default", 3, b"arguments []"),
        ("tests.support.launch_targets:counting", 1, b""),
        ("tests.support.launch_targets:missing", 2, b"has no 'missing'"),
        ("tests.support.launch_targets:NOT_CALLABLE", 2, b"not callable: its type is int"),
        ("tests.no_such_module:run", 2, b"there is no module 'tests.no_such_module'"),
        ("not a target", 2, b"not of the form package.module:function"),
    ],
)
async def test_python_failures_are_reported(desk: Desk, target: str, status: int, words: bytes) -> None:
    """An exception ends with its traceback and status 1; a returned status is kept; what is not there has status 2."""
    order = order_of(python=target)
    await desk.launcher.launch(order)
    result = await desk.final(order)
    assert (result.state, result.exit_status) == (FAILED, status)
    assert words in result.output


def test_python_target_syntax_is_validated() -> None:
    """`package.module:function` is recognised, attributes of classes too, and nothing else."""
    assert is_well_formed("a.b:c")
    assert is_well_formed("a:C.method")
    assert not any(is_well_formed(bad) for bad in ("", "a", "a:", ":b", "a b:c", "a:b:c", "a.:b", "1a:b"))


# Once


async def test_a_token_starts_once(desk: Desk, tmp_path: Path) -> None:
    """An order that comes again, while it runs or afterwards, is answered with what is known, and runs nothing."""
    witness = tmp_path / "witness"
    order = script(f"open({str(witness)!r},'a').write('x')")
    await asyncio.gather(*(desk.launcher.launch(order) for _ in range(3)))
    await desk.final(order)
    count = len(desk.reports)
    await desk.launcher.launch(order)
    assert [report.state for report in desk.reports[count:]] == [SUCCEEDED]
    assert witness.read_text() == "x"
    second_attempt = session_pb2.LaunchDispatch()
    second_attempt.CopyFrom(order)
    second_attempt.launch.attempt = 2
    await desk.launcher.launch(second_attempt)
    await desk.final(second_attempt)
    assert witness.read_text() == "xx"


async def test_a_result_survives_a_restart_until_its_ack(tmp_path: Path) -> None:
    """A result without an ack is pending in the next agent too; with one it is known, without what was printed."""
    order = script("print('kept')")
    first = Desk(tmp_path)
    await first.launcher.start()
    await first.launcher.launch(order)
    result = await first.final(order)
    await first.launcher.stop()

    second = Desk(tmp_path)
    await second.launcher.start()
    assert second.launcher.pending_reports() == [result]
    await second.launcher.on_ack(ack_of(result))
    assert second.launcher.pending_reports() == []
    await second.launcher.stop()

    third = Desk(tmp_path)
    await third.launcher.start()
    assert third.launcher.pending_reports() == []
    await third.launcher.launch(order)
    result.ClearField("output")
    assert third.reports == [result]
    await third.launcher.stop()


async def test_a_run_that_outlives_its_agent_is_ended_and_never_started_again(tmp_path: Path) -> None:
    """What an agent that died left running is killed by the next one, which does not repeat it, and says so."""
    order = script("import time; time.sleep(600)")
    token = token_of(order.launch)
    launch_log = await asyncio.to_thread(LaunchLog, tmp_path)
    await asyncio.to_thread(launch_log.write, [Begin(token, "run-of-a-dead-agent")])
    launch_log.close()
    process = await RunProcess.start(order.spec.command, dict(os.environ), "run-of-a-dead-agent", Nowhere())
    async with asyncio.timeout(WAIT_S):  # Its environment can be read a moment after it was started.
        while not await asyncio.to_thread(find_runs, {"run-of-a-dead-agent"}):
            pass

    desk = Desk(tmp_path)
    await desk.launcher.start()
    assert await asyncio.to_thread(find_runs, {"run-of-a-dead-agent"}) == []
    await process.wait()
    assert desk.launcher.pending_reports() == []
    await desk.launcher.launch(order)
    assert [report.state for report in desk.reports] == [types_pb2.LAUNCH_STATE_LOST]
    assert desk.launcher.running == 0
    await desk.launcher.stop()


async def test_running_launches_are_reported_to_a_new_leader(desk: Desk) -> None:
    """What runs is pending as RUNNING, also after an ack for its start; its end replaces that."""
    order = script("import sys; sys.stdin.read(); import time; time.sleep(600)", timeout_s=600.0)
    await desk.launcher.launch(order)
    await desk.running(order)
    await desk.launcher.on_ack(ack_of(desk.reports[0]))
    assert [report.state for report in desk.launcher.pending_reports()] == [RUNNING]
    assert desk.launcher.running == 1


async def test_a_shutdown_stops_a_run_that_outlasts_its_grace(desk: Desk) -> None:
    """The run is reported as lost, with the cause, and leaves no process."""
    order = script("import time; time.sleep(600)")
    await desk.launcher.launch(order)
    await desk.running(order)
    await desk.launcher.drain(0.01)
    assert desk.launcher.running == 1
    await desk.launcher.stop_all(0.2)
    assert desk.launcher.running == 0
    result = await desk.final(order)
    assert (result.state, result.reason) == (types_pb2.LAUNCH_STATE_LOST, "stopped by a shutdown of w1")
    await nothing_left(token_of(order.launch))


# Many


def has_declined(report: session_pb2.LaunchReport, decline: session_pb2.LaunchDecline.ValueType) -> bool:
    """True for a report that declines an order so, and says nothing of a run."""
    return (report.decline, report.state, report.started_unix_ms) == (decline, 0, 0) and bool(report.reason)


async def test_dispatch_over_the_limit_is_declined_at_once(tmp_path: Path) -> None:
    """Without a free slot an order is declined and never starts, in this process or the next; other orders go on."""
    desk = Desk(tmp_path / "launch_log", replace(SETTINGS, launches_max=1))
    await desk.launcher.start()
    assert desk.launcher.slots_free == 1
    gate, witness = tmp_path / "gate", tmp_path / "witness"
    first = script(f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)", at=1)
    second = script(f"open({str(witness)!r},'a').write('x')", at=2)
    await desk.launcher.launch(first)
    assert desk.launcher.slots_free == 0
    await desk.launcher.launch(second)
    await desk.launcher.launch(second)
    answer = await desk.final(second)
    assert has_declined(answer, session_pb2.LAUNCH_DECLINE_BUSY)
    assert answer.reason == "all 1 slots are in use"
    assert token_of(answer) in {token_of(token) for token in desk.launcher.known_launches()}
    gate.touch()
    await desk.final(first)
    await desk.launcher.launch(second)
    assert desk.reports[-1] == answer
    await desk.launcher.launch(script("print('third')", at=3))
    assert (await desk.final(script("", at=3))).state == SUCCEEDED
    await desk.launcher.stop()
    again = Desk(tmp_path / "launch_log")
    await again.launcher.start()
    assert answer in again.launcher.pending_reports()
    await again.launcher.launch(second)
    assert again.reports == [answer]
    await again.launcher.on_ack(ack_of(answer))
    assert answer not in again.launcher.pending_reports()
    await again.launcher.launch(second)
    await again.launcher.stop()
    assert not witness.exists()


async def test_dispatches_are_declined_during_shutdown(desk: Desk) -> None:
    """An order that comes after the agent was told to stop goes to another worker without a wait."""
    await desk.launcher.drain(WAIT_S)
    order = script("print('late')")
    await desk.launcher.launch(order)
    answer = await desk.final(order)
    assert has_declined(answer, session_pb2.LAUNCH_DECLINE_BUSY)
    assert (answer.reason, desk.launcher.slots_free) == ("the worker agent is shutting down", 0)


async def test_run_of_a_deleted_job_is_logged_once(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    """Its reports are refused every few seconds; one line says so, and with the refusal of its end it is forgotten."""
    gate = desk.directory / "gate"
    order = script(f"import os,time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)")
    await desk.launcher.launch(order)
    await desk.running(order)
    refusal = ack_of(desk.reports[0])
    refusal.refusal = "unknown launch; it was deleted or pruned from the history"
    for _ in range(5):
        await desk.launcher.on_ack(refusal)
    gate.touch()
    refusal.state = (await desk.final(order)).state
    await desk.launcher.on_ack(refusal)
    assert [record.getMessage() for record in caplog.records if "refused" in record.getMessage()] == [
        f"the report of launch {token_of(order.launch)} was refused: {refusal.refusal};"
        " the run continues, but its result will be ignored"
    ]
    assert desk.launcher.pending_reports() == desk.launcher.known_launches() == []


# The launch log


def test_the_journal_drops_a_torn_tail(tmp_path: Path) -> None:
    """A last line that was cut short announced nothing that had happened, and is dropped."""
    launch_log = LaunchLog(tmp_path)
    launch_log.write([Begin("a/1/1", "r1")])
    launch_log.close()
    with (tmp_path / FILE_NAME).open("ab") as file:
        file.write(b'{"token":"a/2/1","ru')
    launch_log = LaunchLog(tmp_path)
    assert [entry.token for entry in launch_log.unfinished()] == ["a/1/1"]
    assert launch_log.get("a/2/1") is None
    launch_log.close()


@pytest.mark.parametrize("line", [b"{}", b"no json", b'{"token":"b/1/1","report":"%%"}', b'{"token":"x","report":""}'])
def test_the_journal_refuses_corruption(tmp_path: Path, line: bytes) -> None:
    """A complete line that cannot be read stops the agent, with the file and the line."""
    launch_log = LaunchLog(tmp_path)
    launch_log.write([Begin("b/1/1", "r1")])
    launch_log.close()
    with (tmp_path / FILE_NAME).open("ab") as file:
        file.write(line + b"\n")
    with pytest.raises(CorruptData, match=r"launches\.jsonl, line 2"):
        LaunchLog(tmp_path)


def test_the_journal_stays_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Old launches that have ended and were acked are forgotten, results without an ack up to a limit."""
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    launch_log = LaunchLog(tmp_path)
    launch_log.write([Begin("running", "r")])
    for number in range(3 * TOKENS_KEPT):
        token = f"t/{number}/1"
        launch_log.write([Begin(token, "r")])
        launch_log.write([Finish(token, session_pb2.LaunchReport(job_id="t", scheduled_at_unix_ms=number, attempt=1))])
        if number < 2 * TOKENS_KEPT:
            launch_log.write([Ack(token)])
    launch_log.close()
    reopened = LaunchLog(tmp_path)
    assert [entry.token for entry in reopened.unfinished()] == ["running"]
    assert len(reopened.unacked()) <= REPORTS_KEPT
    assert reopened.get("t/0/1") is None
    assert reopened.get(f"t/{3 * TOKENS_KEPT - 1}/1") is not None
    assert (tmp_path / FILE_NAME).stat().st_size < 1_000_000
    reopened.close()


def test_journal_writes_no_records_for_a_dropped_launch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file in which a token ends or is acked that never began there could not be read."""
    monkeypatch.setattr(launch_journal, "TOKENS_KEPT", 2)
    monkeypatch.setattr(launch_journal, "LINES_MAX", 8)
    launch_log = LaunchLog(tmp_path)
    tokens = [f"a/{number}/1" for number in range(10)]
    for token in tokens:
        launch_log.write([Begin(token, "r")])
        assert launch_log.mark_acked(token), "its receipt waits to be written"
    assert launch_log.get(tokens[0]) is None
    launch_log.write([Finish(tokens[0], session_pb2.LaunchReport(job_id="a", attempt=1, state=SUCCEEDED))])
    for token in tokens:
        launch_log.write([Ack(token)])
    launch_log.close()
    LaunchLog(tmp_path).close()


def test_journal_drops_output_after_the_ack(tmp_path: Path) -> None:
    """What the masters have is not carried along: neither in memory nor in the file that is written anew."""
    launch_log = LaunchLog(tmp_path)
    report = session_pb2.LaunchReport(job_id="a", scheduled_at_unix_ms=1, attempt=1, state=SUCCEEDED, output=b"x" * 999)
    launch_log.write([Begin("a/1/1", "r1")])
    launch_log.write([Finish("a/1/1", report)])
    launch_log.write([Ack("a/1/1")])
    launch_log.close()
    LaunchLog(tmp_path).close()
    assert (tmp_path / FILE_NAME).stat().st_size < 400
    launch_log = LaunchLog(tmp_path)
    entry = launch_log.get("a/1/1")
    launch_log.close()
    assert entry is not None
    assert entry.report is not None
    assert (entry.report.state, entry.report.output) == (SUCCEEDED, b"")
    assert len(report.output) == 999, "it may be on its way to a master"


async def test_launches_that_begin_together_share_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While one sync runs, all changes that come wait for the next one together; each is on disk before it returns."""
    launch_log = LaunchLog(tmp_path)
    commits = CommitQueue(launch_log)
    syncs: list[int] = []
    fsync = os.fsync

    def sync(descriptor: int) -> None:
        fsync(descriptor)
        syncs.append((tmp_path / FILE_NAME).read_bytes().count(b"\n"))

    monkeypatch.setattr(os, "fsync", sync)

    async def begin(number: int) -> bool:
        await commits.commit(Begin(f"t/{number}/1", f"r{number}"))
        return syncs[-1] > number

    assert all(await asyncio.gather(*(begin(number) for number in range(100))))
    assert len(syncs) == 1
    commits.mark_acked("t/0/1")
    assert len(launch_log.unfinished()) == 99
    await commits.close()
    assert len(syncs) == 1


async def test_failed_journal_write_has_no_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failed write the token has not begun, and the file is whole again with the next write."""
    launch_log = LaunchLog(tmp_path)
    commits = CommitQueue(launch_log)
    await commits.commit(Begin("a/1/1", "r1"))

    def refuse(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", refuse)
        with pytest.raises(OSError, match="No space left"):
            await commits.commit(Begin("a/2/1", "r2"))
    assert launch_log.get("a/2/1") is None
    await commits.commit(Begin("a/3/1", "r3"))
    await commits.close()
    reopened = LaunchLog(tmp_path)
    assert [entry.token for entry in reopened.unfinished()] == ["a/1/1", "a/3/1"]
    reopened.close()


async def test_the_event_loop_runs_between_process_starts(desk: Desk) -> None:
    """Each start blocks the loop, so launches that are due together start in separate iterations."""
    for number in range(4):
        await desk.launcher.launch(script("pass", at=number * 1_000))
    started = 0
    while started < 4:
        await asyncio.sleep(0)
        before, started = started, sum(report.state == RUNNING for report in desk.reports)
        assert started - before <= 1
