"""The entry point of the tasks' part of a worker. It imports little, so that the app begins to load early."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.client import AsyncClusterClient
from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.runtime.heap import import_in_thread, without_garbage_collection
from worker_agent.base.process.confinement.plan import releases_directory
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.task_layer import LoadConfig, TaskLayer, TaskLayerParts
from worker_agent.tasks.releases.store import ReleaseStore

if TYPE_CHECKING:
    from worker_agent.cluster.assembly import ClusterParts
    from worker_agent.cluster.data_parts import TaskHooks
    from worker_agent.tasks.executor.executor import Executor


@dataclass(frozen=True, kw_only=True)
class _Foundation:
    """Implements `TaskLayer`."""

    context: WorkerContext
    client: AsyncClusterClient
    archives: ArchiveStorage
    releases: ReleaseStore
    executor: Executor | None
    """None if the worker runs no app."""
    loading: asyncio.Task[None] | None
    """Runs `Executor.load`."""

    async def prepare(self) -> TaskHooks | None:
        await import_in_thread("worker_agent.tasks.assembly")
        if "gateway" in self.context.endpoints:
            await import_in_thread("worker_agent.tasks.gateway.ports")
        if not self.context.holds_data:
            return None
        await import_in_thread("worker_agent.tasks.owner_parts")
        await import_in_thread("jwt")  # The first user token must not wait for it.
        from worker_agent.tasks.owner_parts import create_task_hooks

        return create_task_hooks(self.client, self.executor)

    def assemble(self, cluster: ClusterParts) -> TaskLayerParts:
        from worker_agent.tasks.assembly import TaskParts

        return TaskParts(
            self.context,
            cluster,
            client=self.client,
            executor=self.executor,
            releases=self.releases,
            archives=self.archives,
        )

    async def wait_until_loaded(self) -> None:
        if self.loading is not None:
            await self.loading


@asynccontextmanager
async def open_task_layer(
    context: WorkerContext,
    client: AsyncClusterClient,
    *,
    env_file: EnvironmentFile | None,
    load_config: LoadConfig | None,
) -> AsyncIterator[TaskLayer]:
    """Open the worker's copies of releases, and begin to load its app. Raises CoordinatorError or OSError."""
    settings = context.settings
    client.task_router.catalog.instance_id = settings.id
    async with AsyncExitStack() as stack:
        archives = ArchiveStorage(context.state_calls)
        unpacked = releases_directory(context.config, settings.id)
        is_confined = bool(context.confinement.options)
        releases = ReleaseStore(context.directory, unpacked, archives.fetch, is_confined=is_confined)
        stack.callback(releases.close)
        executor = None
        loading = None
        if settings.app:
            executor = _create_executor(context, client, releases, env_file=env_file, load_config=load_config)
            stack.push_async_callback(executor.close)
            loading = asyncio.create_task(executor.load())
            stack.push_async_callback(_cancel, loading)
        yield _Foundation(
            context=context, client=client, archives=archives, releases=releases, executor=executor, loading=loading
        )


def _create_executor(
    context: WorkerContext,
    client: AsyncClusterClient,
    releases: ReleaseStore,
    *,
    env_file: EnvironmentFile | None,
    load_config: LoadConfig | None,
) -> Executor:
    with without_garbage_collection():
        from worker_agent.tasks.executor.executor import Executor  # A worker without an app does not need it.

    return Executor(
        context.config,
        context.settings,
        client,
        context.cluster_clock,
        constraints=context.credentials.loaded.leaf.constraints if context.credentials else None,
        confinement=context.confinement,
        store=releases,
        was_connected_at=context.contact.was_connected_at,
        env_file=env_file,
        load_config=load_config,
    )


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
