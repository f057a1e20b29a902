"""Jobs that ask for a folder, a user or limits: real processes, through the launcher."""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coordinator.api.v1 import session_pb2, types_pb2
from tests.integration.worker_agent.cluster.cron.test_launcher import (
    FAILED,
    SETTINGS,
    SUCCEEDED,
    Desk,
    order_of,
    script,
)
from worker_agent.base.process import exec_limited
from worker_agent.base.process.bytecode import BYTECODE_VARIABLE
from worker_agent.base.process.restrictions import kernel
from worker_agent.cluster.cron import command
from worker_agent.cluster.cron.command import build_arguments

pytestmark = pytest.mark.skipif(os.name != "posix", reason="users and limits of POSIX")
needs_root = pytest.mark.skipif(os.name == "posix" and os.geteuid() != 0, reason="only root may act as another user")


@pytest.fixture
async def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Desk]:
    """A launcher that runs, and is stopped at the end."""
    monkeypatch.setattr("worker_agent.cluster.cron.launcher.REPORTED_OUTPUT_BYTES", 4_096)
    desk = Desk(tmp_path / "data", SETTINGS)
    await desk.launcher.start()
    yield desk
    await desk.launcher.stop(0.1)


async def result_of(desk: Desk, order: session_pb2.LaunchDispatch) -> session_pb2.LaunchReport:
    """Runs an order to its end."""
    await desk.launcher.launch(order)
    return await desk.final(order)


def test_job_without_limits_skips_the_wrapper() -> None:
    """Only jobs that ask for something go through process/exec_limited.py."""
    assert build_arguments(types_pb2.CronJobSpec(command=["true", "x"])) == ["true", "x"]
    spec = types_pb2.CronJobSpec(command=["true", "x"], open_files_max=7, working_directory="/tmp")
    assert build_arguments(spec)[-7:] == ["--files", "7", "--directory", "/tmp", "--", "true", "x"]


async def test_a_run_starts_in_its_folder(desk: Desk, tmp_path: Path) -> None:
    """The folder is the run's, for commands and for Python callables, and PWD says so."""
    order = script("import os; print(os.getcwd(), os.environ['PWD'])", working_directory=str(tmp_path))
    result = await result_of(desk, order)
    assert result.output.decode().split() == [str(tmp_path)] * 2
    module = "import os\ndef run(): print(os.getcwd())\n"
    (tmp_path / "in_folder.py").write_text(module, encoding="utf-8")
    order = order_of(python="in_folder:run", at=2, working_directory=str(tmp_path))
    result = await result_of(desk, order)
    assert (result.state, result.output.decode().strip()) == (SUCCEEDED, str(tmp_path))


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"working_directory": "/nowhere"}, "cannot enter working directory '/nowhere': No such file or directory"),
        ({"user": "nobody-of-that-name"}, "there is no user 'nobody-of-that-name' on this machine"),
    ],
)
async def test_setup_failure_gives_a_one_line_error(desk: Desk, fields: dict[str, str], reason: str) -> None:
    """The launch has FAILED with exit status 127, as for a missing program, and one line says what is missing."""
    result = await result_of(desk, order_of("/bin/echo", "never", **fields))  # type: ignore[arg-type]
    assert (result.state, result.exit_status) == (FAILED, 127)
    assert result.reason == f"could not start '/bin/echo': {reason}"
    assert result.output.decode() == f"{result.reason}\n"


async def test_missing_program_is_reported_through_the_wrapper(desk: Desk) -> None:
    """With limits the program is looked for after they are set; the answer is the same."""
    result = await result_of(desk, order_of("/nowhere/program", open_files_max=50))
    assert (result.state, result.exit_status) == (FAILED, 127)
    assert result.reason == "could not start '/nowhere/program': No such file or directory"


HOG = "import sys\nprint('begun', flush=True)\nkept = b'x' * (512 << 20)\nprint('too much')"


