"""Measure turns that open a workspace, on one worker with default settings.

- `added_s`: a turn's time beyond that of an empty handler. The first upload includes writing the files.
- `stored_kib`: what one changed file adds to the user's blobs.
- `step_cpu_ms`: the CPU time, in the worker and all its descendants, that one more step adds to a task.
- `cpu_ms`: the CPU time, in the worker and all its descendants, of starting a sandbox, and of each program in it. The
  peer is bubblewrap alone, started for each program. They need bubblewrap.
"""

from __future__ import annotations

import os
import shlex
import shutil
import statistics
import subprocess
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, wait_until
from tools.benchmarks.result import OURS, Emit

FILE_BYTES = 20_000
TURNS = 10
TIMEOUT_S = 600
PROGRAMS = 20
STEPS = 200
BUBBLEWRAP = "bwrap --unshare-all --as-pid-1 --ro-bind / / --proc /proc --dev /dev --tmpfs /tmp true"


def run(emit: Emit, files: int = 10_000) -> None:
    """Run all measurements."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=f"{__package__}.app:app") for each in config.workers)
        return replace(config, placement=replace(config.placement, shards=4, replicas=1), workers=workers)

    def time_s(name: str, **arguments: int) -> float:
        begun_s = time.perf_counter()
        client.tasks.submit(name, arguments, user="ann").result(timeout_s=TIMEOUT_S)
        return time.perf_counter() - begun_s

    def report(case: str, turns: int, changed_files: int) -> None:
        samples = [time_s("turn", files=changed_files, file_bytes=FILE_BYTES) - bare_s for _ in range(turns)]
        emit(OURS, "added_s", statistics.median(samples), "s", {"case": case, **size}, samples)

    def cpu_ms(turns: int, name: str, user: str, **arguments: int) -> float:
        worker = psutil.Process(cluster.process(cluster.worker_ids[0]).process_id)

        def total_s() -> float:
            return sum(sum(each.cpu_times()[:4]) for each in (worker, *worker.children(recursive=True)))

        before_s = total_s()
        for _ in range(turns):
            client.tasks.submit(name, arguments, user=user).result(timeout_s=TIMEOUT_S)
        return 1000 * (total_s() - before_s) / turns

    def report_step(case: str, *, is_open: bool, changed_files: int) -> None:
        steps_cpu_ms = partial(cpu_ms, 1, "steps", "ann", is_open=is_open, files=changed_files)
        steps_cpu_ms(count=1)  # The copy may have to be restored first.
        added_ms = steps_cpu_ms(count=1 + STEPS) - steps_cpu_ms(count=1)
        emit(OURS, "step_cpu_ms", added_ms / STEPS, "ms", {"case": case, **size})

    def report_sandbox(turns: int) -> None:
        none_ms, one_ms, many_ms = (cpu_ms(turns, "programs", "bob", count=count) for count in (0, 1, 1 + PROGRAMS))
        program_ms = (many_ms - one_ms) / PROGRAMS
        emit(OURS, "cpu_ms", one_ms - none_ms - program_ms, "ms", {"case": "sandbox"})
        emit(OURS, "cpu_ms", program_ms, "ms", {"case": "program"})
        before_s = sum(os.times()[2:4])
        for _ in range(turns):
            subprocess.run(shlex.split(BUBBLEWRAP), check=True)
        emit("bubblewrap", "cpu_ms", 1000 * (sum(os.times()[2:4]) - before_s) / turns, "ms", {"case": "program"})

    def wait_ready() -> None:
        cluster.wait_ready()
        wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "slots")
        time_s("bare")

    size = {"files": files, "MB": files * FILE_BYTES // 10**6}
    with (
        TemporaryDirectory() as directory,
        LocalCluster(Path(directory), masters=1, workers=1, change=configure) as cluster,
    ):
        cluster.start()
        client = cluster.client()
        wait_ready()
        bare_s = statistics.median(time_s("bare") for _ in range(TURNS))
        if shutil.which("bwrap"):
            report_sandbox(min(files // 40, 100))
        report("first upload", 1, files)
        report("unchanged", TURNS, 0)
        used_bytes = client.blobs.usage("ann").used_bytes
        report("one changed file", TURNS, 1)
        emit(OURS, "stored_kib", (client.blobs.usage("ann").used_bytes - used_bytes) / TURNS / 1024, "KiB", size)
        report_step("no workspace", is_open=False, changed_files=0)
        report_step("no file touched", is_open=True, changed_files=0)
        report_step("three changed files", is_open=True, changed_files=3)
        cluster.restart(cluster.worker_ids[0])
        wait_ready()
        report("cold restore", 1, 0)
        cluster.stop()


def run_quick(emit: Emit) -> None:
    """Run every measurement on a small workspace."""
    run(emit, 200)
