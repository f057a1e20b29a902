"""Settings shared by all tests.

With CI set, property tests draw the same examples in every run, so that a failure can be reproduced. Other runs draw
new examples.
"""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

from coordinator.dev import ports
from tests.support.examples import examples
from tests.support.waiting import WAIT_S

# By default Hypothesis fails an example that takes 200 ms, which any example can on a busy machine.
settings.register_profile(
    "untimed",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=bool(os.environ.get("CI")),
    max_examples=examples(100),
)
settings.load_profile("untimed")

# A port looks free until its daemon binds it, so parallel test processes must not draw from the same range.
if worker := os.environ.get("PYTEST_XDIST_WORKER"):
    processes = min(int(os.environ["PYTEST_XDIST_WORKER_COUNT"]), 32)
    width = (ports.LAST + 1 - ports.FIRST) // processes
    ports.FIRST += width * (int(worker.removeprefix("gw")) % processes)
    ports.LAST = ports.FIRST + width - 1


SHARED = "shared_cluster"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Collect tests/windows only on request, because its tests install services."""
    if collection_path == Path(__file__).with_name("windows"):
        return not (os.name == "nt" and config.getoption("markexpr").startswith("windows"))
    return None


@pytest.hookimpl(tryfirst=True)  # Before xdist reads its markers.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Check the markers, give every test a time limit, and order the integration tests for `GroupScheduling`."""
    for item in items:
        if item.get_closest_marker("cpu_bound") and not item.get_closest_marker("full"):
            raise pytest.UsageError(f"{item.nodeid} would never run: a `cpu_bound` test must also be marked `full`")
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(5 * WAIT_S))
    if getattr(config.option, "loadgroup", False):
        groups = {item: SHARED if SHARED in getattr(item, "fixturenames", ()) else str(item.path) for item in items}
        for item in items:
            if groups[item] == SHARED:
                item.add_marker(pytest.mark.xdist_group(SHARED))
        sizes = Counter(groups.values())
        items.sort(key=lambda item: (sizes[groups[item]], groups[item]))  # Small groups have the slow tests.


class GroupScheduling(LoadScopeScheduling):  # type: ignore[misc]
    """Sends tests that may share a cluster to one process: those of a file, and all that use the shared cluster."""

    def _split_scope(self, nodeid: str) -> str:
        return SHARED if nodeid.endswith(f"@{SHARED}") else nodeid.partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> GroupScheduling | None:
    """Use `GroupScheduling` for --dist=loadgroup."""
    return GroupScheduling(config, log) if config.getoption("dist") == "loadgroup" else None
