"""The CPU priority of stateless workers."""

import os
import subprocess
import sys

import pytest

from coordinator.common.runtime.priority import BACKGROUND_NICE, OVERLOADED_NICE
from tests.support.waiting import WAIT_S

SCRIPT = """
import asyncio, os
from coordinator.common.runtime import priority

loads = iter([0, 0, 1e6])
os.getloadavg = lambda: (print(os.nice(0)) or next(loads), 0, 0)
priority.CHECK_INTERVAL_S = 0.01
asyncio.run(priority.yield_cpu())
print(os.nice(0))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the priority is lowered only on Linux")
def test_the_lowest_priority_is_used_only_after_an_overload() -> None:
    output = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, check=True, timeout=WAIT_S).stdout
    assert list(map(int, output.split())) == [max(os.nice(0), BACKGROUND_NICE)] * 3 + [OVERLOADED_NICE]
