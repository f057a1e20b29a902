"""Measure turns that open a workspace, on one worker with default settings.

- `added_s`: a turn's time beyond that of an empty handler. The first upload includes writing the files.
- `stored_kib`: what one changed file adds to the user's blobs.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.local_cluster import LocalCluster, wait_until
from tools.benchmarks.result import OURS, Emit

FILE_BYTES = 20_000
TURNS = 10
TIMEOUT_S = 600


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
        report("first upload", 1, files)
        report("unchanged", TURNS, 0)
        used_bytes = client.blobs.usage("ann").used_bytes
        report("one changed file", TURNS, 1)
        emit(OURS, "stored_kib", (client.blobs.usage("ann").used_bytes - used_bytes) / TURNS / 1024, "KiB", size)
        cluster.restart(cluster.worker_ids[0])
        wait_ready()
        report("cold restore", 1, 0)
        cluster.stop()


def run_quick(emit: Emit) -> None:
    """Run every measurement on a small workspace."""
    run(emit, 200)
