"""Validate and acknowledge workers' launch reports.

A report is acknowledged only after it is committed. `evaluate_report` compares it with the replicated state: a
duplicate is acknowledged, a stale report is refused with a reason, and any other report must be proposed.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import Launch, LaunchState
from coordinator.core.control.interface import SendToNode
from coordinator.features.cron.machine.tables import LaunchKey

FINAL_STATES = (
    types_pb2.LAUNCH_STATE_SUCCEEDED,
    types_pb2.LAUNCH_STATE_FAILED,
    types_pb2.LAUNCH_STATE_TIMED_OUT,
    types_pb2.LAUNCH_STATE_CANCELLED,
)


@dataclass(frozen=True, slots=True)
class Report:
    """A worker's launch report and the session that expects the ack."""

    session: int
    node_id: str
    message: session_pb2.LaunchReport

    @property
    def key(self) -> LaunchKey:
        """The key of the reported launch."""
        return (self.message.job_id, WallMs(self.message.scheduled_at_unix_ms))

    @property
    def is_end(self) -> bool:
        """Whether an accepted attempt finished, freeing its worker slot."""
        return self.message.state in FINAL_STATES or self.was_shut_down

    @property
    def was_shut_down(self) -> bool:
        """Whether a shutdown stopped the attempt. Unlike other losses, the worker then knows its start and its end."""
        return self.message.state == types_pb2.LAUNCH_STATE_LOST and self.message.started_unix_ms != 0

    @property
    def is_final(self) -> bool:
        """Whether this is the attempt's last report: a result or a decline."""
        return self.is_end or self.is_decline

    @property
    def is_decline(self) -> bool:
        """Whether the worker declined the attempt and will never start it."""
        return self.message.decline != session_pb2.LAUNCH_DECLINE_UNSPECIFIED

    @property
    def is_loss(self) -> bool:
        """Whether the attempt ended with an unknown outcome."""
        return self.message.state == types_pb2.LAUNCH_STATE_LOST and not self.was_shut_down


def never_starts(launch: Launch, report: Report) -> bool:
    """Return whether the attempt was declined, or was cancelled before its start without a request for that.

    The latter happens when the leader has recalled the attempt (commit_ahead.py). It also happens when a job is deleted
    and recreated before the launch is due. The old and new launches have the same token, so the stop for the old one
    also cancels the new one.
    """
    is_cancelled = report.message.state == types_pb2.LAUNCH_STATE_CANCELLED
    # The leader may not have heard of the start yet, so the launch's state does not show that there was none.
    has_started = report.message.started_unix_ms != 0
    is_unwanted = launch.state is LaunchState.COMMITTED and not launch.cancel_reason
    return report.is_decline or (is_cancelled and is_unwanted and not has_started)


def evaluate_report(launch: Launch | None, report: Report) -> str | None:
    """Return None if the report must be proposed, "" if it is already committed, or the reason for refusing it."""
    message = report.message
    if report.is_decline:
        return _evaluate_decline(launch, report)
    if launch is None:
        return "unknown launch; it was deleted or pruned from the history"
    if message.attempt != launch.attempt or launch.state is LaunchState.WAITING:
        return _evaluate_earlier(launch, report)
    if not launch.worker:
        return ""  # It was cancelled after its worker had given it back.
    if report.node_id != launch.worker:
        return f"this attempt belongs to {launch.worker}"
    if message.state == launch.state.value:
        # A launch starts before it submits its task, so a second report of the start brings the task's id.
        has_new_task = launch.state is LaunchState.RUNNING and message.task_id not in ("", launch.task_id)
        return None if has_new_task else ""
    if launch.state.has_ended:
        return f"the launch has ended as {launch.state.name}"
    if message.state == types_pb2.LAUNCH_STATE_RUNNING or report.is_final or report.is_loss:
        return None
    return f"a worker cannot report the state {message.state}"


def _evaluate_decline(launch: Launch | None, report: Report) -> str | None:
    """Evaluate a worker's refusal to start an attempt, with the return values of `evaluate_report`.

    A decline of a past attempt is simply acknowledged.
    """
    if launch is None or launch.attempt != report.message.attempt or launch.state is not LaunchState.COMMITTED:
        return ""
    return None if report.node_id == launch.worker else f"this attempt belongs to {launch.worker}"


def _evaluate_earlier(launch: Launch, report: Report) -> str:
    """Return "" if a report repeats the recorded result of a past attempt, otherwise the reason for refusing it."""
    attempt = report.message.attempt
    for earlier in launch.earlier_attempts:
        if earlier.attempt != attempt or earlier.worker != report.node_id:
            continue
        if report.message.state == earlier.state.value:
            return ""
        if earlier.state is not LaunchState.LOST:
            return f"attempt {attempt} has ended as {earlier.state.name}"
    current = launch.attempt + 1 if launch.state is LaunchState.WAITING else launch.attempt
    return f"attempt {attempt} was abandoned; the current attempt is {current}"


def was_abandoned(launch: Launch, attempt: int) -> bool:
    """Return whether a leader declared the attempt lost, so that its worker must stop it."""
    if attempt == launch.attempt and launch.state is LaunchState.LOST:
        return True
    return any(it.attempt == attempt and it.state is LaunchState.LOST for it in launch.earlier_attempts)


def build_ack(report: Report, refusal: str) -> SendToNode:
    """Build the ack for a report. An empty `refusal` means that it was accepted."""
    message = report.message
    ack = session_pb2.LaunchReportAck(
        job_id=message.job_id,
        scheduled_at_unix_ms=message.scheduled_at_unix_ms,
        attempt=message.attempt,
        state=message.state,
        refusal=refusal,
    )
    return SendToNode(report.session, session_pb2.OpenResponse(launch_report_ack=ack))
