"""The bottleneck signatures, and the [bottlenecks] section of cluster.toml that holds their indicators."""

from dataclasses import dataclass
from typing import Annotated, Literal, NamedTuple

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.metrics.expression import check_expression
from coordinator.common.metrics.provider import (
    PROVIDER_FAILING,
    PROVIDER_HANGING,
    PROVIDER_THROTTLING,
    PROVIDER_UNAVAILABLE,
)
from coordinator.common.metrics.registry import MetricScope
from coordinator.common.model.options import DAY_S, Range


class Signature(NamedTuple):
    """A kind of bottleneck. Its name is also the option that lists its *indicators*, which are metric conditions."""

    name: str
    scope: MetricScope
    severity: str
    advice: str
    indicators_min: int = 2
    """How many of the metric conditions must be true for this kind of bottleneck to be detected."""


PROVIDER = Signature("provider_outage", "pool", "critical", "Check the provider's status, limits and key.", 1)
GPT = Signature("gpt_throttling", "pool", "critical", "Contact the model provider about latency and rate limits.")
MEMORY = Signature("memory_pressure", "node", "critical", "Look for a leak in the handlers or elsewhere on the host.")
CPU = Signature("cpu_saturation", "node", "high", "Profile the handlers, or whatever else loads the host.")
NETWORK = Signature("network_congestion", "node", "high", "Review the network infrastructure.")
DISK = Signature("disk_io", "node", "medium", "Upgrade the storage.")
SIGNATURES = (PROVIDER, GPT, MEMORY, CPU, NETWORK, DISK)
"""All kinds of bottleneck, the most severe first."""
_LOOPS_FULL = "avg(loop_utilization, 30s) > 90"
"""The condition that a worker's event loops are saturated.

It appears in two `cpu_saturation` indicators, so that it is enough for a match. No other metric shows a worker that
fills one core of sixteen, or its CPU quota.
"""


@dataclass(frozen=True, slots=True)
class BottleneckSettings:
    """Bottleneck detection; see tools/docs/scale/autoscaling.md. A signature matches when two of
    its indicators are true. An empty list disables it. Give every master the same values."""

    remediation: Literal["on", "dry-run", "off"] = "on"
    """Whether to act on bottlenecks. "dry-run" only records the actions as events."""
    for_s: Annotated[float, Range(0, DAY_S)] = 30.0
    """A bottleneck is reported after its signature has matched for this long. It clears after the same time without a
    match."""
    cooldown_s: Annotated[float, Range(1, DAY_S)] = 300.0
    """Minimum time between two scale-outs or two restarts in a pool, and between two cache changes on a worker."""
    provider_outage: tuple[str, ...] = (PROVIDER_UNAVAILABLE, PROVIDER_FAILING, PROVIDER_HANGING)
    """Indicators per pool. One true indicator is enough. There is no action, because more instances would not help."""
    gpt_throttling: tuple[str, ...] = PROVIDER_THROTTLING
    """Indicators per pool. The action is to scale out."""
    memory_pressure: tuple[str, ...] = (
        "memory_percent > 90 or host_memory_percent > 90",
        "memory_percent > 95 or host_memory_percent > 95 or (swap_usage > 50 and host_memory_percent > 80)",
        "gc_frequency > 10/min",
    )
    """Indicators per worker. The actions are to scale out and to restart the heaviest instance."""
    cpu_saturation: tuple[str, ...] = (
        f"cpu_percent > 95 or host_cpu_percent > 95 or {_LOOPS_FULL}",
        f"load_avg > cpu_cores * 2 or {_LOOPS_FULL}",
        "context_switches > 50000/s",
    )
    """Indicators per worker. The action is to scale out."""
    network_congestion: tuple[str, ...] = ("network_latency > 200ms", "packet_loss > 1%", "bandwidth_utilization > 90%")
    """Indicators per worker. The action is to compress cache values and keep more of them in memory."""
    disk_io: tuple[str, ...] = ("disk_queue_depth > 10", "disk_utilization > 90%", "io_wait > 20%")
    """Indicators per worker. The action is to write cache values in the background and keep more of them in memory."""

    def indicators(self, signature: Signature) -> tuple[str, ...]:
        """Return a signature's conditions."""
        return tuple(getattr(self, signature.name))

    def check(self, report: Report, path: KeyPath) -> None:
        """Require valid conditions, and enough of them to match."""
        for signature in SIGNATURES:
            key, conditions = (*path, signature.name), self.indicators(signature)
            if 0 < len(conditions) < signature.indicators_min:
                report.reject(key, f"can never match; list at least {signature.indicators_min} indicators, or none")
            for condition in conditions:
                if problem := check_expression(condition, signature.scope):
                    report.reject(key, f"is refused: {problem}")
