"""The availability benchmark gets answers for each kind of caller, and finds them in the users' counters."""

import json
import subprocess
import sys

import pytest

from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S
from tools.benchmarks.availability.benchmark import is_supported
from tools.benchmarks.availability.load import CALLERS
from tools.dev.debian_package import CONSUL, HAPROXY, NGINX
from tools.dev.environment import ROOT
from tools.dev.proxies import TRAEFIK

pytestmark = [pytest.mark.full, pytest.mark.cpu_bound, pytest.mark.timeout(10 * WAIT_S)]  # It may download the proxies.


def test_each_caller_is_answered_through_a_deployment() -> None:
    """How many answers are in time depends on the machine, so that is left to the benchmark."""
    if not is_supported():
        pytest.skip("needs Linux, root and iproute2")
    for package in (CONSUL, HAPROXY, NGINX, TRAEFIK):
        require_program(package)
    command = [sys.executable, "-m", "tools.benchmarks.main", "availability", "--json", "--quick"]
    output = subprocess.check_output([*command, "--scenarios", "deploy", "--rate", "13"], cwd=ROOT, text=True)
    results = [json.loads(line) for line in output.splitlines()]
    values = {(each["metric"], each["params"].get("caller")): each["value"] for each in results}
    for caller in CALLERS:
        assert values["bad_requests", caller.name] < values["requests", caller.name]
    assert values["ran_twice", None] == 0
    assert values["answered_but_not_stored", None] == 0
