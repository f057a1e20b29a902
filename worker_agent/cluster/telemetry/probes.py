"""Run the four health check layers of an instance, and pass its verdict to the executor for routing."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import aiohttp

from coordinator.common.config.addresses import split_address
from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.discovery.interface import LayerCheck
from coordinator.common.runtime.health import (
    HEALTHY,
    STARTING_INTERVAL_S,
    LayerHealth,
    Verdict,
    combine,
    layers,
)
from coordinator.common.runtime.ticks import next_tick

WORKER_PATH = "/health/worker"
"""The worker's health without its application."""

_log = logging.getLogger(__name__)


class Application(Protocol):
    """The part of the executor that health checks use."""

    @property
    def blocked_reason(self) -> str:
        """What is blocking the handlers' event loop now; empty if nothing is."""

    async def ping(self) -> object:
        """Make a round trip through the handler processes, or raise."""

    async def check_dependencies(self, timeout_s: float) -> Mapping[str, str]:
        """Return each dependency's error, or "" if it works."""

    def set_health(self, status: str, reason: str) -> None:
        """Report the verdict to the dispatchers."""


class HealthProbes:
    """Probes one instance. `verdict` returns the worker's overall verdict, which includes `checks`."""

    def __init__(self, settings: HealthSettings, application: Application, verdict: Callable[[], Verdict]) -> None:
        self._application = application
        self._verdict = verdict
        self._checks = {layer.name: LayerHealth(layer) for layer in layers(settings)}
        self._errors: Mapping[str, str] = {}
        self._published: Verdict | None = None
        self._has_started = asyncio.Event()
        self._was_published = asyncio.Event()
        application.set_health("starting", "not checked yet")

    @property
    def checks(self) -> dict[str, Verdict]:
        """The verdict of each layer."""
        verdicts = {name: check.verdict for name, check in self._checks.items()}
        blocked_reason = self._application.blocked_reason
        if blocked_reason:  # The probe would miss it: a blocked process is replaced before two pings have failed.
            blocked = Verdict("degraded", (f"application: {blocked_reason}",))
            verdicts["application"] = combine(verdicts["application"], blocked)
        return verdicts

    @property
    def dependencies(self) -> dict[str, str]:
        """The latest result of each dependency check: "connected" or "failed"."""
        return {name: "failed" if error else "connected" for name, error in self._errors.items()}

    def discovery_checks(self) -> tuple[LayerCheck, ...]:
        """Return the checks for Consul, which repeats the first two layers and reads the results of the others."""
        tcp, http, *deep = (check.layer for check in self._checks.values())
        return (
            LayerCheck(tcp.name, "", tcp.interval_s, tcp.timeout_s, tcp.failure_threshold),
            LayerCheck(http.name, "/health", http.interval_s, http.timeout_s, http.failure_threshold),
            *(LayerCheck(layer.name, f"/health/{layer.name}") for layer in deep),
        )

    async def run(self, grpc_address: str, http_address: str, heartbeat_s: float) -> None:
        """Probe until cancelled. Heartbeats `publish` the changes that no probe reports; this does if they stop."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat("tcp", lambda: _probe_tcp(grpc_address)))
            group.create_task(self._repeat("http", lambda: _probe_http(http_address)))
            group.create_task(self._repeat("application", self._probe_application))
            await self._has_started.wait()  # Dependency checks may use what the startup hooks create.
            group.create_task(self._repeat("dependencies", self._probe_dependencies))
            await self._publish_until_healthy(heartbeat_s)
            while True:
                self._was_published.clear()
                try:
                    async with asyncio.timeout(1.5 * heartbeat_s):
                        await self._was_published.wait()
                except TimeoutError:
                    self.publish(self._verdict())

    async def _publish_until_healthy(self, heartbeat_s: float) -> None:
        """Publish often for one heartbeat interval, or a new instance would get no tasks until its next heartbeat.

        Its session opens and its app is registered just after the probes have passed.
        """
        for _ in range(round(heartbeat_s / STARTING_INTERVAL_S)):
            await asyncio.sleep(STARTING_INTERVAL_S)
            if self._published == HEALTHY:
                return
            self.publish(self._verdict())

    async def _repeat(self, name: str, probe: Callable[[], Awaitable[str]]) -> None:
        check = self._checks[name]
        while True:
            try:
                async with asyncio.timeout(check.layer.timeout_s):
                    check.record(await probe())
            except TimeoutError:
                check.record(f"timed out after {check.layer.timeout_s:g} s")
            except Exception as error:
                if check.has_passed and not check.failures:
                    _log.warning("%s health check failed: %s", name, error)
                check.record(f"probe failed ({type(error).__name__})")
            self.publish(self._verdict())
            await next_tick(check.interval_s)

    async def _probe_application(self) -> str:
        await self._application.ping()
        self._has_started.set()
        return ""

    async def _probe_dependencies(self) -> str:
        try:
            # Stop just before the layer's timeout, so that a slow dependency is reported by name.
            errors = await self._application.check_dependencies(0.95 * self._checks["dependencies"].layer.timeout_s)
        except BaseException:
            self._errors = {}  # Do not keep showing a hung dependency as connected.
            raise
        failed = sorted(name for name, error in errors.items() if error)
        for name in failed:
            if not self._errors.get(name):
                # Log the exception's type only. Client libraries put URLs with keys into their messages.
                _log.warning("dependency check %s failed: %s", name, errors[name].partition(":")[0])
        self._errors = errors
        return f"{', '.join(failed)} failed" if failed else ""

    def publish(self, verdict: Verdict) -> None:
        """Pass the worker's current verdict to the application if it has changed."""
        self._was_published.set()
        if verdict == self._published:
            return
        reason = "; ".join(verdict.reasons)
        if self._published is not None and verdict.status != self._published.status:
            _log.info("instance is %s%s", verdict.status, reason and f": {reason}")
        self._published = verdict
        self._application.set_health(verdict.status, reason)


async def _probe_tcp(address: str) -> str:
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
    transport.close()
    return ""


async def _probe_http(address: str) -> str:
    # Not /health: that includes this probe's own result, so a failure could never clear.
    async with aiohttp.request("GET", f"http://{address}{WORKER_PATH}") as response:
        return "" if response.ok else f"status {response.status}"
