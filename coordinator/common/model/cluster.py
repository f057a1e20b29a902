"""Replicated settings and event log entries."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.model.clock import WallMs

ON_HOLD = "the cluster is on hold after a restore"
"""Why something does not run while `ClusterSettings.is_on_hold`."""
ON_HOLD_ADVICE = "`clusterctl resume` ends the hold"


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """Settings that are part of the replicated state. Fields as in `Settings` of types.proto."""

    replicas: int = 2
    rebalance_paused: bool = False
    cron_paused: bool = False
    launches_kept: int = 200
    launches_kept_s: float = 7_776_000.0
    copy_bytes_per_s: int = 0
    replicas_max: int = 0
    min_in_sync: int = 0
    is_on_hold: bool = False

    @property
    def is_cron_stopped(self) -> bool:
        """Whether no cron job launches on its schedule, because of the operator's pause or a restore's hold."""
        return self.cron_paused or self.is_on_hold


@dataclass(frozen=True, slots=True)
class LogRecord:
    """An entry in the event log. See `Event` in types.proto for the fields."""

    sequence: int
    index: int
    at_ms: WallMs
    kind: str
    subject: str
    message: str
    cause: str = ""
