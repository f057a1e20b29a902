"""Make an instance converge on its app's current release, whatever becomes of the command that deployed it.

The catalog has the release's number. When that changes, the instance asks the masters for the deployment, and reloads.

Invariants:

1. A starting instance offers no slot until `has_settled`: it has the current release, or has failed to load it.
   Nor does a returning one while it `is_catching_up`. Its own dispatcher may not have heard from the others yet.
2. A failed load is repeated until it succeeds, or a later deployment cancels it. The old code stays meanwhile, and the
   dispatchers give it only what no instance with the current release could run (dispatcher/routing.py).
3. On hold, an instance keeps a release that is newer than that of the restored masters.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.apps.deployments.client import RELOAD_TIMEOUT_S, get_deployment
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.rpc.retry import may_retry
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.threads import in_thread
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.reloading.reload import AppReloader
from worker_agent.tasks.executor.reloading.source import AppSource
from worker_agent.tasks.releases.store import ReleaseStore

SHARD_WORKER_PATIENCE_S = 1.0
"""How long a starting worker waits for the masters to name the current release.

It is short, because the worker does not serve its shards meanwhile.
"""
RETRY_S_MIN = 2.0
RETRY_S_MAX = 30.0
OUTAGE_RETRY_S = 1.0

_log = logging.getLogger(__name__)


class _Goal(NamedTuple):
    number: int
    is_on_hold: bool


class ReleaseReconciler:
    """Reloads the instance's app whenever the catalog names another release.

    Call `choose_first`, and then `run`. Call `note_loaded` for each version that begins to serve.

    Args:
        was_connected_at: Returns whether the leader has heard the worker ever since a time, in Unix milliseconds.
        on_change: Called when `next_number` may have changed.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        cluster: AsyncClusterClient,
        *,
        store: ReleaseStore,
        source: AppSource,
        reloader: AppReloader,
        was_connected_at: Callable[[int], bool],
        on_change: Callable[[], None],
    ) -> None:
        self.deployment = Deployment(app=settings.app)
        """The deployment that the instance runs. Until one is loaded, it is the one saved before the restart."""
        self.environment: AppEnvironment | None = None
        """The directory, variables and settings of the loaded app version; None until one is loaded."""
        self.has_settled = asyncio.Event()
        self.error = ""
        """Why it cannot load the release `failed_number`. It may quote a secret."""
        self.failed_number = 0
        self.hides_disk = False
        """Whether the worker started with its current release while a different copy of the app was on its disk."""
        self._settings = settings
        self._masters = cluster.master_connections
        self._catalog = cluster.task_router.catalog
        self._store = store
        self._source = source
        self._reloader = reloader
        self._was_connected_at = was_connected_at
        self._on_change = on_change
        self._changing_to: Release | None = None
        store.keepers.append(lambda: [self.deployment.release.archive_hash])

    @property
    def number(self) -> int:
        """The number of the release that gets new attempts; 0 if there is none or the current one failed to load.

        The old number is not reported after a failure, because after a restore it may be higher than the current one.
        """
        return 0 if self.error else self.deployment.release.number

    @property
    def next_number(self) -> int:
        """The number of the release that this instance is loading along with the others; otherwise `number`."""
        if self._changing_to and not self.error and not self.is_catching_up:
            return self._changing_to.number
        return self.number

    @property
    def is_catching_up(self) -> bool:
        """Whether the worker is loading a release, and has not been connected ever since that was deployed.

        Such an instance takes no tasks until the load succeeds or fails. Connected instances all reload at the same
        time, so they must keep serving meanwhile.
        """
        if self._changing_to is None or self.error:
            return False
        return not self._was_connected_at(self._changing_to.deployed_unix_ms)

    async def choose_first(self) -> Deployment | None:
        """Return the deployment to load at startup, or None if its release is new or must be fetched by `run`."""
        saved = await self._store.load_deployment(self._settings.app)
        self.deployment = saved or self.deployment
        timeout_s = None if self._settings.stateless and not saved else SHARD_WORKER_PATIENCE_S
        try:
            first = await get_deployment(self._masters, self._settings.app, timeout_s)
        except CoordinatorError:
            first = self.deployment
        archive_hash = first.release.archive_hash
        if not self._is_same_release(first) or (archive_hash and not await self._store.read(archive_hash)):
            return None
        return first

    def note_loaded(self, environment: AppEnvironment) -> None:
        """Record the version that now gets new attempts."""
        self.environment = environment
        self.deployment = environment.deployment
        self.error = ""
        self.hides_disk = False

    async def run(self) -> None:
        """Follow the catalog until cancelled."""
        while True:
            try:
                goal = self._goal_in(await self._catalog.get())
            except CoordinatorError:
                await asyncio.sleep(OUTAGE_RETRY_S)
                continue
            async with asyncio.TaskGroup() as group:
                converging = group.create_task(self._converge(goal))
                while self._goal_in(self._catalog.current) == goal:
                    await self._catalog.wait_for_change(self._catalog.current)
                converging.cancel()

    @asynccontextmanager
    async def job_variables(self) -> AsyncIterator[Mapping[str, str] | None]:
        """Yield the environment of the current release for a cron job, or None without one. Raises CoordinatorError."""
        number = self._goal_in(await self._catalog.get()).number
        if not number:
            yield None
            return
        if self.environment and number == self.deployment.release.number:
            variables = self.environment.variables
            async with self._store.use(self.deployment.release.archive_hash):
                yield variables
            return
        async with self._source.open(await get_deployment(self._masters, self._settings.app)) as environment:
            yield environment.variables

    def _goal_in(self, catalog: Catalog) -> _Goal:
        return _Goal(catalog.releases.get(self._settings.app, 0), catalog.is_on_hold)

    def _is_same_release(self, deployment: Deployment) -> bool:
        """Return whether a deployment has the same release as `self.deployment`.

        This compares deployment times, because release numbers repeat after a restore.
        """
        return deployment.release.deployed_unix_ms == self.deployment.release.deployed_unix_ms

    async def _converge(self, goal: _Goal) -> None:
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        while True:
            try:
                await self._change_over(goal)
                break
            except CoordinatorError as error:
                if may_retry(error):  # The cluster is at fault, and not the release or this machine.
                    _log.info("cannot get release %d yet: %s", goal.number, error)
                    await asyncio.sleep(OUTAGE_RETRY_S)
                    continue
                await self._note_failure(goal, error)
            await asyncio.sleep(backoff.next_s())
        if self.environment and not self.has_settled.is_set():
            self.hides_disk = await in_thread(self._source.differs_from_disk, self.environment)
        self.error = ""
        self.has_settled.set()
        await self._store.save_deployment(self.deployment)
        await self._store.prune()

    async def _change_over(self, goal: _Goal) -> None:
        wanted = self.deployment
        if goal.number or self.deployment.release.number:  # Otherwise there is no release to fetch.
            wanted = await get_deployment(self._masters, self._settings.app)
        if goal.is_on_hold and wanted.release.deployed_unix_ms < self.deployment.release.deployed_unix_ms:
            wanted = self.deployment
        if self.environment and self._is_same_release(wanted):
            return
        self._changing_to = wanted.release
        self._on_change()
        try:
            await self._load(wanted)
        finally:
            self._changing_to = None
            self._on_change()

    async def _load(self, deployment: Deployment) -> None:
        release = deployment.release
        checks_health = self.environment is not None and not release.is_forced
        try:
            async with asyncio.timeout(RELOAD_TIMEOUT_S):
                async for _ in self._reloader.reload(deployment, grace_s=release.grace_s, checks_health=checks_health):
                    pass
        except TimeoutError:
            raise ConfigError([f"the app did not start within {RELOAD_TIMEOUT_S:g} s; see its startup hooks"]) from None
        if release.number:
            _log.info("serving release %d", release.number)

    async def _note_failure(self, goal: _Goal, error: CoordinatorError) -> None:
        if str(error) != self.error:
            _log.error("%s; trying again", error)
        if self.environment is None and self.deployment.release.number not in (0, goal.number):
            with suppress(CoordinatorError):  # Its pool may have no other instance.
                await self._load(self.deployment)
        self.error = str(error)
        self.failed_number = goal.number
        self._on_change()
        self.has_settled.set()
