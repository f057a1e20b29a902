"""The executor registers a worker's app and runs the attempts that owners assign to it.

    owners <--stream.py--> holder.py <--link.py--> attempt.py <--process.py, channel.py--> handler/main.py --> the app
                            slots.py                             supervisor.py              (child process)

Invariant: the worker never imports or runs application code, so a handler cannot delay replication or heartbeats.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import random
from collections.abc import Callable
from pathlib import Path

from psutil import virtual_memory

from coordinator.api.v1 import catalog_pb2, dispatch_pb2, session_pb2, task_pb2
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model import Clock
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.sources import TERMINAL_VARIABLE
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import next_tick
from coordinator.features.tasks.ownership import changed_pools, own_part, restoration
from worker_agent.handler.commands import CheckDependencies, Ping
from worker_agent.process.cgroup_limits import read_limits, usable_cores
from worker_agent.process.confinement.plan import NO_CONFINEMENT, Confinement, app_directory
from worker_agent.quotas.instance import InstanceQuotas
from worker_agent.runtime.cache.tuning import CacheTuning
from worker_agent.runtime.channel import ChannelClosed
from worker_agent.runtime.resources import SdkSettings
from worker_agent.sandbox.service import Sandboxes
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.attempt.state import Services
from worker_agent.tasks.executor.cache_versions import CacheVersions
from worker_agent.tasks.executor.holder import Held, Holder, Listener
from worker_agent.tasks.executor.process import CANCEL_GRACE_S, HandlerProcess, LoadedApp
from worker_agent.tasks.executor.residents import Residents
from worker_agent.tasks.executor.stream import Streams
from worker_agent.tasks.executor.supervisor import STARTING, WEBHOOKS, Supervisor
from worker_agent.tasks.executor.terminal import Terminal
from worker_agent.telemetry.recorded import RecordedMetrics

CACHE_MEMORY_FACTOR = 4
RESTORE_RETRY_S = 5.0
ACK_TIMEOUT_S = 1.0
"""How long shutdown waits for the owners to take back interrupted tasks."""
STATUS_S = 2.5
STATUS_STEP_PERCENT = 5
"""Resource use is reported in these steps, so that an idle instance sends nothing."""
WARM_UP_DELAY_S = 1.0
"""Keeps the next spare process from competing with the first call after a reload."""

_log = logging.getLogger(__name__)


class Executor:
    """Runs `settings.app`. Call `load`, `start`, `drain` and `close`, in that order."""

    def __init__(
        self,
        config: ClusterConfig,
        settings: WorkerSettings,
        cluster: AsyncClusterClient,
        clock: Clock,
        metrics: Callable[[], session_pb2.NodeMetrics],
        constraints: WorkerConstraints | None,
        confinement: Confinement = NO_CONFINEMENT,
    ) -> None:
        self._constraints = constraints
        self._settings = settings
        self._lease_s = config.tasks.lease_s
        self._pool_settings = config.tasks.pool
        self._cluster = cluster
        self._catalog = cluster.task_router.catalog
        self._clock = clock
        self._metrics = metrics
        sdk = SdkSettings.from_config(config, app_directory(config, settings.id))
        self.recorded = RecordedMetrics(clock.monotonic())
        self._quotas = InstanceQuotas(cluster.quotas, settings.id, clock, self._lease_s, self._send_status)
        self._supervisor = Supervisor(settings, sdk, self.recorded, self._send_status, confinement)
        self.sandboxes = Sandboxes(config.sandbox, confinement.secrets)
        limits = read_limits(Path("/"))
        memory_bytes = config.sandbox.residents_bytes_max or min(limits.memory_bytes, virtual_memory().total) / 2
        self._residents = Residents(int(memory_bytes) >> 20, math.ceil(usable_cores(limits)), clock, self._send_status)
        self._directory = sdk.directory
        self.cache = CacheVersions(cluster)
        endpoint = os.environ.get(TERMINAL_VARIABLE)
        self._terminal = Terminal(endpoint, settings.id) if endpoint else None
        self._holder = Holder(clock, random.Random(), self._lease_s, config.session.suspect_s, self._start_attempt)
        self._hello = dispatch_pb2.InstanceHello(instance_id=settings.id)
        self._streams = Streams(self._holder, self._hello, cluster.task_router.calls, clock, self._lease_s)
        self._attempts: dict[asyncio.Task[None], ExecutorAttempt] = {}
        self._offered: dict[str, list[str]] = {}
        """The task names of each pool. A pool that a reload has dropped has none."""
        self._services = Services(
            holder=self._holder,
            clock=clock,
            supervisor=self._supervisor,
            router=cluster.task_router,
            cache=self.cache,
            settings=config.tasks,
            quotas=self._quotas,
            sandboxes=self.sandboxes,
            residents=self._residents,
            recorded=self.recorded,
            terminal=self._terminal,
        )
        self._registration = catalog_pb2.RegisterAppRequest()
        self._registered = catalog_pb2.RegisterAppRequest()
        """The part of the app that was last sent to the masters."""
        self._registering = asyncio.Lock()
        """Keeps `_restore_definitions` from registering the old definitions during a reload."""
        self._registration_problem = "the app is not registered yet"
        self._instance = catalog_pb2.AppInstance()
        """This instance's entry in the catalog."""
        self._weight = settings.weight
        self._background: list[asyncio.Task[None]] = []
        self._health = ("healthy", "")
        self._was_checked = asyncio.Event()
        """Set once the app's health checks have run, which they do only after the startup hooks."""
        self._passes_checks = False
        self._is_stopping = False
        self._has_attached = asyncio.Event()
        self._serves_webhooks = False
        self._app_version = ""
        self._webhook_paths: list[str] = []

    async def load(self) -> None:
        """Import the app in a child process, and begin its startup hooks. Raises ConfigError."""
        if self._terminal:
            await self._terminal.connect()
        await in_thread(self.sandboxes.adopt_cgroup, self._directory)
        probe = asyncio.create_task(self.sandboxes.probe())
        try:
            app = await self._supervisor.load()
        finally:
            await probe
        if self.sandboxes.gap:
            _log.warning("%s", self.sandboxes.gap)
        self._serve(app, self._registration_of(app), STARTING)
        self._report(app, 0)

    def _registration_of(self, app: LoadedApp) -> catalog_pb2.RegisterAppRequest:
        """Return the registration of an app, with slots for the pools that this instance serves. Raises ConfigError."""
        pools, registration = app.pools, app.definitions
        if unknown := set(self._settings.pools) - pools.keys():
            raise ConfigError([f"app {self._settings.app} has no pool {min(unknown)!r}; use {', '.join(pools)}"])
        pools = {name: pools[name] for name in self._settings.pools or pools}
        registration.instance.CopyFrom(self._registration.instance)
        registration.instance.slots.clear()
        registration.instance.slots.update({name: slots for name, (slots, _) in pools.items()})
        return registration

    def _serve(self, app: LoadedApp, registration: catalog_pb2.RegisterAppRequest, problem: str) -> None:
        self._registration, self._app_version = registration, app.code.version
        self._webhook_paths[:] = app.webhook_paths
        processes = {name: count for name, (_, count) in app.pools.items() if name in registration.instance.slots}
        if self._serves_webhooks and app.webhook_paths:
            processes[WEBHOOKS] = 1
        self._supervisor.start(processes, problem)

    def _report(self, app: LoadedApp, request: int) -> None:
        if self._terminal:
            code, names = app.code, [each.name for each in app.definitions.tasks]
            names += [each.name for each in app.definitions.pipelines]
            self._terminal.send(request=request, version=code.version, roots=code.roots, main=code.main, names=names)

    async def _follow_terminal(self, terminal: Terminal) -> None:
        wanted = asyncio.Event()

        def on_request() -> None:
            wanted.set()
            self._supervisor.abandon()

        self._background.append(asyncio.create_task(terminal.listen(on_request)))
        await self._has_attached.wait()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WARM_UP_DELAY_S):
                    await wanted.wait()
            if not wanted.is_set():
                self._supervisor.warm_up()
            await wanted.wait()
            wanted.clear()
            request = terminal.request
            try:
                self._report(await self._reload(), request)
            except CoordinatorError as error:
                terminal.send(request=request, error=str(error))

    async def _reload(self) -> LoadedApp:
        """Serve the code on the disk. Raises CoordinatorError, and then keeps the old code."""
        process, app = await self._supervisor.prepare()
        try:
            if (registration := self._registration_of(app)) != self._registration:
                offered = own_part(registration, self._constraints, self._catalog.current.tasks)
                async with self._registering:
                    await self._cluster.internal.register_app(offered)
                    self._registered = offered
                    # This worker's owners check arguments against its catalog. The lock is held until the
                    # switch, because the new catalog wakes `_follow_catalog`, which would register the old code.
                    catalog = await self._catalog.get(lambda _: False)
                if not all(pool in catalog.pools for pool in registration.instance.slots):
                    raise CoordinatorError("cannot fetch the catalog from the masters")
        except BaseException:
            process.retire()
            raise
        self._supervisor.switch(process, app.code)
        self._serve(app, registration, "")
        self._attach()
        return app

    def start_webhooks(self) -> list[str]:
        """Start a process for the app's webhooks if it has any. Call it once, after `load`.

        Returns:
            Their paths, in a list that a reload updates.
        """
        self._serves_webhooks = True
        if self._webhook_paths:
            self._supervisor.start({WEBHOOKS: 1})
        return self._webhook_paths

    async def pick_webhook_process(self) -> HandlerProcess:
        """Return the process that serves webhooks. Raises ConfigError."""
        process = await self._supervisor.pick(WEBHOOKS)
        process.has_worked = True
        process.activity.note()
        return process

    def start(self, incarnation: str, grpc_address: str, gateway_address: str = "", gateway_tls: bool = False) -> None:
        """Register the app and attach to the shard workers, in the background."""
        instance = self._registration.instance
        self._hello.incarnation, self._hello.address = incarnation, grpc_address
        instance.id, instance.incarnation, instance.app = self._settings.id, incarnation, self._settings.app
        instance.gateway_address, instance.gateway_tls = gateway_address, gateway_tls
        self._background = [
            asyncio.create_task(self._follow_catalog()),
            asyncio.create_task(self._follow_limits()),
            asyncio.create_task(self._follow_metrics()),
            asyncio.create_task(self._quotas.keep_renewing()),
        ]
        if self._terminal:
            self._background.append(asyncio.create_task(self._follow_terminal(self._terminal)))

    async def forget(self, user: str) -> None:
        """See `Supervisor.forget`."""
        await self._supervisor.forget(user)

    async def drain(self, grace_s: float) -> None:
        """Start no more steps, and give running ones `grace_s`. Their tasks move elsewhere, which costs no attempt."""
        self._is_stopping = True
        until_s = self._clock.monotonic() + grace_s
        self._send_status()
        # Assignments may be on their way, and their owners must hear that they were declined.
        for _ in range(2):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._streams.flush(), ACK_TIMEOUT_S)
        await self._wait_idle(until_s - self._clock.monotonic())
        for attempt in self._attempts.values():
            attempt.stop(task_pb2.ATTEMPT_OUTCOME_RELEASED, "the worker is shutting down")
        await self._wait_idle(CANCEL_GRACE_S + ACK_TIMEOUT_S)

    async def close(self) -> None:
        """Disconnect, run the shutdown hooks and end the handler processes."""
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        await self._streams.close()
        for task in self._attempts:
            task.cancel()
        await asyncio.gather(*self._attempts, return_exceptions=True)
        await self._supervisor.close()

    @property
    def running(self) -> int:
        """The number of attempts whose results are not durable yet."""
        return len(self._holder.held)

    @property
    def is_draining(self) -> bool:
        """Whether the worker is being drained or stopped."""
        return self._is_stopping or self._instance.is_draining

    @property
    def accepts_tasks(self) -> bool:
        """Whether this instance is attached and not draining, so that a drain must wait for it."""
        return self._has_attached.is_set() and not self.is_draining

    @property
    def problem(self) -> str:
        """Why some of the app's tasks cannot run here; empty if all can."""
        since_s = self._streams.detached_since_s
        is_detached = (
            self._has_attached.is_set() and since_s is not None and since_s <= self._clock.monotonic() - self._lease_s
        )
        return self._supervisor.problem or self._registration_problem or (self._streams.problem if is_detached else "")

    async def ping(self) -> None:
        """Make a round trip through each handler process. Raises CoordinatorError if they cannot start."""
        while True:
            with contextlib.suppress(ChannelClosed):
                await asyncio.gather(*(process.call(Ping()) for process in await self._supervisor.serving()))
                return
            await asyncio.sleep(0)  # Let the supervisor notice the exit.

    async def check_dependencies(self, timeout_s: float) -> dict[str, str]:
        """Run the app's health checks, and return each one's error or "". Raises CoordinatorError."""
        errors = None
        try:
            return (errors := await self._run_checks(timeout_s))
        finally:
            self._passes_checks = errors is not None and not any(errors.values())
            self._was_checked.set()

    async def _run_checks(self, timeout_s: float) -> dict[str, str]:
        for _ in range(2):  # A task may crash the process during the first try.
            process, *_others = await self._supervisor.serving()
            try:
                return await process.call(CheckDependencies(timeout_s))
            except ChannelClosed:
                await asyncio.wait([process.ended])
        raise CoordinatorError(process.exit_reason)

    def set_health(self, status: str, reason: str) -> None:
        """Send the health verdict to the dispatchers."""
        if (status, reason) != self._health:
            self._health = (status, reason)
            self._send_status()

    async def _wait_idle(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._attempts:
                    await asyncio.wait(self._attempts)

    async def _follow_catalog(self) -> None:
        await self._register()
        self._attach()
        self._streams.start()
        self._has_attached.set()
        while True:
            catalog = self._catalog.current
            instance = catalog.instances.get(self._settings.id)
            # The masters removed this worker while it was away, or another pool has completed one of its pipelines.
            if instance is None or self._has_new_pipeline():
                await self._register()
            elif instance != self._instance:
                self._adopt(instance)
                self._send_status()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if await self._restore_definitions() else RESTORE_RETRY_S):
                    await self._catalog.wait_for_change(catalog)

    async def _restore_definitions(self) -> bool:
        """Register this app's definitions for names that another version has orphaned. Return False on failure."""
        try:
            async with self._registering:
                if not self._is_stopping and (request := restoration(self._registered, self._catalog.current)):
                    await self._cluster.internal.register_app(request)
        except CoordinatorError as error:
            _log.warning("cannot restore the definitions of app %s: %s; retrying", self._settings.app, error)
            return False
        return True

    def _has_new_pipeline(self) -> bool:
        sent = len(self._registered.pipelines)
        return sent < len(self._registration.pipelines) and sent < len(
            own_part(self._registration, self._constraints, self._catalog.current.tasks).pipelines
        )

    def _adopt(self, instance: catalog_pb2.AppInstance) -> None:
        """Store this instance's catalog entry, and apply the remediations in it."""
        switches = instance.cache_switches
        memory_factor = CACHE_MEMORY_FACTOR if switches.more_memory else 1
        self.cache.tuning = CacheTuning(switches.compress, memory_factor, switches.write_behind)
        if instance.restart_unix_ms > self._instance.restart_unix_ms:
            _log.warning("restarting the handler processes to relieve memory pressure")
            self._supervisor.restart()
        if instance.is_alive:  # Before the worker's first session, the masters do not know its weight.
            self._weight = instance.weight
        self._instance = instance

    async def _register(self) -> None:
        backoff, ours = Backoff(0.05, 2.0), self._registration.instance
        while True:
            try:
                catalog = await self._catalog.get()
                async with self._registering:
                    self._registered = own_part(self._registration, self._constraints, catalog.tasks)
                    # Broken code must not change what callers may send. In development, a reload repairs it.
                    is_new = not self._has_attached.is_set() and not self._terminal
                    if is_new and (pools := changed_pools(self._registration, self._constraints, catalog)):
                        await self._was_checked.wait()
                        self._registered.unless_healthy_pools[:] = [] if self._passes_checks else pools
                    await self._cluster.internal.register_app(self._registered)
                instance = (await self._catalog.refresh()).instances.get(ours.id)
                if instance is not None and instance.incarnation == ours.incarnation:
                    break
            except CoordinatorError as error:
                if (problem := f"cannot register app {ours.app}: {error}") != self._registration_problem:
                    self._registration_problem = problem
                    _log.warning("%s; retrying", problem)
            await asyncio.sleep(backoff.next_s())
        self._adopt(instance)
        self._registration_problem = ""
        _log.info("app %s registered: slots=%s", ours.app, dict(ours.slots))

    def _attach(self) -> None:
        """Offer the app's tasks in every pool of this instance, since a newer version may move a task between pools."""
        self._offered = {pool: [] for pool in self._offered}
        for pool in self._registration.instance.slots:
            self._offered[pool] = [task.name for task in self._registration.tasks if self._may_run(task, pool)]
        self._send_status()

    def _may_run(self, task: catalog_pb2.TaskDefinition, pool: str) -> bool:
        is_instance = self._constraints is not None and not self._constraints.holds_shards
        is_trusted = not is_instance or self._pool_settings(pool).cross_user_instances
        return task.pool == pool or not task.cross_user or is_trusted

    def _start_attempt(self, held: Held) -> Listener:
        attempt = ExecutorAttempt(held, self._services)
        self._attempts[attempt.task] = attempt
        attempt.task.add_done_callback(self._attempts.pop)
        return attempt.link

    def _send_status(self) -> None:
        metrics, step = self._metrics(), STATUS_STEP_PERCENT
        for pool, names in self._offered.items():
            status = dispatch_pb2.InstanceStatus(
                slots=self._registration.instance.slots[pool] if names and self._supervisor.is_ready(pool) else 0,
                is_draining=self.is_draining,
                health=self._health[0],
                health_reason=self._health[1],
                weight=self._weight,
                cpu_percent=metrics.cpu_percent // step * step,
                memory_percent=metrics.memory_percent // step * step,
                thinking_ms=self.recorded.thinking_ms,
                is_dedicated=self._settings.dedicated,
                app_version=self._app_version,
            )
            if any(each.resident_memory_mb and each.pool == pool for each in self._registration.tasks):
                status.resident_total_mb = self._residents.total_mb
                status.resident_free_mb = max(0, self._residents.free_mb)
                status.resident_room_mb = max(0, self._residents.room_mb)
            offer = dispatch_pb2.PoolOffer(pool=pool, task_names=names, status=status)
            self._holder.offer(offer, 0 if self.is_draining else status.slots, self._quotas.spare_slots)
        # An unhealthy instance gets no turns, so its residents must move.
        for attempt in self._attempts.values() if self.is_draining or self._health[0] == "unhealthy" else ():
            if self.is_draining or attempt.resident:
                attempt.leave()
        self._streams.on_change()

    async def _follow_metrics(self) -> None:
        while True:
            await next_tick(STATUS_S)
            self._send_status()

    async def _follow_limits(self) -> None:
        while True:
            self._supervisor.confine(self._quotas.limits.get("cpu_cores"), self._quotas.limits.get("memory_gb"))
            await self._cluster.quotas.policy_cache.updated.wait()
