"""Create the broker clients for a backend URL. Client libraries are optional and imported on first use."""

from __future__ import annotations

import importlib

from coordinator.common.model.errors import BackendUnavailable
from worker_agent.tasks.backends.interface import Backlog, RecordStore


def has_store(url: str) -> bool:
    """Return whether the backend stores task records itself. Otherwise they are in the embedded store."""
    return url.startswith("redis")


def has_backlog(url: str, queue: str) -> bool:
    """Return whether a queue's runnable tasks pass through the broker."""
    return url.startswith("amqp") or (url.startswith("redis") and queue == "critical")


def load_client(url: str) -> None:
    """Import a broker's client library. Raises BackendUnavailable if it is missing."""
    extra, module = ("redis", "redis.asyncio") if url.startswith("redis") else ("rabbitmq", "aio_pika")
    try:
        importlib.import_module(module)
    except ImportError as error:
        raise BackendUnavailable(
            f"cannot load the {extra} backend ({error}); run `pip install 'fleet-coordinator[{extra}]'` on every worker"
        ) from None


def make_store(url: str, cluster: str, partition: str) -> RecordStore:
    """Return an unopened store. Raises BackendUnavailable if the client library is missing."""
    load_client(url)
    from worker_agent.tasks.backends.redis import RedisStore

    return RedisStore(url, cluster, partition)


async def check_settings(url: str) -> list[str]:
    """Return a warning for each broker setting that can lose tasks. A broker without records cannot lose any."""
    if not has_store(url):
        return []
    from worker_agent.tasks.backends import redis

    return await redis.check_settings(url)


def make_backlog(url: str, cluster: str, partition: str, queue: str) -> Backlog:
    """Return an unopened backlog. Raises BackendUnavailable if the client library is missing."""
    load_client(url)
    if url.startswith("redis"):
        from worker_agent.tasks.backends.redis import RedisBacklog

        return RedisBacklog(url, cluster, partition, queue)
    from worker_agent.tasks.backends.rabbitmq import RabbitBacklog

    return RabbitBacklog(url, cluster, partition, queue)
