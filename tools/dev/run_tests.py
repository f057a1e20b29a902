"""Run the static checks and the tests.

Without arguments, run the quick checks, the unit tests and one end-to-end test of each feature. --remaining runs the
type checker and all other tests that need only Python. --all runs both, and the tests marked `full`: real servers, the
browser, tests that need root, and more faults and seeds.

Other arguments go to a single pytest process. They select among the tests that need only Python, or with --all also
among the `full` ones: `tools/test -k planner`, `tools/test --all tests/integration/coordinator/ui`.
`-m campaign`, `-m models`, `-m release` and `-m windows` select the tests outside these tiers, and `-m behaviour`
implies --all. See tests/README.md.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil

from coordinator.common.runtime.cgroups import read_cgroup_limits
from tools.dev.environment import ROOT

SERVERS = "COORDINATOR_TESTS_SERVERS"
"""With "required", a test fails if its server cannot be installed. With "forbidden", it fails if it needs one."""
CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
IS_MEMORY_SHORT = min(read_cgroup_limits().memory_bytes, psutil.virtual_memory().total) < 5 << 30
"""The groups of tests need several GiB together. Without that, they run one after another, each in one process."""
INTEGRATION_PROCESSES = min(CORES * 3 // 2, 12)
"""More than the cores, because these tests mostly wait."""
SDK_TESTS = "tests/integration/worker_agent/sdk"
"""They form their own group, so that the other processes do not each spend 10 s importing the agent frameworks."""
NO_TESTS_STATUS = 5
"""pytest's exit status when it runs no test."""


class NamedCommand(NamedTuple):
    """A command with a name."""

    name: str
    command: Sequence[str]
    nice: int = 0
    """How much to lower its priority when it runs beside others."""


COMPUTING_NICE = 19
"""Work that only computes uses the CPU time that the steps beside it leave, so that it does not delay them."""
QUICK_CHECKS = (
    NamedCommand("ruff", ("ruff", "check", ".")),
    NamedCommand("ruff format", ("ruff", "format", "--check", ".")),
    NamedCommand("import layers", ("lint-imports", "--no-cache", "--no-logo")),
    NamedCommand("generated code", (sys.executable, "-m", "tools.dev.generate", "--check")),
)
TYPE_CHECK = NamedCommand("mypy --strict", ("mypy",), COMPUTING_NICE)
"""It takes a minute and a half on a fresh clone."""


def main(arguments: list[str]) -> int:
    """Run every step, even after a failure, and return 0 if all passed."""
    parser = argparse.ArgumentParser(prog="tools/test", description=__doc__, allow_abbrev=False)
    tiers = parser.add_mutually_exclusive_group()
    tiers.add_argument("--remaining", action="store_true", help="run what a plain run leaves out, except `full` tests")
    tiers.add_argument("--all", action="store_true", help="run both, and the tests marked `full`")
    parser.add_argument("--durations", type=int, metavar="N", help="show the N slowest tests of each group (0: all)")
    parser.add_argument("-m", dest="markers", default="", help="select by pytest markers, such as `campaign`")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--checks", action="store_true", help="run only the static checks, with the type checker")
    only.add_argument("--tests", action="store_true", help="run only the tests")
    options, rest = parser.parse_known_args(arguments)
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    tier = selection(options.markers, options.all)
    os.environ[SERVERS] = "forbidden" if "not full" in tier else "required"
    pytest = [sys.executable, "-m", "pytest"]
    if options.durations is not None:
        pytest.append(f"--durations={options.durations}")
    if not options.checks and options.markers != "windows":  # Wine has other paths.
        descriptor, durations_file = tempfile.mkstemp(prefix="test-durations-", suffix=".tsv")
        os.close(descriptor)
        pytest.append(f"--durations-file={durations_file}")
        print(f"each test's duration goes to {durations_file}")

    started_s = time.monotonic()
    quick_checks = [] if options.tests else [*QUICK_CHECKS]
    type_checks = [] if options.tests else [TYPE_CHECK]
    checks = quick_checks + type_checks
    if options.markers == "windows":
        failed = run_steps([windows_step(pytest, ["-m", tier, *rest])])
    elif options.checks:
        failed = run_steps(checks)
    elif rest or options.markers:
        failed = run_steps([*checks, NamedCommand("tests", [*pytest, "-m", tier, *rest])])
    elif options.all:
        # Most mistakes fail one of these, so they report before any cluster starts.
        failed = run_steps(checks, beside=[unit_step(pytest, tier)])
        integration, *others = slow_steps(pytest, tier)
        failed += run_steps([integration], beside=others)
        alone = [*pytest, "-m", f"{tier} and cpu_bound", *files_with_marker("cpu_bound")]
        failed += run_steps([NamedCommand("CPU-bound integration tests", alone)])
    elif options.remaining:
        integration, *others = slow_steps(pytest, f"{tier} and not smoke")
        failed = run_steps([integration], beside=[*others, *type_checks])
    else:
        end_to_end, *others = smoke_steps(pytest, tier)
        failed = run_steps([*quick_checks, end_to_end], beside=[*others, unit_step(pytest, tier)])
    heading(f"{'FAILED: ' + ', '.join(failed) if failed else 'passed'} ({time.monotonic() - started_s:.0f} s)")
    return 1 if failed else 0


