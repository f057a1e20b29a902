"""The messages that cron's controller sends to workers."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1 import session_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJobSpec, Launch
from coordinator.core.control.interface import Dispatch
from coordinator.features.cron.codec import job_spec_to_proto, launch_to_proto


@dataclass(frozen=True, slots=True)
class SendLaunch(Dispatch):
    """Tell a worker to run a committed launch. The launch stays committed if the message is dropped."""

    launch: Launch
    spec: CronJobSpec
    start_in_ms: int = 0
    """Delay between receiving the dispatch and starting the run."""

    def to_proto(self) -> session_pb2.OpenResponse:
        dispatch = session_pb2.LaunchDispatch(
            launch=launch_to_proto(self.launch),
            spec=job_spec_to_proto(self.spec),
            start_in_ms=self.start_in_ms,
        )
        return session_pb2.OpenResponse(launch_dispatch=dispatch)


@dataclass(frozen=True, slots=True)
class StopLaunch(Dispatch):
    """Tell a worker to stop an attempt, or never to start it."""

    job_id: str
    scheduled_at_ms: WallMs
    attempt: int
    reason: str
    only_if_pending: bool = False
    """Whether to leave the attempt alone if it has started."""

    def to_proto(self) -> session_pb2.OpenResponse:
        token = session_pb2.LaunchToken(
            job_id=self.job_id, scheduled_at_unix_ms=self.scheduled_at_ms, attempt=self.attempt
        )
        stop = session_pb2.LaunchStop(token=token, reason=self.reason, only_if_pending=self.only_if_pending)
        return session_pb2.OpenResponse(launch_stop=stop)
