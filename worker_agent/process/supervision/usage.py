"""Measure the memory and the number of processes. An ordinary account cannot rely on having a cgroup. Linux only."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from worker_agent.process.supervision.groups import read_status

PROCESSES_MAX = 256
THREADS_MAX = 4096
DESCRIPTORS_MAX = 16_384
"""One thread reads those of all users' programs at each sample."""


def find_excess(processes: list[int], memory_bytes_max: int) -> str:
    """Return which limit these processes exceed together, or "". Blocks."""
    if len(processes) > PROCESSES_MAX:
        return f"the programs had more than {PROCESSES_MAX} processes"
    threads, descriptors, used_bytes = 0, 0, {}
    for process_id in processes:
        with suppress(OSError, IndexError):
            status = read_status(process_id)
            if "RssAnon" not in status:  # Its first thread has exited.
                status = read_status(int(os.listdir(f"/proc/{process_id}/task")[-1]))
            threads += int(status["Threads"])
            sizes = (status.get(name, "0").split()[0] for name in ("RssAnon", "RssShmem", "VmSwap"))
            used_bytes[status["Pid"]] = 1024 * sum(map(int, sizes))
            descriptors += len(os.listdir(f"/proc/{status['Pid']}/fd"))
        if descriptors > DESCRIPTORS_MAX:
            return f"the programs had more than {DESCRIPTORS_MAX} open files"
    if threads > THREADS_MAX:
        return f"the programs had more than {THREADS_MAX} threads"
    # The first sum is cheap, but counts a page again for each fork that shares it.
    if sum(used_bytes.values()) > memory_bytes_max < sum(_share_bytes(*each) for each in used_bytes.items()):
        return f"the programs used more than workspace.memory_bytes_max = {memory_bytes_max} bytes"
    return ""


def _share_bytes(thread: str, used_bytes: int) -> int:
    try:
        text = Path(f"/proc/{thread}/smaps_rollup").read_text()
    except PermissionError:
        return used_bytes
    except OSError:
        return 0
    return 1024 * sum(map(int, re.findall(r"(?:Pss_Anon|Pss_Shmem|SwapPss): *(\d+)", text)))