async def test_a_memory_limit_stops_a_hog(desk: Desk) -> None:
    """A run that wants more memory than its limit does not get it, nor do its children; without a limit it does."""
    result = await result_of(desk, script(HOG, memory_bytes_max=200 << 20))
    assert result.state == FAILED
    assert b"MemoryError" in result.output
    assert b"too much" not in result.output
    child = f"import subprocess,sys; sys.exit(subprocess.call([sys.executable, '-c', {HOG!r}]))"
    result = await result_of(desk, script(child, at=2, memory_bytes_max=200 << 20))
    assert (result.state, b"too much" in result.output) == (FAILED, False)
    result = await result_of(desk, script(HOG.replace("512", "300"), at=3, memory_bytes_max=2 << 30))
    assert (result.state, b"too much" in result.output) == (SUCCEEDED, True)


async def test_a_cpu_limit_stops_a_run_that_computes(desk: Desk) -> None:
    """At the end of its CPU time a run is ended by the system."""
    result = await result_of(desk, script("while True: pass", cpu_s_max=0.5))
    assert (result.state, result.reason) == (FAILED, "ended by SIGXCPU")


async def test_open_files_are_limited(desk: Desk) -> None:
    """A run gets no more files than its limit."""
    result = await result_of(desk, script("import os\nwhile True: os.dup(1)", open_files_max=20))
    assert result.state == FAILED
    assert b"Too many open files" in result.output


@needs_root
async def test_run_executes_as_the_configured_user(desk: Desk) -> None:
    """User, group and groups are the user's, HOME too, and there is no way back; the job's own variables stay."""
    nobody = pwd.getpwnam("nobody")
    source = "id -u; id -g; id -G; echo $HOME $USER $MINE $LAUNCH_TOKEN; cd /root && echo root"
    result = await result_of(desk, order_of("/bin/sh", "-c", source, user="nobody", environment={"MINE": "yes"}))
    uid, gid, groups, told, *rest = result.output.decode().splitlines()
    assert (int(uid), int(gid)) == (nobody.pw_uid, nobody.pw_gid)
    assert [int(group) for group in groups.split()] == sorted(os.getgrouplist("nobody", nobody.pw_gid))
    assert told.split() == [nobody.pw_dir, "nobody", "yes", "tick/1767268800000/1"]
    assert "root" not in rest


@needs_root
async def test_the_folder_is_entered_as_the_user(desk: Desk, tmp_path: Path) -> None:
    """A folder that only root may enter is none for the run of another user."""
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    result = await result_of(desk, order_of("/bin/echo", user="nobody", working_directory=str(closed)))
    assert result.exit_status == 127
    assert result.reason == f"could not start '/bin/echo': cannot enter working directory '{closed}': Permission denied"


@needs_root
async def test_a_worker_that_is_not_root_may_not_act_as_others(desk: Desk) -> None:
    """Without the right to it, the refusal says what it takes. (A run of nobody plays the worker.)"""
    # nobody may not read this Python's own files, so the source is read, and what it imports, before.
    order = script(
        "import math, os, pwd, resource, signal, sys, warnings\n"
        f"source = open({exec_limited.__file__!r}).read()\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "sys.argv[1:] = ['--user', 'root', '--', '/bin/echo']\n"
        "exec(compile(source, 'run_limited', 'exec'), {'__name__': '__main__'})"
    )
    result = await result_of(desk, order)
    assert result.exit_status == 127
    assert result.output.decode() == (
        "could not start '/bin/echo': cannot switch to user 'root'; run the worker as root\n"
    )


