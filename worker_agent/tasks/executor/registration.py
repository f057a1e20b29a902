"""Keep an instance and its app's definitions in the masters' catalog.

Invariant: one registration is sent at a time, and it never has the definitions of code that a reload has replaced.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from copy import copy

from coordinator.api.v1.catalog_pb2 import AppInstance, RegisterAppRequest
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError, CoordinatorError, DefiniteError, Unreachable
from coordinator.common.runtime.backoff import Backoff
from coordinator.fleet.tasks.ownership import changed_pools, instance_update, own_part, restoration
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.health import AppChecks
from worker_agent.tasks.executor.processes.process import LoadedApp

RESTORE_RETRY_S = 5.0
CRITICAL_ADDRESS_VERSION_MIN = 3

_log = logging.getLogger(__name__)


class Registration:
    """Registers an instance and its app's definitions with the masters, and keeps them registered.

    Set `request`, call `register`, and then run `follow_catalog`.

    `on_entry` is called with this instance's entry in the catalog, whenever that may have changed. `release_number`
    returns the release that it serves.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        cluster: AsyncClusterClient,
        *,
        constraints: WorkerConstraints | None,
        may_submit_webhooks: bool,
        capacity: Capacity,
        on_entry: Callable[[AppInstance], None],
        release_number: Callable[[], int],
    ) -> None:
        self.request = RegisterAppRequest()
        """The full registration: this instance, and the task and pipeline definitions of its current code."""
        self.critical_address = ""
        """The address of this worker's critical entrance. It is registered once the cluster version allows that."""
        self.problem = "the app is not registered yet"
        """Why the app is not registered with the masters; empty once it is."""
        self.is_stopping = False
        """Whether the instance is shutting down. If so, it does not restore definitions that the catalog has lost."""
        self._settings = settings
        self._cluster = cluster
        self._catalog = cluster.task_router.catalog
        self._constraints = constraints
        self._may_submit_webhooks = may_submit_webhooks
        self._capacity = capacity
        self._on_entry = on_entry
        self._release_number = release_number
        self._has_begun = False
        self._sent = RegisterAppRequest()
        """The part of `request` that was last sent. A constrained instance may define only its own pools' tasks."""
        self._sending = asyncio.Lock()
        self._may_have_candidate = False
        """Whether the catalog may have the definitions of a reload that then failed or was cancelled."""

    def request_for(self, app: LoadedApp) -> RegisterAppRequest:
        """Return the registration of an app, with slots for the pools that this instance serves. Raises ConfigError."""
        unknown = set(self._settings.pools) - app.pools.keys()
        if unknown:
            raise ConfigError([f"app {self._settings.app} has no pool {min(unknown)!r}; use {', '.join(app.pools)}"])
        served = self._settings.pools or app.pools
        request = app.definitions
        request.instance.CopyFrom(self.request.instance)
        request.instance.slots.clear()
        request.instance.slots.update({name: self._capacity.slots(name, app.pools[name]) for name in served})
        request.instance.refuses_webhooks = app.takes_callbacks and not self._may_submit_webhooks
        return request

    async def register(self, checks: AppChecks | None = None) -> None:
        """Send `request` until the catalog shows this incarnation.

        With `checks`, an app that fails them does not replace the definitions of a pool that has healthy instances.
        """
        self._has_begun = True
        backoff = Backoff(0.05, 2.0)
        ours = self.request.instance
        while True:
            try:
                await self._send(checks)
                catalog = await self._catalog.refresh()
                entry = catalog.instances.get(ours.id)
                if entry is not None and entry.incarnation == ours.incarnation:
                    break
            except CoordinatorError as error:
                problem = f"cannot register app {ours.app}: {error}"
                if problem != self.problem:
                    self.problem = problem
                    _log.warning("%s; retrying", problem)
            await asyncio.sleep(backoff.next_s())
        self._on_entry(entry)
        self.problem = ""
        _log.info("app %s registered: slots=%s", ours.app, dict(ours.slots))

    async def _send(self, checks: AppChecks | None) -> None:
        catalog = await self._catalog.get()
        is_trusted = True
        if checks and changed_pools(self.request, self._constraints, catalog):
            is_trusted = await checks.have_passed()  # Without the lock, because it may take a reload to get there.
        async with self._sending:
            self._sent = own_part(self.request, self._constraints, catalog.tasks)
            if not is_trusted:
                self._sent.unless_healthy_pools[:] = changed_pools(self.request, self._constraints, catalog)
            is_behind = self._release_number() < catalog.releases.get(self._settings.app, 0)
            # Old code must not undo the definitions of the current release. `restoration` covers a pool with no other.
            request = RegisterAppRequest(instance=self._sent.instance) if is_behind else self._sent
            await self._submit(request)
            self._may_have_candidate = False

    async def _submit(self, request: RegisterAppRequest) -> None:
        complete = copy(request)
        complete.instance.critical_address = self._listable_critical_address()
        await self._cluster.internal.register_app(complete)

    def _listable_critical_address(self) -> str:
        return self.critical_address if self._catalog.current.cluster_version >= CRITICAL_ADDRESS_VERSION_MIN else ""

    async def announce_reload(self, request: RegisterAppRequest) -> None:
        """Register the definitions of a new app version just before a reload switches to it.

        The caller must assign `request` to `self.request` before its next `await`. Raises CoordinatorError.
        """
        if request == self.request or not self._has_begun:
            return
        part = own_part(request, self._constraints, self._catalog.current.tasks)
        async with self._sending:
            was_uncertain = self._may_have_candidate
            self._may_have_candidate = True
            try:
                await self._submit(part)
            except DefiniteError:  # Registering the old code again would undo what other workers have reloaded.
                self._may_have_candidate = was_uncertain
                raise
            # This worker's owners check arguments against its catalog, so fetch it before the switch. Keep the lock
            # meanwhile, because the new catalog wakes `follow_catalog`, which would register the old code.
            catalog = await self._catalog.get(lambda _: False)
            if not all(pool in catalog.pools for pool in request.instance.slots):
                raise Unreachable("cannot fetch the catalog from the masters")
            self._sent = part
            self._may_have_candidate = False

    async def follow_catalog(self) -> None:
        """Pass on changes of this instance's entry, and register again whatever the catalog has lost."""
        while True:
            async with self._sending:  # Wait for the outcome of a reload that is registering.
                catalog = self._catalog.current
            entry = catalog.instances.get(self._settings.id)
            # It has no entry if the masters removed this worker while it was away.
            if entry is None or self._may_have_candidate or self._has_new_pipeline():
                await self.register()
            else:
                self._on_entry(entry)
            is_restored = await self._restore()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_restored else RESTORE_RETRY_S):
                    await self._catalog.wait_for_change(catalog)

    def _has_new_pipeline(self) -> bool:
        """Return whether a pipeline can be registered now, because another pool has defined its missing stages."""
        sent = len(self._sent.pipelines)
        if sent >= len(self.request.pipelines):
            return False
        part = own_part(self.request, self._constraints, self._catalog.current.tasks)
        return sent < len(part.pipelines)

    async def _restore(self) -> bool:
        """Register what `_missing_part` returns. Return False on failure."""
        try:
            async with self._sending:
                request = None if self.is_stopping else self._missing_part()
                if request:
                    await self._submit(request)
        except CoordinatorError as error:
            _log.warning("cannot restore the definitions of app %s: %s; retrying", self._settings.app, error)
            return False
        return True

    def _missing_part(self) -> RegisterAppRequest | None:
        """Return a request for the definitions that another version has orphaned, or for the critical entrance."""
        catalog = self._catalog.current
        request = restoration(self._sent, catalog)
        listed = catalog.instances.get(self._settings.id)
        if request or listed is None or listed.critical_address == self._listable_critical_address():
            return request
        # The cluster version has risen. Sending the definitions again would undo what other workers have reloaded.
        return instance_update(self._sent.instance, listed)
