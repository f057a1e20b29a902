"""Overlap policies: decide what happens to a launch while earlier launches of its job are unfinished.

The input is the job's unfinished launches, scheduled and manual. A manual launch is committed as WAITING and follows
the same rules. A forced one bypasses them for its first attempt, but still counts against later launches.

A launch has *begun* once it has had an attempt, so a pending retry counts. With `allow`, at most `overlap_limit`
unfinished launches may have begun. Other policies permit one, in this order of precedence:

1. A dispatched or running launch.
2. Pending retries, oldest first.
3. Launches that have not begun, oldest first. With `skip`, the earliest permitted start goes first.

The order is total, so exactly one launch can proceed even after a policy change.

Catch-up launches are committed as WAITING and follow the same order. They do not cause each other to be skipped and do
not count against the `queue` limit. With `skip`, a newly due time goes ahead of those that have not begun. A launch
that was decided within its start deadline and is merely throttled counts as begun when later times are evaluated.

`evaluate_overlap` and `may_begin` are valid only for the state that they saw. The scheduler and the launch tracker
therefore never have a decision and an assignment for the same job in flight together.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.model.cron import CronJobSpec, Launch, LaunchState, LaunchTrigger, OverlapPolicy
from coordinator.common.schedule.parser import format_wall


class OverlapAction(enum.Enum):
    """What the overlap policy does with a launch that is due: start it, make it wait, or skip it."""

    LAUNCH = "launch"
    WAIT = "wait"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class OverlapDecision:
    """An action and its human-readable reason, which is empty for LAUNCH."""

    action: OverlapAction
    reason: str = ""


def evaluate_overlap(spec: CronJobSpec, open_launches: Sequence[Launch]) -> OverlapDecision:
    """Decide whether a due time launches, waits or is skipped. `open_launches` is sorted by scheduled time."""
    begun = [launch for launch in open_launches if _counts_as_begun(spec, launch)]
    match spec.overlap:
        case OverlapPolicy.ALLOW if len(begun) >= spec.overlap_limit:
            reason = f"{len(begun)} launches have not ended, overlap_limit = {spec.overlap_limit}"
            return OverlapDecision(OverlapAction.SKIP, reason)
        case OverlapPolicy.SKIP if begun:
            return OverlapDecision(
                OverlapAction.SKIP, f"previous launch of {_format_time(begun[-1])} {_describe_state(begun[-1])}"
            )
        case OverlapPolicy.QUEUE if open_launches:
            queued = sum(not has_begun(launch) and not is_throttled(launch) for launch in open_launches)
            if queued >= spec.overlap_limit:
                return OverlapDecision(
                    OverlapAction.SKIP, f"{queued} launches already queued, overlap_limit = {spec.overlap_limit}"
                )
            return OverlapDecision(
                OverlapAction.WAIT, f"waiting for the launch of {_format_time(open_launches[-1])} to end"
            )
        case OverlapPolicy.CANCEL_PREVIOUS if open_launches:
            return OverlapDecision(
                OverlapAction.WAIT, f"waiting for the launch of {_format_time(open_launches[-1])} to stop"
            )
        case _:
            return OverlapDecision(OverlapAction.LAUNCH)


def may_begin(spec: CronJobSpec, open_launches: Sequence[Launch]) -> list[Launch]:
    """Return the WAITING launches that no other launch blocks."""
    waiting = [launch for launch in open_launches if launch.state is LaunchState.WAITING]
    retries = [launch for launch in waiting if has_begun(launch)]
    new = [launch for launch in waiting if not has_begun(launch)]
    if spec.overlap is OverlapPolicy.ALLOW:
        begun = len(open_launches) - len(new)
        return retries + new[: max(0, spec.overlap_limit - begun)]
    if len(waiting) < len(open_launches):
        return []
    if spec.overlap is OverlapPolicy.SKIP:
        new.sort(key=lambda launch: (launch.not_before_ms, launch.scheduled_at_ms))
    return (retries or new)[:1]


def superseded(spec: CronJobSpec, open_launches: Sequence[Launch]) -> tuple[list[Launch], str]:
    """Return the launches that `cancel_previous` must cancel, and the reason.

    These precede the newest WAITING launch that is neither a retry nor throttled. The result depends only on replicated
    state, so a new leader computes the same.
    """
    if spec.overlap is not OverlapPolicy.CANCEL_PREVIOUS:
        return [], ""
    newest = next((launch for launch in reversed(open_launches) if _replaces(launch)), None)
    if newest is None:
        return [], ""
    earlier = [launch for launch in open_launches if launch.scheduled_at_ms < newest.scheduled_at_ms]
    return [
        launch for launch in earlier if not launch.cancel_reason
    ], f"superseded by the launch of {_format_time(newest)}"


def has_begun(launch: Launch) -> bool:
    """Return whether the launch has had an attempt."""
    return launch.attempt > 0


def is_throttled(launch: Launch) -> bool:
    """Return whether the launch is WAITING for its first attempt and has an earliest start time (`not_before_ms`)."""
    return launch.state is LaunchState.WAITING and not has_begun(launch) and launch.not_before_ms > 0


def was_committed_without_slot(launch: Launch) -> bool:
    """Return whether the launch still waits for its first slot, and may have started ever since it was due."""
    return is_throttled(launch) and launch.not_before_ms == launch.due_ms


def is_only_late(spec: CronJobSpec, launch: Launch) -> bool:
    """Return whether the launch is throttled but was committed within its start deadline, unlike a catch-up."""
    return is_throttled(launch) and launch.committed_ms - launch.due_ms <= round(spec.start_deadline_s * 1_000)


def _counts_as_begun(spec: CronJobSpec, launch: Launch) -> bool:
    return has_begun(launch) or is_only_late(spec, launch) or launch.trigger is LaunchTrigger.MANUAL


def _replaces(launch: Launch) -> bool:
    return launch.state is LaunchState.WAITING and not has_begun(launch) and not is_throttled(launch)


def _format_time(launch: Launch) -> str:
    return format_wall(launch.scheduled_at_ms)[11:]


def _describe_state(launch: Launch) -> str:
    match launch.state:
        case LaunchState.RUNNING:
            return f"still running on {launch.worker}"
        case LaunchState.COMMITTED:
            return f"not started yet on {launch.worker}"
        case _:
            return f"waiting for attempt {launch.attempt + 1}" if has_begun(launch) else "waiting to start"
