"""Which roles may call the metrics methods."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_METRICS = "/coordinator.v1.MetricsService/"

ROLES = {
    _METRICS + "GetMetrics": READERS,
    _METRICS + "QueryMetrics": READERS,
    _METRICS + "GetLatency": READERS,
    _METRICS + "GetAvailability": READERS,
    _METRICS + "GetHistogramChanges": READERS,
    _METRICS + "GetCapacity": READERS,
    _METRICS + "PlanCapacity": READERS,
    _METRICS + "GetLatestFrames": OPERATORS,
    _METRICS + "GetStoredFrames": READERS,
}
