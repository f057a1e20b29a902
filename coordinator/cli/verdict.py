"""Decide whether the cluster is healthy. Pure.

`clusterctl status`, `status check` and the dashboard all show this verdict, and add nothing to it. It has no thresholds
of its own: high load is a problem once the masters report its alert, so a busy second changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from coordinator.api.records import GetStatusResponse, StatusProblem
from coordinator.common.model.findings import describe_incomplete


@dataclass(frozen=True, slots=True)
class Verdict:
    """The cluster's health."""

    headline: str
    """A summary in a few words. It quotes no problem, so a bug report may include it."""
    problems: Sequence[StatusProblem]
    """The critical ones first."""

    @property
    def critical(self) -> list[StatusProblem]:
        """The problems that put work or data at risk now."""
        return [problem for problem in self.problems if problem.is_critical]

    @property
    def level(self) -> Literal["healthy", "warning", "critical"]:
        """The severity of the worst problem."""
        if self.critical:
            return "critical"
        return "warning" if self.problems else "healthy"


def evaluate_health(
    status: GetStatusResponse | None, *, error: str = "", pools_error: str = "", silent_shards: Sequence[int] = ()
) -> Verdict:
    """Combine the masters' problems with those that only the caller can see.

    Args:
        status: The leader's answer, otherwise one master's view. None if no master has answered.
        error: Why the leader has not answered; empty if it has.
        pools_error: Why the task pools could not be read.
        silent_shards: The shards that have not reported their tasks.
    """
    if status is None:
        unanswered = StatusProblem(text=error or "no master has answered", is_critical=True)
        return Verdict("health is unknown", [unanswered])
    problems = _reported_problems(status)
    if status.pools and pools_error and not error:  # Reading the pools needs the leader, too.
        problems.append(StatusProblem(text=f"cannot read the task pools: {pools_error}"))
    if silent_shards:
        problems.append(StatusProblem(text=describe_incomplete(silent_shards)))
    if not error:
        return Verdict(_count(problems), problems)
    # The error may be a mere timeout. The master that has answered knows whether there is a leader.
    cause = error if status.leader_id else f"cluster {status.cluster_name!r} has no leader"
    problems.insert(0, StatusProblem(text=f"{cause}; showing one master's view, which may be stale", is_critical=True))
    return Verdict(_count(problems) if status.leader_id else "the cluster has no leader", problems)


def _reported_problems(status: GetStatusResponse) -> list[StatusProblem]:
    """Return a record for each problem. Only the list of texts is complete."""
    details = {problem.text: problem for problem in status.problem_details}
    return [
        details.get(text) or StatusProblem(text=text, is_critical=position < status.critical_problems)
        for position, text in enumerate(status.problems)
    ]


def _count(problems: Sequence[StatusProblem]) -> str:
    if not problems:
        return "the cluster is healthy"
    headline = "1 problem needs attention" if len(problems) == 1 else f"{len(problems)} problems need attention"
    critical = sum(problem.is_critical for problem in problems)
    return f"{headline}, {critical} critical" if critical else headline
