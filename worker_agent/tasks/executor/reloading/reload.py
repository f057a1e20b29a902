"""Replace the app with another version: a release, or for `clusterctl dev` what is on the disk.

    import -> startup hooks -> health checks -> catalog -> switch      processes/outdated.py drains the old processes

Invariants:

1. Until the switch, the old version gets every attempt. An error or a cancellation only discards the new processes.
2. The switch has no `await`, and every pool already has its new processes. So no pool is ever without one.
3. One reload runs at a time. A trial runs beside it, and ends before the catalog.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from coordinator.api.v1 import app_pb2
from coordinator.api.v1.catalog_pb2 import RegisterAppRequest
from coordinator.api.v1.release_pb2 import Deployment
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.fleet.tasks.model import catalog_of
from worker_agent.common.protocol.channel import ChannelClosed
from worker_agent.common.protocol.commands import CheckModels
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.health import AppChecks
from worker_agent.tasks.executor.processes.candidate import Candidate
from worker_agent.tasks.executor.processes.process import LoadedApp
from worker_agent.tasks.executor.processes.supervisor import Supervisor
from worker_agent.tasks.executor.registration import Registration
from worker_agent.tasks.executor.reloading.models import call_changed_models
from worker_agent.tasks.executor.reloading.source import AppSource

_log = logging.getLogger(__name__)


class Instance(Protocol):
    """The part of `Executor` that a reload uses."""

    def describe_app(self) -> app_pb2.WorkerApp: ...

    def processes_by_pool(self, app: LoadedApp, request: RegisterAppRequest) -> Mapping[str, int]: ...

    def on_reloaded(self, app: LoadedApp, request: RegisterAppRequest, environment: AppEnvironment) -> None: ...


class AppReloader:
    """Runs the reloads of one instance."""

    def __init__(
        self,
        instance: Instance,
        *,
        source: AppSource,
        supervisor: Supervisor,
        checks: AppChecks,
        registration: Registration,
        check_timeout_s: float,
    ) -> None:
        self._instance = instance
        self._source = source
        self._supervisor = supervisor
        self._checks = checks
        self._registration = registration
        self._check_timeout_s = check_timeout_s
        self._reloading = asyncio.Lock()
        self._trials = 0

    @property
    def is_loading(self) -> bool:
        """Whether another version is starting, for a reload or a trial."""
        return self._reloading.locked() or self._trials > 0

    async def reload(
        self, deployment: Deployment, *, grace_s: float, checks_health: bool = True
    ) -> AsyncGenerator[app_pb2.ReloadProgress]:
        """Load a deployment in new processes and switch to them, yielding each stage as it begins.

        Running attempts may stay in the old processes for `grace_s`. Raises CoordinatorError, and then keeps the old
        version.
        """
        if self._reloading.locked():
            yield self._progress(app_pb2.RELOAD_STAGE_WAITING)
        async with self._reloading, self._source.open(deployment) as environment:
            yield self._progress(app_pb2.RELOAD_STAGE_IMPORTING)
            with self._supervisor.candidate(environment) as candidate:
                app = await candidate.load()
                request = self._registration.request_for(app)

                yield self._progress(app_pb2.RELOAD_STAGE_STARTING)
                await candidate.start(self._instance.processes_by_pool(app, request))

                if checks_health:
                    yield self._progress(app_pb2.RELOAD_STAGE_CHECKING)
                    await self._check(candidate)

                await self._registration.announce_reload(request)
                self._supervisor.switch(candidate, grace_s)
                self._instance.on_reloaded(app, request, environment)
        _log.info("reloaded the app: version %s", app.code.version)
        yield self._progress(app_pb2.RELOAD_STAGE_SERVING)

    async def try_release(self, deployment: Deployment, serving: AppEnvironment | None) -> app_pb2.TrialResult:
        """Start a release in one process, check it, and stop it. Raises CoordinatorError."""
        async with self._source.open(deployment) as environment:
            with self._trial(environment) as candidate:
                app = await candidate.load()
                request = self._registration.request_for(app)
                await candidate.first_process.start(loads_models=False)
                failing_checks = await self._check(candidate)
                verdicts = []
                if deployment.calls_models:
                    serves_all_pools = set(request.instance.slots) >= set(app.pools)
                    verdicts = await call_changed_models(
                        candidate.first_process, serving, serves_all_pools=serves_all_pools
                    )
        return app_pb2.TrialResult(
            definitions=catalog_of(request.tasks, request.pipelines),
            pools=sorted(app.pools),
            served_pools=sorted(request.instance.slots),
            failing_checks=failing_checks,
            answered_models=[each.model for each in verdicts if not each.problem],
            model_problems={each.model: each.problem for each in verdicts if each.problem},
        )

    async def check_models(self, models: list[str], serving: AppEnvironment) -> str:
        """Test models from a temporary process of the `serving` version, for `clusterctl models check`.

        Return the findings as JSON. Raises CoordinatorError.
        """
        with self._trial(serving) as candidate:
            # The app's import or its hooks may set a key.
            await candidate.load()
            await candidate.first_process.start(loads_models=False)
            return await candidate.first_process.request(CheckModels(models))

    @contextmanager
    def _trial(self, environment: AppEnvironment) -> Iterator[Candidate]:
        self._trials += 1
        try:
            with self._supervisor.candidate(replace(environment, is_trial=True)) as candidate:
                yield candidate
        except ChannelClosed:
            raise ConfigError(["the app's process ended while it called a model; see the worker's log"]) from None
        finally:
            self._trials -= 1

    async def _check(self, candidate: Candidate) -> list[str]:
        """Return the names of the failing health checks. Raises ConfigError unless the old version fails them too.

        A check that both fail is probably a provider's outage, during which a fix must still be deployable.
        """
        errors = await self._checks.run_in(candidate.first_process, self._check_timeout_s)
        failing = sorted(name for name, error in errors.items() if error)
        if not failing:
            return []
        old_process = self._supervisor.any_serving()
        if old_process is None:  # The old version does not even run, so the new one is no worse.
            return failing
        try:
            old_errors = await self._checks.run_in(old_process, self._check_timeout_s)
        except CoordinatorError:
            return failing
        broken = [name for name in failing if not old_errors.get(name)]
        if broken:
            # Name only the exception's type. Client libraries put URLs with keys into their messages.
            raise ConfigError([f"health check {name} failed: {errors[name].partition(':')[0]}" for name in broken])
        return failing

    def _progress(self, stage: app_pb2.ReloadStage.ValueType) -> app_pb2.ReloadProgress:
        return app_pb2.ReloadProgress(stage=stage, app=self._instance.describe_app())
