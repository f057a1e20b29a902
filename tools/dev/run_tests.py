"""Run the static checks and the tests.

The default tier needs only Python. --all adds real servers (downloaded from Debian), tests that need root, long fault
injection and all simulation seeds; see tests/tiers.py. Other arguments go to a single pytest process and select within
the tier: `tools/test -k planner`, `tools/test --all tests/integration/test_consul.py`. `tools/test -m models` downloads
small language and speech models and runs the examples on them; it needs micromamba or llama-server on PATH.
`tools/test -m windows` runs tests/windows: directly on Windows (as an administrator), and elsewhere under Wine, which
needs wine, micromamba and binutils.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import IO

from tests.tiers import WINDOWS_TIER
from tools.dev.environment import ROOT

SERVERS_REQUIRED = "COORDINATOR_TESTS_REQUIRE_SERVERS"
"""When this variable is set, a test whose server cannot be installed fails instead of being skipped."""
CPU_BOUND = ("tests/unit", "tests/property")
SIMULATIONS = "tests/sim"
SIMULATION_TIMEOUT_S = 3_000
"""Longer than the integration tests take, because they can leave a simulation almost no CPU time."""
NICE = 19

CHECKS = {
    "ruff": ("ruff", "check", "."),
    "ruff format": ("ruff", "format", "--check", "."),
    "import layers": ("lint-imports", "--no-cache"),
    "mypy --strict": ("mypy",),
    "generated code": (sys.executable, "-m", "tools.dev.generate", "--check"),
}


def main(arguments: list[str]) -> int:
    """Run every step, even after a failure, and return 0 if all passed."""
    parser = argparse.ArgumentParser(prog="tools/test", description=__doc__, allow_abbrev=False)
    parser.add_argument("--all", action="store_true", help="run the full tier, as CI does")
    parser.add_argument("--durations", type=int, metavar="N", help="show the N slowest tests of each group (0: all)")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--checks", action="store_true", help="run only the static checks")
    only.add_argument("--tests", action="store_true", help="run only the tests")
    options, rest = parser.parse_known_args(arguments)
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    os.environ[SERVERS_REQUIRED] = "1"
    # The last -m wins, so `tools/test -m campaign` overrides this selection.
    pytest = [
        sys.executable,
        "-m",
        "pytest",
        "-m",
        "not campaign and not models and not windows" + ("" if options.all else " and not full"),
    ]
    if options.durations is not None:
        pytest.append(f"--durations={options.durations}")

    if ("-m", "windows") in pairwise(rest):
        python = [sys.executable] if os.name == "nt" else [sys.executable, "-m", "tools.dev.wine"]
        return len(
            run_steps([("Windows tests", [*python, *pytest[1:], "-o", f"testpaths={' '.join(WINDOWS_TIER)}", *rest])])
        )

    failed = [] if options.tests else run_steps(CHECKS.items())
    if not options.checks:
        if options.all and not rest:  # In advance, so that the download does not count against a test's timeout.
            failed += run_steps([("install Consul", [sys.executable, "tools/dev/bootstrap.py", "install-consul"])])
        failed += run_steps([("tests", [*pytest, *rest])]) if rest else run_suite(pytest)
    if failed:
        heading(f"FAILED: {', '.join(failed)}")
    return 1 if failed else 0


def heading(text: str) -> None:
    """Print a line that is easy to find in a long log."""
    print(f"\n== {text} ".ljust(101, "="), flush=True)


def run_steps(steps: Iterable[tuple[str, Sequence[str]]]) -> list[str]:
    """Run (name, command) pairs in order and return the names of those that failed."""
    failed = []
    for name, command in steps:
        heading(name)
        started_s = time.monotonic()
        if status := subprocess.call(command, cwd=ROOT):
            failed.append(name)
        print(f"-- {name}: {'FAILED' if status else 'passed'} in {time.monotonic() - started_s:.1f} s", flush=True)
    return failed


def run_suite(pytest: Sequence[str]) -> list[str]:
    """Run the tests in three groups on all cores, and return the names of the groups that failed.

    Integration tests are distributed by file, because the tests of a file may share a cluster. They mostly wait, so
    the simulations run in the background throughout; those use virtual time and are unaffected by delays.
    """
    parallel = [*pytest, f"--numprocesses={os.cpu_count() or 1}"]
    unit = [*parallel, "--dist=worksteal", *CPU_BOUND]
    integration = [*parallel, "--dist=loadfile", "tests", *(f"--ignore={path}" for path in (*CPU_BOUND, SIMULATIONS))]
    simulations = [*parallel, "--dist=worksteal", f"--timeout={SIMULATION_TIMEOUT_S}", SIMULATIONS]
    with tempfile.TemporaryFile() as output, in_background(simulations, output) as process:
        failed = run_steps([("unit and property tests", unit), ("integration tests", integration)])
        heading("simulations")
        _set_session_nice(process.pid, 0)
        if process.wait():
            failed.append("simulations")
        output.seek(0)
        shutil.copyfileobj(output, sys.stdout.buffer)
    return failed


@contextmanager
def in_background(command: Sequence[str], output: IO[bytes]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command at the lowest priority, and terminate it when the block ends."""
    is_posix = os.name == "posix"
    process = subprocess.Popen(
        command,
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=is_posix,
        preexec_fn=_lower_priority if is_posix else None,
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            if is_posix:
                os.killpg(process.pid, signal.SIGTERM)
            else:
                process.terminate()
            process.wait()


def _lower_priority() -> None:
    os.nice(NICE)
    _set_session_nice("self", NICE)


def _set_session_nice(process: int | str, nice: int) -> None:
    """Set a session's priority. With autogrouping, Linux divides CPU time among sessions before processes."""
    with suppress(OSError):
        Path(f"/proc/{process}/autogroup").write_text(str(nice))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
