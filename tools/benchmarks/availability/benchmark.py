"""Requests that are answered while a fault comes each minute. There is no peer. Needs Linux and root.

Three masters and three workers with three copies (site.py) serve all kinds of caller at once (load.py), through each
fault in turn (faults.py). A request is bad if its whole answer does not arrive within 10 s. For each fault and caller:

- `requests` and `bad_requests`. The objective of 99.99 % allows 3 bad ones of 30,000 from our client and through
  HAProxy. It also counts as missed if the client has any.
- `lost_s`: the bad requests over the caller's rate.
- `delay_s_max`: the longest wait, less the handler's own time.

`ran_twice` and `answered_but_not_stored` come from the users' counters at the end, and must be 0.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.site import install_programs
from tools.benchmarks.result import OURS, Emit
from tools.dev.environment import ROOT
from tools.dev.hosts import can_create_hosts, with_hosts

SCENARIOS = tuple(FAULTS)
OPTIONS = ("seconds",)
QUICK_SCENARIOS = ("kill-worker", "freeze-worker", "power-both", "restart", "deploy")
LOGS = ROOT / "build" / "availability"


def is_supported() -> bool:
    """Return whether it can run here. In a user namespace, nginx could not switch to its own account."""
    return sys.platform == "linux" and os.geteuid() == 0 and can_create_hosts()


def run(emit: Emit, scenarios: Sequence[str] = SCENARIOS, seconds: float = 60) -> None:
    """Cause a fault every so many seconds, or once the cluster has recovered from the last, if that takes longer."""
    if not is_supported():
        raise SystemExit("the availability benchmark needs Linux, root and iproute2")
    install_programs()
    faults = [each for each in SCENARIOS if each in scenarios]
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        Path(directory, "logs").symlink_to(LOGS)
        campaign = [sys.executable, "-m", "tools.benchmarks.availability.campaign", directory, str(seconds), *faults]
        _relay_results(with_hosts(*campaign), emit)


def run_quick(emit: Emit, scenarios: Sequence[str] = QUICK_SCENARIOS, seconds: float = 0) -> None:
    """Cause some of the faults, without a pause between them."""
    run(emit, scenarios, seconds)


def _relay_results(command: Sequence[str], emit: Emit) -> None:
    variables = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                emit(OURS, **json.loads(line))
        except BaseException:
            process.kill()  # This ends everything on the hosts too.
            raise
    if process.returncode:
        raise RuntimeError(f"the campaign has ended with status {process.returncode}; see the logs in {LOGS}")
