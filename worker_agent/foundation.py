"""The first part of a worker's start: what it needs to begin loading its app.

Importing the app and its libraries takes most of a start, and happens in another process. This module therefore imports
as little as it can. The rest of the daemon, from agent.py on, is imported while that process works.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.client import AsyncClusterClient
from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model import SystemClock
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.endpoints import worker_endpoints
from coordinator.common.runtime.files import read_if_exists
from coordinator.common.runtime.lock import DirectoryLock
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import certificates
from coordinator.common.tls.credentials import daemon_credentials
from worker_agent.cluster.session.assignments import Stored, decode
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.session.contact import LeaderContact
from worker_agent.common.link.client import Links
from worker_agent.common.link.relay import Relays
from worker_agent.common.process.confinement.plan import app_directory, plan_confinement, releases_directory
from worker_agent.common.process.heap import without_garbage_collection
from worker_agent.link_methods import LINK_METHODS
from worker_agent.tasks.releases.store import ReleaseStore

if TYPE_CHECKING:
    from worker_agent.tasks.executor.executor import Executor

ASSIGNMENT_FILE = "assignment.bin"

_log = logging.getLogger(__name__)


class Foundation:
    """A worker's directory, credentials, connections to the cluster, and executor. Use it within `opened`.

    Args:
        config_source: The file that the configuration came from.
        load_config: Reads the configuration again, with the overrides in an environment.
    """

    def __init__(
        self,
        config: ClusterConfig,
        settings: WorkerSettings,
        *,
        config_source: Path | None = None,
        env_file: EnvironmentFile | None = None,
        load_config: Callable[[Mapping[str, str]], ClusterConfig] | None = None,
    ) -> None:
        self.config = config
        self.settings = settings
        self.clock = SystemClock()
        self.cluster_clock = ClusterClock(self.clock)
        self.contact = LeaderContact(self.cluster_clock, config.session.for_worker(settings.stateless).suspect_s)
        self.directory = Path(config.data_directory) / settings.id
        self.assignment_path = self.directory / ASSIGNMENT_FILE
        self.heartbeat_s = config.session.for_worker(settings.stateless).heartbeat_s
        self.executor: Executor | None = None
        """None if the worker runs no app."""
        self._config_source = config_source
        self._env_file = env_file
        self._load_config = load_config
        self._loading: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Lock the directory, connect, and begin to load the app. Raises CoordinatorError or OSError."""
        async with AsyncExitStack() as stack:
            self.endpoints = await in_thread(worker_endpoints, self.settings, self.config.masters)
            lock = DirectoryLock(self.directory)
            await in_thread(lock.acquire)
            stack.callback(lock.release)
            self.stored = await in_thread(self._read_assignment)
            self.credentials = daemon_credentials(self.config, certificates.Role.WORKER, self.settings.id)
            await self._plan_confinement()
            await self._connect(stack)
            self._open_releases(stack)
            if self.settings.app:
                self.executor = self._create_executor()
                stack.push_async_callback(self.executor.close)
                self._loading = asyncio.create_task(self.executor.load())
                stack.push_async_callback(_cancel, self._loading)
            yield

    async def wait_until_loaded(self) -> None:
        """Wait until the app has been imported, if there is one. Raises the errors of `Executor.load`."""
        if self._loading is not None:
            await self._loading

    async def shard_workers(self) -> set[str]:
        """Return the shard workers' gRPC addresses. Without the masters, use the last known shard map."""
        shard_map = self.cluster.task_router.calls.map
        with suppress(CoordinatorError):
            await shard_map.poll(self.heartbeat_s)
        return shard_map.cached.worker_addresses() if shard_map.cached else set()

    def _read_assignment(self) -> Stored | None:
        content = read_if_exists(self.assignment_path)
        return None if content is None else decode(content, str(self.assignment_path))

    async def _plan_confinement(self) -> None:
        own = app_directory(self.config, self.settings.id)
        self.confinement = await in_thread(plan_confinement, self.config, self.settings, self._config_source, own)
        for gap in self.confinement.gaps:
            _log.warning("%s", gap)

    async def _connect(self, stack: AsyncExitStack) -> None:
        masters = [master.grpc_address for master in self.config.masters]
        self.cluster = await stack.enter_async_context(AsyncClusterClient(masters, credentials=self.credentials))
        self.cluster.master_connections.learn(self.stored.assignment.masters if self.stored else ())
        self.cluster.task_router.catalog.instance_id = self.settings.id
        self.links = Links(self.credentials, LINK_METHODS)
        stack.push_async_callback(self.links.close)
        connections = self.cluster.worker_connections
        self.relays = Relays(self.links, self.shard_workers, connections.retire)
        stack.push_async_callback(self.relays.close)
        connections.use_links(self.links.channel, self.relays.grpc_address)

    def _open_releases(self, stack: AsyncExitStack) -> None:
        self.archives = ArchiveStorage(self.cluster.task_router.calls)
        unpacked = releases_directory(self.config, self.settings.id)
        is_confined = bool(self.confinement.options)
        self.releases = ReleaseStore(self.directory, unpacked, self.archives.fetch, is_confined=is_confined)
        stack.callback(self.releases.close)

    def _create_executor(self) -> Executor:
        with without_garbage_collection():
            from worker_agent.tasks.executor.executor import Executor  # A worker without an app does not need it.

        return Executor(
            self.config,
            self.settings,
            self.cluster,
            self.cluster_clock,
            constraints=self.credentials.loaded.leaf.constraints if self.credentials else None,
            confinement=self.confinement,
            store=self.releases,
            was_connected_at=self.contact.was_connected_at,
            env_file=self._env_file,
            load_config=self._load_config,
        )


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
