"""Create the broker clients for a backend URL. Client libraries are optional and imported on first use."""

from __future__ import annotations

from coordinator.model.errors import BackendUnavailable
from worker_agent.tasks.backends.interface import Backlog, RecordStore


def has_store(url: str) -> bool:
    """Return whether the backend stores task records itself. Otherwise they are in the embedded store."""
    return url.startswith("redis")


def has_backlog(url: str, queue: str) -> bool:
    """Return whether a queue's runnable tasks pass through the broker."""
    return url.startswith("amqp") or (url.startswith("redis") and queue == "critical")


def make_store(url: str, cluster: str, partition: str) -> RecordStore:
    """Return an unopened store. Raises BackendUnavailable if the client library is missing."""
    raise BackendUnavailable(f"unsupported backend {url.partition(':')[0]}")


def make_backlog(url: str, cluster: str, partition: str, queue: str) -> Backlog:
    """Return an unopened backlog. Raises BackendUnavailable if the client library is missing."""
    raise BackendUnavailable(f"unsupported backend {url.partition(':')[0]}")
