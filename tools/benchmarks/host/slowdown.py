"""Take half of the machine's CPU time away, and measure how busy the rest is. Needs Linux and root.

A real-time process on each core computes for half of every 1.9 ms. It preempts all ordinary processes alike, whatever
their nice values and cgroups. A busy loop at a normal priority would take the most from those with the highest nice
value. A cgroup around the benchmark would turn off the sharing between sessions, on which our priorities rely.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import psutil

from tools.benchmarks.host import taker
from tools.benchmarks.overload.cores import usable_cores
from tools.benchmarks.result import OURS, Emit

SHARE_VARIABLE = "BENCH_CPU_SHARE"
"""A benchmark's own child processes need the share too."""
RUNAWAY_US = 1_000_000
"""Linux kills a taker that computes for so long without sleeping. Otherwise a bug in it could hang the machine."""
PROBE_S = 5.0


def cpu_share() -> float:
    """Return the share of each core that is left to the benchmark."""
    return float(os.environ.get(SHARE_VARIABLE, "1"))


@contextmanager
def half_taken(emit: Emit) -> Iterator[None]:
    """Take half of each core during the block, and emit `taken_cpu_percent` as measured. Raises SystemExit."""
    with ExitStack() as stack:
        takers = [stack.enter_context(_taking(core)) for core in usable_cores()]
        if not takers:
            sys.exit("tools/bench: --half-cpu needs Linux")
        stack.enter_context(patch.dict(os.environ, {SHARE_VARIABLE: str(1 - taker.SHARE)}))
        begun_s = time.monotonic()
        yield
        if any(each.status() == psutil.STATUS_ZOMBIE for each in takers):
            raise RuntimeError("a process that takes the CPU time has ended early; repeat the run")
        taken_s = sum(sum(each.cpu_times()[:2]) for each in takers)
        emit(OURS, "taken_cpu_percent", 100 * taken_s / len(takers) / (time.monotonic() - begun_s), "%", {})


@contextmanager
def _taking(core: int) -> Iterator[psutil.Process]:
    # In a session of its own, Ctrl-C does not end it before the benchmark.
    with subprocess.Popen([sys.executable, "-I", taker.__file__, str(os.getpid())], start_new_session=True) as child:
        try:
            _make_real_time(child.pid, core)
            yield psutil.Process(child.pid)
        finally:
            child.kill()


def _make_real_time(process_id: int, core: int) -> None:
    if sys.platform == "linux":
        psutil.Process(process_id).rlimit(psutil.RLIMIT_RTTIME, (RUNAWAY_US, RUNAWAY_US))
        os.sched_setaffinity(process_id, [core])
        try:
            os.sched_setscheduler(process_id, os.SCHED_FIFO, os.sched_param(1))
        except PermissionError as error:
            sys.exit(f"tools/bench: --half-cpu cannot start a real-time process ({error}); run as root on the host")


class BusyMeter:
    """Measures how much of the CPU time that is left to the benchmark is in use, by any program."""

    def __init__(self) -> None:
        self._idle_before_s = _idle_s()
        self._begun_s = time.monotonic()

    def share(self) -> float:
        """Return the busy share since the meter was created."""
        available_s = (time.monotonic() - self._begun_s) * len(usable_cores()) * cpu_share()
        return 1 - (_idle_s() - self._idle_before_s) / available_s


async def measure_busy() -> float:
    """Return the busy share of the next `PROBE_S`."""
    meter = BusyMeter()
    await asyncio.sleep(PROBE_S)
    return meter.share()


async def measure_idle() -> float:
    """Take the lower of two measurements, because the first may still see the end of a start or a repair."""
    return min(await measure_busy(), await measure_busy())


def _idle_s() -> float:
    # Linux times the idle periods, but only samples the others at each tick.
    times = psutil.cpu_times(percpu=True)
    return sum(times[core].idle + getattr(times[core], "iowait", 0) for core in usable_cores())
