"""Settings shared by all tests.

With CI set, property tests draw the same examples in every run, so that a failure can be reproduced. Other runs draw
new examples.
"""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

from coordinator.dev import ports
from tests.tiers import mark_full_tier, mark_windows_tier

collect_ignore = [] if os.name == "nt" else ["windows"]

# By default Hypothesis fails an example that takes 200 ms, which any example can on a busy machine.
settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=bool(os.environ.get("CI"))
)
settings.load_profile("untimed")

# A port looks free until its daemon binds it, so parallel test processes must not draw from the same range.
if worker := os.environ.get("PYTEST_XDIST_WORKER"):
    processes = min(int(os.environ["PYTEST_XDIST_WORKER_COUNT"]), 32)
    width = (ports.LAST + 1 - ports.FIRST) // processes
    ports.FIRST += width * (int(worker.removeprefix("gw")) % processes)
    ports.LAST = ports.FIRST + width - 1


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects by marker.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of the full and Windows tiers."""
    mark_full_tier(items)
    mark_windows_tier(items)