async def test_unsupported_platform_declines_jobs_with_limits(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where there are no such limits, a job that asks for them is declined, and is not started without."""
    monkeypatch.setattr(command, "IS_POSIX", False)
    result = await result_of(desk, script("print('never')", open_files_max=100))
    assert (result.decline, result.state, result.output) == (session_pb2.LAUNCH_DECLINE_UNFIT, 0, b"")
    assert "user and open_files_max need a POSIX system" in result.reason
    assert (await result_of(desk, script("print('plain')", at=2))).state == SUCCEEDED


@pytest.mark.skipif(not kernel.landlock_abi(), reason="needs Landlock")
def test_the_wrapper_uses_the_workers_bytecode_and_not_the_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It also avoids the slow imports."""
    monkeypatch.setattr(sys, "pycache_prefix", str(tmp_path / "worker"))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    variables = dict.fromkeys((BYTECODE_VARIABLE, "PYTHONPYCACHEPREFIX"), str(tmp_path / "job"))
    subprocess.run(exec_limited.command_line(["--confine", "landlock"], ["true"]), env=variables, check=True)
    cached = {path.name.partition(".")[0] for path in tmp_path.glob("worker/**/*.pyc")}
    assert cached & {"landlock", "signal", "hashlib"} == {"landlock"}
    assert not (tmp_path / "job").exists()


def test_nothing_is_imported_after_the_user_changes() -> None:
    """A command starts even if the standard library becomes unreadable when the wrapper switches user."""
    source = (
        "import os, sys\n"
        "os.geteuid = lambda: 0\n"
        "os.initgroups = os.setgid = lambda *arguments: None\n"
        "os.setuid = lambda uid: sys.path.clear()\n"
        f"exec(open({exec_limited.__file__!r}).read())"
    )
    arguments = [sys.executable, "-I", "-S", "-c", source, "--user", "root", "--", "echo", "ran"]
    assert subprocess.check_output(arguments) == b"ran\n"


@needs_root
async def test_unreadable_python_environment_is_reported(
    desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A Python job whose user cannot read the interpreter fails with advice instead of a traceback."""
    (tmp_path / "python").symlink_to(sys.executable)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    result = await result_of(desk, order_of(python="os:getpid", user="nobody"))
    assert f"user 'nobody' cannot read '{tmp_path}/python'; make" in result.reason


@needs_root
async def test_another_user_gets_only_the_named_secrets(
    desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Secrets that only the worker can read reach the job, and the rest of the worker's environment does not."""
    monkeypatch.setenv("WANTED", "variable")
    monkeypatch.setenv("OTHER", "leak")
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_text("file\n")
    order = order_of(
        "sh", "-c", 'echo "$A,$B,$OTHER"', user="nobody", secret_files={"A": str(key)}, secret_variables={"B": "WANTED"}
    )
    assert (await result_of(desk, order)).output == b"file,variable,\n"


@pytest.mark.parametrize(
    ("option", "source", "reason"),
    [
        ("secret_files", "/nowhere", "cannot read '/nowhere': No such file or directory"),
        ("secret_files", "/dev/zero", "'/dev/zero' must have at most 65536 bytes"),
        ("secret_variables", "NOT_SET", "NOT_SET is not set in the environment of worker w1"),
    ],
)
async def test_unavailable_secret_fails_the_launch(desk: Desk, option: str, source: str, reason: str) -> None:
    """A job never starts without its secret, and the error names the source."""
    order = order_of("true")
    getattr(order.spec, option)["KEY"] = source
    result = await result_of(desk, order)
    assert (result.state, result.reason) == (FAILED, f"could not start 'true': {option}.KEY: {reason}")


async def test_job_output_is_not_quoted_in_the_reason(desk: Desk) -> None:
    """Output that resembles a setup error stays out of the reason, which every role can read."""
    order = order_of("sh", "-c", "echo could not start db://user:password; exit 127", open_files_max=50)
    assert (await result_of(desk, order)).reason == "exit status 127"


async def test_sigpipe_has_its_default_action(desk: Desk) -> None:
    """A pipeline behaves the same with and without the wrapper."""
    assert (await result_of(desk, order_of("sh", "-c", "yes | head -1", open_files_max=50))).output == b"y\n"
