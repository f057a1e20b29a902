"""Size a leak so that a worker reports that its memory is nearly full, and yet does not kill the handler."""

import psutil

from tests.support.handlers import worker_of
from worker_agent.base.process.cgroup_limits import memory_for_app
from worker_agent.cluster.telemetry.resources import own_bytes

NEARLY_FULL_SHARE = 0.97


def bytes_until_nearly_full(handler_pid: int, *, machine_bytes: int) -> int:
    """Return how much a handler must leak, on a machine or in a container with so much memory."""
    worker = worker_of(psutil.Process(handler_pid))
    used_bytes = sum(own_bytes(each) for each in worker.children(recursive=True))
    return round(NEARLY_FULL_SHARE * memory_for_app(machine_bytes)) - used_bytes
