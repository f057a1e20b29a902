"""Pin processes to cores, and measure what they use. Only Linux can pin."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

import psutil

from tools.benchmarks.host import taker

GATEWAY_MODULE = "worker_agent.tasks.gateway.process"


def usable_cores() -> list[int]:
    """Return the cores on which this thread may run, or none if it cannot be pinned."""
    cores: list[int] = []
    if sys.platform == "linux":
        cores = sorted(os.sched_getaffinity(0))
    return cores


@contextmanager
def pinned(cores: Sequence[int]) -> Iterator[None]:
    """Move this thread to some cores for a while. The threads and processes that it starts meanwhile stay there."""
    before = usable_cores()
    _pin(cores)
    try:
        yield
    finally:
        _pin(before)


def _pin(cores: Sequence[int]) -> None:
    if sys.platform == "linux":
        os.sched_setaffinity(0, cores)


def spin_ms(cores: Sequence[int]) -> float:
    """Return the CPU time of a fixed piece of work, which shows how fast the machine is right now."""
    with pinned(cores):
        begun_s = time.thread_time()
        for number in range(10_000):
            json.loads(json.dumps({"a": [number, "b"]}))
        return 1_000 * (time.thread_time() - begun_s)


def family(root: psutil.Process) -> list[psutil.Process]:
    """Return a process and its descendants."""
    return [root, *root.children(recursive=True)]


def gateways(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    """Return those that serve a shard worker's ordinary port. Each is a child of its worker, but no handler."""
    found = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if _kind(process) == "gateway":
                found.append(process)
    return found


class CoreMeter:
    """Measures the CPU time of a server, and of the rest of this process's family, which is the harness."""

    def __init__(self, server: psutil.Process) -> None:
        self._server = server
        self._before_s = _cpu_times_s()
        self._begun_s = time.monotonic()

    def shares(self) -> dict[str, float]:
        """Return the cores that each kind of process has used so far. A process that has exited is left out."""
        used_s = _cpu_times_s()
        elapsed_s = time.monotonic() - self._begun_s
        server = family(self._server)
        shares: defaultdict[str, float] = defaultdict(float)
        for process, total_s in used_s.items():
            with suppress(psutil.NoSuchProcess):
                kind = _kind(process) if process in server else _harness_kind(process)
                shares[kind] += (total_s - self._before_s.get(process, 0)) / elapsed_s
        return dict(sorted(shares.items(), reverse=True))


def resident_mib(server: psutil.Process) -> dict[str, float]:
    """Return the resident memory of each kind of a server's processes. A shared page counts in each process."""
    sizes_mib: defaultdict[str, float] = defaultdict(float)
    for process in family(server):
        with suppress(psutil.NoSuchProcess):
            sizes_mib[_kind(process)] += process.memory_info().rss / (1 << 20)
    return sizes_mib


def _cpu_times_s() -> dict[psutil.Process, float]:
    used_s = {}
    for process in family(psutil.Process()):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            used_s[process] = times.user + times.system
    return used_s


def _harness_kind(process: psutil.Process) -> str:
    if taker.__file__ in process.cmdline():
        return "taken"
    return "proxy" if process.name() in ("haproxy", "nginx") else "harness"


def _kind(process: psutil.Process) -> str:
    command = " ".join(process.cmdline())
    if GATEWAY_MODULE in command:
        return "gateway"
    if "worker_agent.handler" in command:
        return "handlers"
    if "worker_agent.main" in command:
        return "instances"
    return "worker" if "worker-agent" in command else "other"
