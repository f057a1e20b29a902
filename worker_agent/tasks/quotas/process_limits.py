"""Apply an instance's CPU and memory limits to a handler process, where the operating system allows it."""

from __future__ import annotations

import math
import os
import sys
from contextlib import suppress

import psutil

from coordinator.common.model import key_hash
from worker_agent.base.process.child import RunProcess


def limit_process(child: RunProcess, instance_id: str, cpu_cores: float | None, memory_gb: float | None) -> None:
    """Confine a process and its future children. None restores the worker's own limit.

    All processes of an instance get the same CPUs, so they share `cpu_cores`, rounded up. The memory limit is per
    process: beyond it, allocations fail with MemoryError.
    """
    with suppress(psutil.Error):  # The process may exit at any time.
        worker = psutil.Process()
        process = psutil.Process(child.process_id)
        if sys.platform == "linux":
            soft, hard = worker.rlimit(psutil.RLIMIT_DATA)
            if memory_gb:
                worker_bytes = sys.maxsize if soft == psutil.RLIM_INFINITY else soft
                soft = min(int(memory_gb * 2**30), worker_bytes)
            process.rlimit(psutil.RLIMIT_DATA, (soft, hard))
            cpus = _choose_cpus(worker.cpu_affinity(), instance_id, cpu_cores)
            for thread in process.threads():  # Linux sets the affinity per thread.
                with suppress(OSError):
                    os.sched_setaffinity(thread.id, cpus)
        elif sys.platform == "win32":
            cpus = _choose_cpus(worker.cpu_affinity(), instance_id, cpu_cores)
            child.job.set_limits(memory_bytes=int((memory_gb or 0) * 2**30), cpus=cpus)


def _choose_cpus(cpus: list[int], instance_id: str, cpu_cores: float | None) -> list[int]:
    """Return `cpu_cores` of `cpus`, rounded up, or all of them if there is no limit.

    They are chosen by a hash of the instance id, so that instances on one machine do not all use the first CPUs.
    """
    shuffled = sorted(cpus, key=lambda cpu: key_hash(f"{instance_id}/{cpu}"))
    return shuffled[: math.ceil(cpu_cores or len(cpus))]
