"""Run the static checks and the tests.

The default tier needs only Python. --all adds the tests marked `full`: real servers, the browser, tests that need root,
and more faults and seeds. Other arguments go to a single pytest process and select within the tier:
`tools/test -k planner`, `tools/test --all tests/integration/coordinator/ui`. `-m campaign`, `-m models`,
`-m release` and `-m windows` select the tests outside both tiers. See tests/README.md.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from tools.dev.environment import ROOT

SERVERS = "COORDINATOR_TESTS_SERVERS"
"""With "required", a test fails if its server cannot be installed. With "forbidden", it fails if it needs one."""
CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
INTEGRATION_PROCESSES = min(CORES * 3 // 2, 12)
"""More than the cores, because these tests mostly wait."""
NO_TESTS_STATUS = 5
"""pytest's exit status when it runs no test."""

CHECKS = {
    "ruff": ("ruff", "check", "."),
    "ruff format": ("ruff", "format", "--check", "."),
    "import layers": ("lint-imports", "--no-cache", "--no-logo"),
    "mypy --strict": ("mypy",),
    "generated code": (sys.executable, "-m", "tools.dev.generate", "--check"),
}

Step = tuple[str, Sequence[str]]


def main(arguments: list[str]) -> int:
    """Run every step, even after a failure, and return 0 if all passed."""
    parser = argparse.ArgumentParser(prog="tools/test", description=__doc__, allow_abbrev=False)
    parser.add_argument("--all", action="store_true", help="also run the tests marked `full`, as CI does")
    parser.add_argument("--durations", type=int, metavar="N", help="show the N slowest tests of each group (0: all)")
    parser.add_argument("-m", dest="markers", default="", help="select by pytest markers, such as `campaign`")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--checks", action="store_true", help="run only the static checks")
    only.add_argument("--tests", action="store_true", help="run only the tests")
    options, rest = parser.parse_known_args(arguments)
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    tier = selection(options.markers, options.all)
    os.environ[SERVERS] = "forbidden" if "not full" in tier else "required"
    pytest = [sys.executable, "-m", "pytest"]
    if options.durations is not None:
        pytest.append(f"--durations={options.durations}")

    steps: list[Step] = [] if options.tests else [*CHECKS.items()]
    if options.markers == "windows":
        steps = [windows_step(pytest, ["-m", tier, *rest])]
    elif (rest or options.markers) and not options.checks:
        steps.append(("tests", [*pytest, "-m", tier, *rest]))
    elif not options.checks:
        steps += suite_steps(pytest, tier, options.all)

    started_s = time.monotonic()
    failed = run_steps(steps)
    heading(f"{'FAILED: ' + ', '.join(failed) if failed else 'passed'} ({time.monotonic() - started_s:.0f} s)")
    return 1 if failed else 0


def selection(markers: str, is_full: bool) -> str:
    """Return pytest's marker expression. It excludes the slow tiers, except those that `markers` asks for."""
    wanted = {"full", "campaign", "models", "release"}.intersection(re.findall(r"(?<!not )\b\w+", markers))
    excluded = [name for name in ("campaign", "models", "release") if name not in wanted]
    if not is_full and not wanted:
        excluded.append("full")
    return " and ".join([*([f"({markers})"] if markers else []), *(f"not {name}" for name in excluded)])


def suite_steps(pytest: Sequence[str], tier: str, is_full: bool) -> list[Step]:
    """Return the groups of tests. They run one after another, so that none that depends on timing lacks a core."""
    computing = [*pytest, "-m", tier, f"--numprocesses={CORES}", "--dist=worksteal"]
    waiting = [*pytest, f"--numprocesses={INTEGRATION_PROCESSES}", "--dist=loadfile", "--no-loadscope-reorder"]
    steps: list[Step] = [
        ("unit, property and simulation tests", [*computing, "tests/unit", "tests/property", "tests/sim"]),
        ("integration tests", [*waiting, "-m", f"{tier} and not cpu_bound", "tests/integration"]),
    ]
    if is_full:
        steps.append(("CPU-bound integration tests", [*pytest, "-m", f"{tier} and cpu_bound", "tests/integration"]))
    return steps


def windows_step(pytest: Sequence[str], arguments: Sequence[str]) -> Step:
    """Return the step that runs the tests marked `windows`, under Wine unless this is Windows."""
    os.environ.setdefault("TEST_SLOWDOWN", "2")  # Starting a process takes seconds under Wine.
    python = [sys.executable] if os.name == "nt" else [sys.executable, "-m", "tools.dev.wine"]
    # Name the files, because many others cannot be imported on Windows.
    files = [path for path in sorted(ROOT.glob("tests/**/test_*.py")) if b"pytest.mark.windows" in path.read_bytes()]
    paths = " ".join(path.relative_to(ROOT).as_posix() for path in files)
    return "Windows tests", [*python, *pytest[1:], "-o", f"testpaths={paths}", *arguments]


def heading(text: str) -> None:
    """Print a line that is easy to find in a long log."""
    print(f"\n== {text} ".ljust(101, "="), flush=True)


def run_steps(steps: Iterable[Step]) -> list[str]:
    """Run (name, command) pairs in order and return the names of those that failed."""
    failed = []
    for name, command in steps:
        heading(name)
        started_s = time.monotonic()
        if status := subprocess.call(command, cwd=ROOT):
            failed.append(name)
        if status == NO_TESTS_STATUS:
            print("no test was selected; a test marked `full` needs --all, and a campaign needs `-m campaign`")
        print(f"-- {name}: {'FAILED' if status else 'passed'} in {time.monotonic() - started_s:.1f} s", flush=True)
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
