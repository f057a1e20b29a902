"""Settings shared by all tests.

With CI set, property tests draw the same examples in every run, so that a failure can be reproduced. Other runs draw
new examples.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import sys
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from coordinator.local import ports
from tests.support.examples import examples
from tests.support.waiting import WAIT_S
from tools.dev.run_tests import COMPUTING_NICE, excludes_file

STARVED_TIMEOUT_S = 1_500
"""`tools/test` gives some tests only the CPU time that the others leave, which can be a hundredth of a core."""
EXIT_DELAY_S = 120
_STDERR = pytest.StashKey[int]()

# By default Hypothesis fails an example that takes 200 ms, which any example can on a busy machine.
settings.register_profile(
    "untimed",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=bool(os.environ.get("CI")),
    max_examples=examples(100),
)
settings.load_profile("untimed")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ports", default="1/1", metavar="K/N", help="use only the Kth of N parts of the port range")
    parser.addoption("--durations-file", metavar="PATH", help="append each test's seconds, CPU seconds and name")
    parser.addoption("--rewrite", action="store_true", help="record the output of the scripts in tests/sim/scripts")


def pytest_configure(config: pytest.Config) -> None:
    """Divide the ports. One looks free until its daemon binds it, so parallel processes must not share a range."""
    config.stash[_STDERR] = os.dup(2)  # During a test, it is captured.
    # Many tests write a key after a step on purpose, to see what a replay or a conflict does with it.
    config.addinivalue_line("filterwarnings", "ignore:this task will fail with StaleRead:RuntimeWarning")
    part, parts = map(int, config.getoption("ports").split("/"))
    _narrow_ports(part - 1, parts)
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        _narrow_ports(int(worker.removeprefix("gw")), min(int(os.environ["PYTEST_XDIST_WORKER_COUNT"]), 32))


def _narrow_ports(index: int, parts: int) -> None:
    width = (ports.LAST + 1 - ports.FIRST) // parts
    ports.FIRST += width * (index % parts)
    ports.LAST = ports.FIRST + width - 1


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from what is imported, which lasts. It would take a fifth of the CPU time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """End the process, with its stacks, if a test outlives its timeout.

    The timeout raises one exception wherever the test happens to be, and an event loop or Hypothesis can swallow that.
    """
    if (marker := item.get_closest_marker("timeout")) and marker.args and marker.args[0]:
        faulthandler.dump_traceback_later(marker.args[0] + EXIT_DELAY_S, exit=True, file=item.config.stash[_STDERR])
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_protocol")
def pytest_record_duration(item: pytest.Item) -> Generator[None, object, object]:
    """Append a line for each test as it ends, so that a run that is cut off has its durations too."""
    started_s = time.monotonic()
    started_cpu_s = time.process_time()
    result = yield
    duration_s = time.monotonic() - started_s
    cpu_s = time.process_time() - started_cpu_s
    path = item.config.getoption("durations_file")
    if path:
        with open(path, "a", encoding="utf-8") as file:
            file.write(f"{duration_s:.3f}\t{cpu_s:.3f}\t{item.nodeid}\n")
    return result


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Name a failure at once in a parallel run, whose summary comes half an hour later, or never if it is cut off."""
    if report.failed and hasattr(report, "node"):
        sys.stdout.write(f"\nfailed: {report.nodeid}: {report.longreprtext.strip()[-300:]}\n")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files of other tiers. Collect tests/windows only on request, because it installs services."""
    markers = config.getoption("markexpr")
    if collection_path == Path(__file__).with_name("windows"):
        return not (os.name == "nt" and markers.startswith("windows"))
    if collection_path.match("test_*.py") and excludes_file(markers, collection_path.read_text(encoding="utf-8")):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one process at a time import a test file. In a fresh clone, the others then find its bytecode."""
    if sys.platform == "win32" or not (
        isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")
    ):
        return (yield)
    import fcntl

    with open(collector.path, "rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(trylast=True)  # After the deselection.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Check the markers, give every test a time limit, and order the files of a parallel run."""
    is_starved = os.name == "posix" and os.nice(0) >= COMPUTING_NICE
    for item in items:
        if item.get_closest_marker("cpu_bound") and not item.get_closest_marker("full"):
            raise pytest.UsageError(f"{item.nodeid} would never run: a `cpu_bound` test must also be marked `full`")
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(STARVED_TIMEOUT_S if is_starved else 5 * WAIT_S))
    if hasattr(config, "workerinput"):  # Each process takes the next file in this order.
        sizes = Counter(item.path for item in items)
        full = Counter(item.path for item in items if item.get_closest_marker("full"))
        sharing = {item.path for item in items if "shared_cluster" in getattr(item, "fixturenames", ())}
        # Once started, a shared cluster costs CPU time until the end. Otherwise the slowest files go first, so that
        # all processes end together: those with many `full` tests, and then the small ones, which have the slow tests.
        items.sort(key=lambda item: (item.path in sharing, -full[item.path], sizes[item.path], item.path))
