"""Run a worker that counts events for which it has no metrics. Usage: FILE [OPTIONS OF worker-agent].

The counts are in a mapped file, so reading them costs the worker nothing. This script also runs on other commits, so
it imports nothing from tools.
"""

from __future__ import annotations

import mmap
import pkgutil
import sys
from array import array
from pathlib import Path

METHODS = {
    "commits": "worker_agent.cluster.shards.shard:LocalShard.submit",
    "syncs": "worker_agent.cluster.storage.commit_log:CommitLog.write",
    "replication_messages": "worker_agent.cluster.replication.transport:Replication.send",
    "dispatcher_frames": "worker_agent.tasks.executor.owners.holder:Holder.on_frame",
    "instance_frames": "worker_agent.tasks.owner.node:TaskNode.on_frame",
}
"""Each call is one event. A frame is named after its sender, and counted by its receiver."""


def read_counts(path: Path) -> dict[str, int]:
    """Return a worker's counts so far."""
    return dict(zip(METHODS, array("q", path.read_bytes()), strict=True))


def _count_calls(method_path: str, counts: memoryview, index: int) -> None:
    class_path, _, name = method_path.rpartition(".")
    owner = pkgutil.resolve_name(class_path)
    method = getattr(owner, name)

    def counted(*arguments: object, **keywords: object) -> object:
        counts[index] += 1
        return method(*arguments, **keywords)

    setattr(owner, name, counted)


def _run_worker() -> None:
    import worker_agent
    from worker_agent.daemon.main import main

    # Earlier commits have these modules in worker_agent/data.
    package = "cluster" if Path(worker_agent.__file__).with_name("cluster").is_dir() else "data"
    path = Path(sys.argv[1])
    path.write_bytes(array("q", [0] * len(METHODS)).tobytes())
    with path.open("r+b") as file:
        counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    for index, method_path in enumerate(METHODS.values()):
        _count_calls(method_path.replace(".cluster.", f".{package}."), counts, index)
    main(sys.argv[2:])


if __name__ == "__main__":
    _run_worker()
