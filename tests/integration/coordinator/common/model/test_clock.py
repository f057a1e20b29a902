"""The clock used for leases."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT

SLEPT_S = 1_000
CODE = """
import sys, time
from coordinator.common.model import SystemClock
from coordinator.core.raft.protocol.engine import now_s
sys.stdout.write(f"{now_s() - time.monotonic()} {SystemClock().monotonic() - time.monotonic()}")
"""


@pytest.mark.full
def test_leases_count_the_time_that_the_machine_slept() -> None:
    """In a time namespace that simulates 1,000 s of suspend, the Raft and daemon clocks include that time."""
    if not sys.platform.startswith("linux") or shutil.which("unshare") is None:
        pytest.skip("needs Linux with `unshare`")
    asleep = ["unshare", "--time", "--boottime", str(SLEPT_S), "--fork"]
    if subprocess.run([*asleep, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("may not make a time namespace")
    ran = subprocess.run(
        [*asleep, sys.executable, "-c", CODE],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=WAIT_S,
    )
    assert [float(found) for found in ran.stdout.split()] == pytest.approx([SLEPT_S, SLEPT_S], abs=10)
