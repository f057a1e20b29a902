"""The overload benchmark gets whole replies on each of its paths."""

import json
import subprocess
import sys

import pytest

from tools.benchmarks.overload.cores import usable_cores
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.full, pytest.mark.skipif(len(usable_cores()) < 2, reason="needs Linux and two cores")]


def test_nothing_is_lost_over_https_grpc_or_a_channel() -> None:
    """It runs as a process, because it pins itself and turns off the garbage collector."""
    command = [sys.executable, "-m", "tools.benchmarks.main", "overload", "--json", "--capacity", "1", "--seconds", "1"]
    command += ["--scenarios", "1,grpc,channel"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    results = [json.loads(line) for line in output.splitlines()]
    assert [each["value"] for each in results if each["metric"] == "lost"] == [0, 0, 0]
    assert [each["value"] for each in results if each["metric"] == "replies"] == [1]
