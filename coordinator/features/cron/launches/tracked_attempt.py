"""The leader's in-memory state for each attempt, and the rule for declaring an attempt lost.

This state is not replicated. A new leader starts without it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from coordinator.common.model import Monotonic, Node, NodeState
from coordinator.common.model.cron import Launch, LaunchState
from coordinator.core.control.interface import Action
from coordinator.features.cron.launches.job_workers import is_gone
from coordinator.features.cron.launches.reports import Report, build_ack, evaluate_report


@dataclass(slots=True)
class TrackedAttempt:
    """Delivery and reporting state of a current or pending attempt."""

    begin_at: Monotonic
    """Earliest start of a WAITING launch. Monotonic, so wall clock steps do not affect it."""
    ready_since: Monotonic | None = None
    """When the launch began waiting for a worker. The start deadline counts from here."""
    unfit: dict[str, str] = field(default_factory=dict)
    """The reason that each worker gave for declining the launch as one that it cannot run, by worker id."""
    dispatched_at: Monotonic | None = None
    """The time from which `dispatch_timeout_s` counts, or None if the attempt has not been sent to its worker.

    It is the attempt's planned start, or the time of the last heartbeat that listed the attempt if that is later.
    """
    is_undelivered: bool = False
    """True if the worker has been disconnected since this attempt was committed, so it cannot have started it."""
    latest_start_at: Monotonic | None = None
    """When this leader learned that the attempt has started, or that its worker is down and can no longer start it."""
    was_worker_down: bool = False
    """True if the worker has been down and has not listed the attempt since. The attempt is then not dispatched again:
    the worker may have lost its launch log with its disk, and would start it twice."""
    stop_sent_at: Monotonic | None = None
    """When a stop was last sent in the worker's current session, or None."""
    report: Report | None = None
    """The worker's latest report on this attempt, if it has not been proposed to Raft yet."""
    proposed: Report | None = None
    """The report whose proposal is in flight."""
    loss_reason: str = ""
    """Why the worker no longer has the run. Empty while it may still have it."""
    backoff_until: Monotonic | None = None
    """Earliest time for a new proposal after one failed or was refused."""

    @property
    def has_final_report(self) -> bool:
        """Whether the attempt's final report has arrived."""
        return any(report is not None and report.is_final for report in (self.report, self.proposed))

    def note_progress(self, launch: Launch, node: Node | None, now: Monotonic) -> None:
        """Record that the attempt has started, or that its worker is down. `node` is None if that was removed."""
        if is_gone(node):
            self.was_worker_down = True
        if self.latest_start_at is None and (launch.state is LaunchState.RUNNING or is_gone(node)):
            self.latest_start_at = now

    def note_listed(self, launch: Launch) -> None:
        """Record that the worker has reconnected and knows the attempt."""
        self.was_worker_down = False
        if launch.state is LaunchState.COMMITTED:
            self.latest_start_at = None  # It has a lease again, so it may start the attempt yet.

    def carry_over(self, now: Monotonic, successor: TrackedAttempt, before: Launch, after: Launch) -> None:
        """Copy `unfit` and the start deadline to `successor`, the launch's next tracking record, unless an attempt ran.

        A declined attempt therefore does not restart the deadline. A lost attempt counts as one that ran.
        """
        if before.earlier_attempts == after.earlier_attempts:
            is_declined = before.state is LaunchState.COMMITTED
            successor.unfit = dict(self.unfit)
            successor.ready_since = now if is_declined and self.ready_since is None else self.ready_since


def may_run_until(launch: Launch, tracked: TrackedAttempt, node: Node | None, lease_s: float) -> Monotonic | None:
    """Return the time until which an attempt may still be running on a worker that has failed.

    Returns None if the worker has not failed, or if the attempt cannot have outlasted its lease. A worker that was shut
    down has stopped its runs, and an operator who removes a worker vouches for that.
    """
    has_failed = node is not None and node.state is NodeState.DOWN and not node.stopped_ms
    if not has_failed or not launch.timeout_without_lease_s or tracked.is_undelivered:
        return None
    assert tracked.latest_start_at is not None
    # Stopping a run without a lease takes at most a quarter of `lease_s`. The rest covers clock drift.
    return Monotonic(tracked.latest_start_at + launch.timeout_without_lease_s + lease_s)


def lost_reason(launch: Launch, tracked: TrackedAttempt, node: Node | None, may_move: Callable[[], bool]) -> str | None:
    """Return why the attempt is lost, or None while it may be running. First wait for `may_run_until`.

    `node` is its worker, or None if that was removed. `may_move` tells whether another worker can take it now.
    """
    if node is None:
        return f"{launch.worker} is removed"
    if is_gone(node):
        return f"{launch.worker} was shut down" if node.stopped_ms else f"{launch.worker} is {node.state.name.lower()}"
    if tracked.loss_reason or launch.state is LaunchState.RUNNING:
        return tracked.loss_reason or None
    if launch.cancel_reason:
        return None
    if node.is_suspect and tracked.is_undelivered and may_move():
        return f"{launch.worker} is disconnected and never received the dispatch"
    return None


def attempt_phase(launch: Launch) -> tuple[int, bool]:
    """Return a value that changes when an attempt is assigned or the launch returns to WAITING."""
    return (launch.attempt, launch.state is LaunchState.WAITING)


def ack_pending(tracked: TrackedAttempt | None, launch: Launch | None) -> list[Action]:
    """Build acks for the pending reports of an attempt that has ended."""
    waiting = () if tracked is None else (tracked.proposed, tracked.report)
    return [build_ack(report, evaluate_report(launch, report) or "") for report in waiting if report is not None]
