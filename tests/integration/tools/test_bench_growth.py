"""The growth benchmark's counters are still on a turn's path."""

import json
import subprocess
import sys

import pytest

from tools.benchmarks.growth.counted_worker import METHODS
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.full, pytest.mark.cpu_bound]


def test_every_kind_of_cost_is_seen() -> None:
    """It runs as a process, because it turns off the garbage collector."""
    command = [sys.executable, "-m", "tools.benchmarks.main", "growth", "--json", "--shapes", "3x4"]
    command += ["--runs", "1", "--rate", "1", "--seconds", "2"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    results = [json.loads(line) for line in output.splitlines()]
    seen = {each["metric"] for each in results if each["value"] > 0}
    assert seen >= {*METHODS, "shard_workers_cpu_ms", "instances_cpu_ms", "handlers_cpu_ms"}
