"""Run a daemon whose slowest timers are shortened: `daemon.py MODULE ARGUMENTS...`.

These timers run on the monotonic clock, which does not jump. In a real month each would fire thousands of times.
"""

import runpy
import sys

MASTER = "coordinator.server.main"
WORKER = "worker_agent.main"


def shorten_master_timers() -> None:
    from coordinator.features.backups import schedule

    schedule.WAIT_S_MAX = 20.0


def shorten_worker_timers() -> None:
    from worker_agent.cluster.blobs import collector
    from worker_agent.cluster.session import cluster_clock
    from worker_agent.tasks.owner import host

    # The masters see a jump up to two seconds apart. A worker that followed each leader at once could go forward, back
    # and forward again, and would rightly run a daily schedule twice.
    cluster_clock.STEP_AFTER_S = 3.0
    host.SWEEP_S_MAX = 10.0
    collector.INTERVAL_S_MAX = 10.0


if __name__ == "__main__":
    module = sys.argv.pop(1)
    if module == MASTER:
        shorten_master_timers()
    else:
        shorten_worker_timers()
    runpy.run_module(module, run_name="__main__", alter_sys=True)
