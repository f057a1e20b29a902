"""Taking half of the CPU time away reaches every core, and ends with the benchmark."""

import os
import sys
from unittest.mock import Mock

import psutil
import pytest

from tools.benchmarks.host import taker
from tools.benchmarks.host.slowdown import cpu_share, half_taken
from tools.benchmarks.overload.cores import usable_cores

pytestmark = pytest.mark.campaign


def test_each_core_has_a_real_time_taker_until_the_block_ends() -> None:
    """How much they take is measured, and recorded, by each run."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs Linux and root")
    with half_taken(Mock()):
        takers = [each for each in psutil.Process().children() if taker.__file__ in each.cmdline()]
        assert sorted(each.cpu_affinity() for each in takers) == [[core] for core in usable_cores()]
        assert {os.sched_getscheduler(each.pid) for each in takers} == {os.SCHED_FIFO}
        assert cpu_share() == 0.5
    assert not any(each.is_running() for each in takers)
    assert cpu_share() == 1
