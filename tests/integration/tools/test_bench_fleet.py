"""The fleet benchmark goes through all its phases with real instances."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S
from tools.benchmarks.growth.quotas import MOUNT
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(10 * WAIT_S)]


@pytest.mark.skipif(not os.access(MOUNT, os.W_OK), reason="needs root, for cgroups")
def test_every_instance_takes_work_and_none_starts_a_process_while_starved() -> None:
    """How many requests are in time depends on the machine, so that is left to the benchmark."""
    command = [sys.executable, "-m", "tools.benchmarks.main", "fleet", "--json", "--quick", "--instances", "3"]
    results = map(json.loads, subprocess.check_output(command, cwd=ROOT, text=True).splitlines())
    values = {(each["params"]["phase"], each["metric"]): each["value"] for each in results}
    assert not [phase for phase, metric in values if metric == "not_completed"]
    assert values["spread", "instances_with_work"] == 3
    assert values["starved instances", "processes_started"] == 0
