"""The first part of a worker's start: what it needs to begin loading its app.

Importing the app and its libraries takes most of a start, and happens in another process. This module therefore imports
as little as it can. The rest of the daemon, from agent.py on, is imported while that process works.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from coordinator.client import AsyncClusterClient
from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.config.machine_share import MachineShare
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.feature_list import TASK_LAYER, resolve
from coordinator.common.model import SystemClock
from coordinator.common.runtime.accounts import check_access
from coordinator.common.runtime.data_format import DAEMON_FILES
from coordinator.common.runtime.endpoints import worker_endpoints
from coordinator.common.runtime.files import read_if_exists
from coordinator.common.runtime.lock import DirectoryLock
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import certificates
from coordinator.common.tls.credentials import Credentials, daemon_credentials
from worker_agent.base.link.client import Links
from worker_agent.base.link.relay import Relays
from worker_agent.base.process.confinement.plan import app_directory, plan_confinement, releases_directory
from worker_agent.cluster.context import ASSIGNMENT_FILE, STORES_DIRECTORY, WorkerContext, find_shard_workers
from worker_agent.cluster.session.assignments import AssignmentTracker, Stored, decode
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.session.contact import LeaderContact
from worker_agent.cluster.task_layer import LoadConfig, OpenTaskLayer, TaskLayer
from worker_agent.daemon.link_methods import LINK_METHODS

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Foundation:
    """A worker that has locked its directory, and has begun to load its app."""

    context: WorkerContext
    client: AsyncClusterClient
    tasks: TaskLayer


@asynccontextmanager
async def open_foundation(
    config: ClusterConfig,
    settings: WorkerSettings,
    *,
    share: MachineShare | None = None,
    config_source: Path | None = None,
    env_file: EnvironmentFile | None = None,
    load_config: LoadConfig | None = None,
) -> AsyncIterator[Foundation]:
    """Lock the directory, connect, and begin to load the app. Raises CoordinatorError or OSError.

    Args:
        config_source: The file that the configuration came from.
        load_config: Reads the configuration again, with the overrides in an environment.
    """
    async with AsyncExitStack() as stack:
        context, client = await _open_context(stack, config, settings, share=share, config_source=config_source)
        open_task_layer: OpenTaskLayer = resolve(TASK_LAYER)
        opening = open_task_layer(context, client, env_file=env_file, load_config=load_config)
        yield Foundation(context=context, client=client, tasks=await stack.enter_async_context(opening))


def _check_access(config: ClusterConfig, worker_id: str) -> None:
    """Check all of the worker's directories at once, so that one command repairs them. Raises WrongAccount."""
    directory = Path(config.data_directory, worker_id)
    apps = app_directory(config, worker_id)
    releases = releases_directory(config, worker_id)
    check_access(
        {
            directory: DAEMON_FILES,
            apps.parent: [worker_id],
            releases.parent: [worker_id, *(f"{worker_id}/{each}" for each in DAEMON_FILES)],
        }
    )


async def _open_context(
    stack: AsyncExitStack,
    config: ClusterConfig,
    settings: WorkerSettings,
    *,
    share: MachineShare | None,
    config_source: Path | None,
) -> tuple[WorkerContext, AsyncClusterClient]:
    endpoints = await in_thread(worker_endpoints, settings, config.masters)
    directory = Path(config.data_directory) / settings.id
    await in_thread(_check_access, config, settings.id)
    lock = DirectoryLock(directory)
    await in_thread(lock.acquire)
    stack.callback(lock.release)
    stored = await in_thread(_read_assignment, directory / ASSIGNMENT_FILE)
    credentials = daemon_credentials(config, certificates.Role.WORKER, settings.id)
    confinement = await in_thread(plan_confinement, config, settings, config_source, app_directory(config, settings.id))
    for gap in confinement.gaps:
        _log.warning("%s", gap)

    masters = [master.grpc_address for master in config.masters]
    client = await stack.enter_async_context(AsyncClusterClient(masters, credentials=credentials))
    client.master_connections.learn(stored.assignment.masters if stored else ())
    links = Links(credentials, LINK_METHODS)
    stack.push_async_callback(links.close)
    session = config.session.for_worker(settings.stateless)
    shard_workers = partial(find_shard_workers, client.state_calls, session.heartbeat_s)
    relays = Relays(links, shard_workers, client.worker_connections.retire, is_instance=settings.stateless)
    stack.push_async_callback(relays.close)
    client.worker_connections.use_links(links.channel, relays.grpc_address)

    clock = SystemClock()
    cluster_clock = ClusterClock(clock)
    context = WorkerContext(
        config=config,
        settings=settings,
        share=share,
        endpoints=endpoints,
        directory=directory,
        holds_data=await in_thread(_may_hold_data, directory, credentials),
        stored=stored,
        assignments=AssignmentTracker(stored, config.state.min_in_sync),
        credentials=credentials,
        confinement=confinement,
        clock=clock,
        cluster_clock=cluster_clock,
        contact=LeaderContact(cluster_clock, session.suspect_s),
        masters=client.master_connections,
        workers=client.worker_connections,
        state_calls=client.state_calls,
        links=links,
        relays=relays,
    )
    return context, client


def _may_hold_data(directory: Path, credentials: Credentials | None) -> bool:
    """Return False for an instance that has never been a shard worker.

    The masters refuse an instance's certificate from a worker that holds shards. `--stateless` alone promises less:
    such a worker may still have shards to hand off. The copies that a drained worker retains must stay erasable.
    """
    is_instance = credentials is not None and credentials.identity.role is certificates.Role.INSTANCE
    return not is_instance or any(each.is_file() for each in (directory / STORES_DIRECTORY).rglob("*"))


def _read_assignment(path: Path) -> Stored | None:
    content = read_if_exists(path)
    return None if content is None else decode(content, str(path))
