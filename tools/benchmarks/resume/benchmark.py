"""What users notice when a worker dies, freezes or restarts. Five workers with default settings; there is no peer.

- `resume_s`: from the signal until a client has the result of every affected task. A frozen holder is only silent,
  so it keeps its lease.
- `failed_requests`, `request_s_max`: turns during a graceful restart.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from pathlib import Path
from statistics import median

import uvloop

from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.resume.faults import fail_holder, freeze_owner
from tools.benchmarks.resume.fleet import ROLES, WORKERS, Fleet, configure, started
from tools.benchmarks.resume.restarts import PATHS, restart_under_load


def run(emit: Emit, rounds: int = 3) -> None:
    """Measure each kill and the frozen owner in every round, and the other cases once."""

    async def measure(cluster: LocalCluster) -> None:
        async with started(cluster) as fleet:
            await measure_restarts(emit, fleet)
            await measure_faults(emit, fleet, rounds)

    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        with LocalCluster(Path(directory), masters=1, workers=WORKERS, change=configure) as cluster:
            uvloop.run(measure(cluster))


def run_quick(emit: Emit) -> None:
    """Measure each case once."""
    run(emit, rounds=1)


async def measure_restarts(emit: Emit, fleet: Fleet) -> None:
    """Restart a worker of each role."""
    for path in PATHS:
        for role in ROLES:
            outcomes = await restart_under_load(fleet, await fleet.find(role), path)
            params = {"worker": role, "path": path}
            emit(OURS, "requests", len(outcomes.times_s), "requests", params)
            emit(OURS, "failed_requests", len(outcomes.failures), "requests", params)
            emit(OURS, "request_s_max", max(outcomes.times_s), "s", params)
            for failure in outcomes.failures:
                print(f"FAILED: {params}: {failure}", file=sys.stderr)


async def measure_faults(emit: Emit, fleet: Fleet, rounds: int) -> None:
    """Kill a holder of each role, and freeze an owner and a holder."""
    for role in (*ROLES, None):
        times_s = []
        for _ in range(rounds):
            fault = fail_holder(fleet, await fleet.find(role), signal.SIGKILL) if role else freeze_owner(fleet)
            times_s.append((await fault)[0])
            await fleet.recover()
        name = f"killed holder, {role}" if role else "frozen owner"
        emit(OURS, "resume_s", median(times_s), "s", {"fault": name}, times_s)
    elapsed_s, _ = await fail_holder(fleet, await fleet.find("stateless"), signal.SIGSTOP)
    emit(OURS, "resume_s", elapsed_s, "s", {"fault": "frozen holder, stateless"})