def selection(markers: str, is_full: bool) -> str:
    """Return pytest's marker expression. It excludes the slow tiers, except those that `markers` asks for."""
    names = re.findall(r"(?<!not )\b\w+", markers)
    wanted = {"behaviour", "full", "campaign", "models", "release"}.intersection(names)
    excluded = [name for name in ("campaign", "models", "release") if name not in wanted]
    if not is_full and not wanted:
        excluded.append("full")
    return " and ".join([*([f"({markers})"] if markers else []), *(f"not {name}" for name in excluded)])


def excludes_file(markers: str, source: str) -> bool:
    """Return whether a marker expression rules out all tests of a file, according to its `pytestmark` line."""
    if re.search(r"\bor\b|not \(", markers) or not (line := re.search(r"^pytestmark = .*", source, re.MULTILINE)):
        return False
    return any(f"not {name}" in markers.split(" and ") for name in re.findall(r"pytest\.mark\.(\w+)", line[0]))


def files_with_marker(name: str) -> list[str]:
    """List the test files that use a marker."""
    mark = f"pytest.mark.{name}".encode()
    files = (path for path in sorted(ROOT.glob("tests/**/test_*.py")) if mark in path.read_bytes())
    return [path.relative_to(ROOT).as_posix() for path in files]


def processes_option(count: int) -> str:
    """Return the option that divides the tests among some processes. With 0, pytest runs them itself."""
    return f"--numprocesses={0 if IS_MEMORY_SHORT else count}"


