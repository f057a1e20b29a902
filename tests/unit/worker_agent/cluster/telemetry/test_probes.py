"""When the dispatchers learn of an instance's health."""

import asyncio
from collections.abc import Mapping

import pytest

from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.runtime.health import HEALTHY, Verdict
from worker_agent.cluster.telemetry.probes import HealthProbes


class WorkingApplication:
    status = ""
    blocked_reason = ""

    async def ping(self) -> None:
        pass

    async def check_dependencies(self, timeout_s: float) -> Mapping[str, str]:
        return {}

    def set_health(self, status: str, reason: str) -> None:
        self.status = status


async def test_a_new_instance_is_healthy_before_its_next_heartbeat(
    virtual_time: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its app is registered after all probes have passed, so none of them reports that."""

    async def passes(address: str) -> str:
        return ""

    # Sockets do not work in virtual time.
    monkeypatch.setattr("worker_agent.cluster.telemetry.probes._probe_tcp", passes)
    monkeypatch.setattr("worker_agent.cluster.telemetry.probes._probe_http", passes)
    application = WorkingApplication()
    verdict = Verdict("degraded", ("the app is not registered yet",))
    probes = HealthProbes(HealthSettings(), application, lambda: verdict)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(probes.run("worker:1", "worker:2", heartbeat_s=2.0))
        await asyncio.sleep(0.1)
        assert application.status == "degraded"
        verdict = HEALTHY
        await asyncio.sleep(0.5)
        running.cancel()
    assert application.status == "healthy"
