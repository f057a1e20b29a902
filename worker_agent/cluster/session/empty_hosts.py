"""What the session drives on a worker that holds no data. The leader gives such a worker no shards or launches."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic
from worker_agent.cluster.replication.interface import ShardView


class NoShards:
    """A `ReplicaHost` without shards."""

    def apply_copy_decisions(self, decisions: session_pb2.CopyDecisions) -> None:
        """Do nothing."""

    def prepare_epochs(self, epochs: Mapping[int, int]) -> None:
        """Do nothing."""

    def follow(self, views: Sequence[ShardView], peers: Mapping[str, str], copy_bytes_per_s: int) -> None:
        """Do nothing."""

    def reports(self) -> Sequence[session_pb2.ReplicaReport]:
        """Return none."""
        return ()


class NoLaunches:
    """A `LaunchRunner` without slots."""

    slots_free = 0

    async def launch(self, dispatch: session_pb2.LaunchDispatch) -> None:
        """Leave the dispatch unconfirmed."""

    def pending_reports(self) -> Sequence[session_pb2.LaunchReport]:
        """Return none."""
        return ()

    async def stop_launch(self, stop: session_pb2.LaunchStop) -> None:
        """Do nothing."""

    def set_lease_end(self, until: Monotonic) -> None:
        """Do nothing."""

    def end_lease(self, reason: str) -> None:
        """Do nothing."""

    def known_launches(self) -> Sequence[session_pb2.LaunchToken]:
        """Return none."""
        return ()

    async def on_ack(self, ack: session_pb2.LaunchReportAck) -> None:
        """Do nothing."""