def unit_step(pytest: Sequence[str], tier: str) -> NamedCommand:
    """Return the step that runs the unit tests."""
    # They outlast the steps beside them, and a single process would then leave the other core idle.
    several = processes_option(max(2, CORES // 2))
    return NamedCommand("unit tests", [*pytest, "-m", tier, "--dist=worksteal", several, "tests/unit"], COMPUTING_NICE)


def smoke_steps(pytest: Sequence[str], tier: str) -> list[NamedCommand]:
    """Return the groups that run one end-to-end test of each feature, the longest first."""
    # Name the files, because importing all others would take longer than many of these tests.
    files = files_with_marker("smoke")
    sdk_files = [path for path in files if path.startswith(SDK_TESTS)]
    other_files = [path for path in files if path not in sdk_files]
    smoke = [*pytest, "-m", f"{tier} and smoke"]
    parallel = ["--dist=loadfile", processes_option(min(CORES, INTEGRATION_PROCESSES))]
    return [
        NamedCommand("end-to-end tests", [*smoke, *parallel, "--ports=1/2", *other_files]),
        NamedCommand("end-to-end tests of the SDK", [*smoke, "--ports=2/2", *sdk_files]),
    ]


def slow_steps(pytest: Sequence[str], tier: str) -> list[NamedCommand]:
    """Return the other groups of tests, which run at the same time, the longest first."""
    half = processes_option(CORES // 2 if CORES >= 4 else 0)
    computing = [*pytest, "-m", tier, "--dist=worksteal"]
    waiting = [*pytest, "-m", f"{tier} and not cpu_bound", "--dist=loadfile", "--no-loadscope-reorder"]
    most = [processes_option(INTEGRATION_PROCESSES), "--ports=1/2", f"--ignore={SDK_TESTS}", "tests/integration"]
    return [
        NamedCommand("integration tests", [*waiting, *most]),
        NamedCommand("integration tests of the SDK", [*waiting, half, "--ports=2/2", SDK_TESTS]),
        # These end last. As two groups, they then use two cores.
        NamedCommand("property tests", [*computing, half, "tests/property"], COMPUTING_NICE),
        NamedCommand("simulations", [*computing, half, "tests/sim"], COMPUTING_NICE),
    ]


def windows_step(pytest: Sequence[str], arguments: Sequence[str]) -> NamedCommand:
    """Return the step that runs the tests marked `windows`, under Wine unless this is Windows."""
    os.environ.setdefault("TEST_SLOWDOWN", "2")  # Starting a process takes seconds under Wine.
    python = [sys.executable] if os.name == "nt" else [sys.executable, "-m", "tools.dev.wine"]
    # Name the files, because many others cannot be imported on Windows.
    paths = " ".join(files_with_marker("windows"))
    return NamedCommand("Windows tests", [*python, *pytest[1:], "-o", f"testpaths={paths}", *arguments])


def heading(text: str) -> None:
    """Print a line that is easy to find in a long log."""
    print(f"\n== {text} ".ljust(101, "="), flush=True)


class Outcome(NamedTuple):
    """How a step ended."""

    status: int
    duration_s: float
    output: str = ""


def run_steps(steps: Iterable[NamedCommand], beside: Sequence[NamedCommand] = ()) -> list[str]:
    """Run `steps` in order, and all of `beside` meanwhile, whose output follows. Return the names of the failures."""
    if IS_MEMORY_SHORT:
        steps = [*steps, *beside]
        beside = ()
    failed = []

    def report(step: NamedCommand, outcome: Outcome) -> None:
        print(outcome.output, end="")
        if outcome.status:
            failed.append(step.name)
        if outcome.status == NO_TESTS_STATUS:
            print("no test was selected; a test marked `full` needs --all, and a campaign needs `-m campaign`")
        verdict = f"FAILED with status {outcome.status}" if outcome.status else "passed"
        print(f"-- {step.name}: {verdict} in {outcome.duration_s:.1f} s", flush=True)

    with ThreadPoolExecutor(len(beside) or 1) as threads:
        outcomes = threads.map(run_captured, beside)
        for step in steps:
            heading(step.name)
            started_s = time.monotonic()
            report(step, Outcome(subprocess.call(step.command, cwd=ROOT), time.monotonic() - started_s))
        # Failures come last, because a long log is read from its end, and may be cut in the middle.
        for step, outcome in sorted(zip(beside, outcomes, strict=True), key=lambda each: each[1].status != 0):
            heading(step.name)
            report(step, outcome)
    return failed


def run_captured(step: NamedCommand) -> Outcome:
    """Run a step at its priority. The output goes to a file, because a leaked process would keep a pipe open."""
    started_s = time.monotonic()
    command = step.command if os.name == "nt" else ["nice", "-n", str(step.nice), *step.command]
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        status = subprocess.call(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(0)
        return Outcome(status, time.monotonic() - started_s, output.read())


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
