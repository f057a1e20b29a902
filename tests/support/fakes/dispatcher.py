"""The dispatcher of a worker that owns no tasks."""

from coordinator.api.v1.metrics_pb2 import DispatcherSamples
from coordinator.api.v1.session_pb2 import LeaseGrant


class IdleDispatcher:
    """Has nothing to report."""

    def samples(self) -> DispatcherSamples | None:
        return None

    def on_lease_grant(self, grant: LeaseGrant) -> None:
        pass
