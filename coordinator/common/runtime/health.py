"""The four health check layers, and the verdict that combines them. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

from coordinator.common.config.sections.health import HealthSettings

Status = Literal["healthy", "degraded", "starting", "unhealthy"]
SEVERITY: tuple[Status, ...] = ("healthy", "degraded", "starting", "unhealthy")

STARTING_INTERVAL_S = 0.25
RECOVERY_INTERVAL_S = 5.0


class Verdict(NamedTuple):
    """A status and its reasons. Reasons are public, so they must not quote the application's exceptions."""

    status: Status = "healthy"
    reasons: tuple[str, ...] = ()

    @property
    def is_serving(self) -> bool:
        """Whether the instance can run tasks."""
        return self.status in ("healthy", "degraded")


HEALTHY = Verdict()


def verdict_for(problem: str, status: Status) -> Verdict:
    """Return `status` with the problem as its reason, or HEALTHY if the problem is empty."""
    return Verdict(status, (problem,)) if problem else HEALTHY


def combine(*verdicts: Verdict) -> Verdict:
    """Return the worst status with all reasons, the most severe first."""
    ordered = sorted((*verdicts, HEALTHY), key=lambda each: -SEVERITY.index(each.status))
    return Verdict(ordered[0].status, tuple(reason for each in ordered for reason in each.reasons))


class Layer(NamedTuple):
    """One health check's name, interval and timeout, and the number of failures that lead to `failed_status`."""

    name: str
    interval_s: float
    timeout_s: float
    failure_threshold: int
    failed_status: Status = "unhealthy"


def layers(settings: HealthSettings) -> tuple[Layer, ...]:
    """Return the four health checks, from shallow to deep: TCP, HTTP, application and dependencies."""
    return (
        Layer("tcp", 5, 2, 3),
        Layer("http", 10, 5, 3),
        Layer("application", settings.application_interval_s, settings.application_timeout_s, 2),
        # A provider's outage affects every instance. It must not take the whole pool out of service.
        Layer("dependencies", settings.dependencies_interval_s, settings.dependencies_timeout_s, 1, "degraded"),
    )


@dataclass(slots=True)
class LayerHealth:
    """The state of one health check. It fails after consecutive failed probes and recovers after one success."""

    layer: Layer
    has_passed: bool = False
    failures: int = 0
    problem: str = "not checked yet"

    def record(self, problem: str) -> None:
        """Record a probe's result; "" means that it passed."""
        self.problem = problem
        self.failures = self.failures + 1 if problem else 0
        self.has_passed |= not problem

    @property
    def verdict(self) -> Verdict:
        """The health status and reason that result from this check alone."""
        layer = self.layer
        reasons = (f"{layer.name}: {self.problem}",)
        # A slow start is not a fault, so only an instance that once worked can become unhealthy.
        if self.failures >= layer.failure_threshold and (self.has_passed or layer.failed_status == "degraded"):
            return Verdict(layer.failed_status, reasons)
        return HEALTHY if self.has_passed else Verdict("starting", reasons)

    @property
    def interval_s(self) -> float:
        """Time between probes. It is shorter while the check keeps tasks away from the instance."""
        status = self.verdict.status
        if status == "healthy":
            return self.layer.interval_s
        return min(self.layer.interval_s, STARTING_INTERVAL_S if status == "starting" else RECOVERY_INTERVAL_S)
