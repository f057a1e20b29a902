"""The [health] section of cluster.toml."""

from dataclasses import dataclass
from typing import Annotated

from coordinator.common.model.options import DAY_S, Range


@dataclass(frozen=True, slots=True)
class HealthSettings:
    """Health checks of workers that run an application."""

    application_interval_s: Annotated[float, Range(0.05, DAY_S)] = 30.0
    """Interval between pings of the handler processes. Two failures in a row make the instance unhealthy."""
    application_timeout_s: Annotated[float, Range(0.05, 3600)] = 10.0
    """Time limit of a ping."""
    dependencies_interval_s: Annotated[float, Range(0.05, DAY_S)] = 60.0
    """Interval between runs of the @app.health_check functions. One failure makes the instance degraded."""
    dependencies_timeout_s: Annotated[float, Range(0.05, 3600)] = 30.0
    """Time limit of those functions."""
