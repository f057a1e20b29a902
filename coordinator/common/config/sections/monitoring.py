"""The [monitoring] section of cluster.toml."""

from dataclasses import dataclass
from typing import Annotated

from coordinator.common.model.options import Range


@dataclass(frozen=True, slots=True)
class MonitoringSettings:
    """Metrics. See `clusterctl metrics list`."""

    interval_s: Annotated[float, Range(0.1, 60)] = 10.0
    """How often workers sample their resources and masters store history. All daemons must agree. Queue metrics are
    sent with heartbeats regardless."""
