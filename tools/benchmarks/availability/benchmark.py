"""Requests that are answered while a fault comes each minute. There is no peer. Needs Linux and root.

Three masters and three workers with three copies (site.py) serve all kinds of caller at once (load.py), through each
fault in turn (faults.py). A request is bad if its whole answer does not arrive within 10 s. For each fault and caller:

- `requests` and `bad_requests`. The objective of 99.99 % allows 3 bad ones of 30,000 from our client and through
  HAProxy. It also counts as missed if the client has any.
- `lost_s`: the bad requests over the caller's rate.
- `delay_s_max`: the longest wait, less the handler's own time.

`ran_twice` and `answered_but_not_stored` come from the users' counters at the end, and must be 0.

`requests_per_s` is the load of all callers, which is about half of what would fill the machine. `machine_percent` is
how busy the machine was in each fault's interval. See host/speed.py for the metrics of the host's speed.

The scenario `busy` kills a worker under a load that keeps the machine 80 % busy. It has `busy_machine_percent` from
before the kill, and `busy_requests` and `busy_bad_requests` for our client and HAProxy together.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from tools.benchmarks.availability.load import REQUESTS_MIN
from tools.benchmarks.availability.plan import SCENARIOS as SCENARIOS
from tools.benchmarks.availability.plan import Plan
from tools.benchmarks.availability.site import install_programs
from tools.benchmarks.result import Emit
from tools.dev.environment import ROOT
from tools.dev.hosts import can_create_hosts, with_hosts

OPTIONS = ("seconds", "rate")
INTERVAL_S = 60.0
QUICK_SCENARIOS = ("kill-worker", "freeze-worker", "power-both", "restart", "deploy")
LOGS = ROOT / "build" / "availability"


def is_supported() -> bool:
    """Return whether it can run here. In a user namespace, nginx could not switch to its own account."""
    return sys.platform == "linux" and os.geteuid() == 0 and can_create_hosts()


def run(
    emit: Emit, scenarios: Sequence[str] = SCENARIOS, seconds: float = INTERVAL_S, rate: float | None = None
) -> None:
    """Cause a fault every so many seconds. With all scenarios, go on until the requests are enough for a verdict."""
    requests_min = REQUESTS_MIN if set(scenarios) == set(SCENARIOS) else 0
    run_plan(
        emit, Plan(scenarios, interval_s_max=seconds, requests_min=requests_min, repeats_s=math.inf, rate_per_s=rate)
    )


def run_quick(
    emit: Emit, scenarios: Sequence[str] = QUICK_SCENARIOS, seconds: float = 0, rate: float | None = None
) -> None:
    """Cause some of the faults, each as soon as the cluster has recovered from the last."""
    run_plan(emit, Plan(scenarios, interval_s_max=seconds, requests_min=0, repeats_s=0, rate_per_s=rate))


def run_plan(emit: Emit, plan: Plan) -> None:
    """Run a campaign among hosts of its own. Raises RuntimeError."""
    if not is_supported():
        raise SystemExit("the availability benchmark needs Linux, root and iproute2")
    if plan.rate_per_s is not None and plan.rate_per_s <= 0:
        raise SystemExit(f"tools/bench: --rate must be positive, not {plan.rate_per_s:g}")
    install_programs(plan.callers)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        Path(directory, "logs").symlink_to(LOGS)
        campaign = [sys.executable, "-m", "tools.benchmarks.availability.campaign", directory, json.dumps(asdict(plan))]
        _relay_results(with_hosts(*campaign), emit)


def _relay_results(command: Sequence[str], emit: Emit) -> None:
    variables = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                emit(**json.loads(line))
        except BaseException:
            process.kill()  # This ends everything on the hosts too.
            raise
    if process.returncode:
        raise RuntimeError(f"the campaign has ended with status {process.returncode}; see the logs in {LOGS}")
