"""Derive the configuration of a worker that joins from that of the masters."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from urllib.parse import unquote, urlsplit

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.loader import worker_settings
from coordinator.common.config.schema import list_options
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.config.settings import ClusterConfig, DiscoverySettings, WorkerSettings
from coordinator.common.tls.constraints import with_constraints

MASTER_SECTIONS = (
    "alerts",
    "backup",
    "bottlenecks",
    "scaling",
    "provisioner",
    "provisioners",
    "shard_provisioner",
    "workers",
)
"""Sections that workers do not receive. Some contain secrets."""

_log = logging.getLogger(__name__)


def worker_config(config: ClusterConfig, node_id: str, constraints: WorkerConstraints | None) -> ClusterConfig:
    """Return the configuration to send to a joining worker, with that worker's own settings in [worker]."""
    settings = worker_settings(config, node_id)
    if settings not in config.workers:
        settings = protected_like(settings, config.workers)
    if constraints is not None:
        settings = with_constraints(settings, constraints)
        if constraints.omits_app:
            settings = replace(settings, app="")
        config = config if constraints.holds_shards else without_shard_secrets(config)
    return replace(
        config,
        cron=replace(config.cron, jobs=()),
        worker=settings,
        **{option.name: option.default for option in list_options(ClusterConfig) if option.name in MASTER_SECTIONS},
    )


def protected_like(settings: WorkerSettings, others: Sequence[WorkerSettings]) -> WorkerSettings:
    """Add every protection that one of the other workers has, because the same callers and handlers reach them all."""
    workers = [settings, *others]
    hidden_paths = [path for worker in workers for path in worker.hidden_paths]
    tls_choices = [worker.gateway_tls for worker in workers if worker.gateway_tls is not None]
    return replace(
        settings,
        gateway_tls=any(tls_choices) if tls_choices else None,
        confine=any(worker.confine for worker in workers),
        hidden_paths=tuple(dict.fromkeys(hidden_paths)),
    )


def without_shard_secrets(config: ClusterConfig) -> ClusterConfig:
    """Remove the credentials that an instance must not have: those of the brokers, the blob bucket and Consul."""
    discovery = DiscoverySettings() if config.discovery.consul.token else config.discovery
    tasks, cache = replace(config.tasks, sources=()), config.cache
    if cache.redis_url and any(_shares_login(cache.redis_url, each.url) for each in config.tasks.sources):
        _log.warning("instances get no cache.redis_url, because its login also opens a source; give the cache its own")
        cache = replace(cache, redis_url="")
    return replace(config, tasks=tasks, discovery=discovery, cache=cache, blobs=BlobSettings())


def _shares_login(cache_url: str, source_url: str) -> bool:
    cache, source = urlsplit(cache_url), urlsplit(source_url)
    if cache.password or source.password:
        return unquote(cache.password or "") == unquote(source.password or "")
    return (cache.hostname, cache.port or 6379) == (source.hostname, source.port or 6379)
