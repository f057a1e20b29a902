"""Count a rehearsal's verdicts, and decide whether they refuse a deployment. No I/O.

The invariant: a deployment is refused only if it would stop a task, or if the rehearsal could not finish finding that
out. It stops a task by removing its handler, or by causing a pause. For a pause, the task must not be paused already,
and the difference must not be in doubt.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from coordinator.api.v1.task_pb2 import TaskInfo
from coordinator.apps.deployments.rehearsal.job import Verdict
from coordinator.apps.deployments.rehearsal.sample import is_running_code
from coordinator.common.console.output import join_lines, join_sections
from coordinator.common.console.structure import Plain
from coordinator.fleet.tasks.differences import Difference, difference_id

GROUPS_SHOWN_MAX = 10
_STILL_RUNNING = "it is running now, and meets the new code only if it waits or is retried"
_NO_HANDLER = (
    "the new code has no task of that name, so these would wait for ever; "
    "keep the name, or delete any schedule for them and then cancel them"
)
_OTHER_APP = "this app has no task of that name, and the cluster has it from another app"


@dataclass(kw_only=True)
class Group:
    """Tasks with the same name and verdict."""

    name: str
    example: str
    """The id of one of them."""
    count: int = 1
    reason: str = ""
    """See `Verdict`."""
    difference_id: str = ""
    difference: Difference | None = None


@dataclass(kw_only=True)
class Report:
    """The result of a rehearsal. Each task that was tried is in `would_continue` or in one group."""

    under_way: int
    """The unfinished tasks from which the sample was taken."""
    tried: int = 0
    would_continue: int = 0
    would_resume: int = 0
    """Those of `would_continue` that are paused now."""
    would_pause: list[Group] = field(default_factory=list)
    would_lose_handler: list[Group] = field(default_factory=list)
    timed_out: list[Group] = field(default_factory=list)
    unreadable: list[Group] = field(default_factory=list)
    may_pause: list[Group] = field(default_factory=list)
    stay_paused: list[Group] = field(default_factory=list)
    not_checked: list[Group] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Why the sample may have missed tasks."""

    @property
    def is_refused(self) -> bool:
        """Whether a deployment should not go ahead."""
        return bool(self.refusal)

    @property
    def refusal(self) -> str:
        """One sentence with the first cause of a refusal and its remedy, or "" if a deployment may go ahead."""
        if self.would_pause:
            return (
                f"{_count_tasks(self.would_pause)} would pause; follow the advice for each difference, or, if tasks "
                "have begun on two versions, see tools/docs/deploy/deploying.md#after-a-forced-change"
            )
        if self.would_lose_handler:
            return (
                f"{_count_tasks(self.would_lose_handler)} would have no handler; "
                "keep the old name until its tasks have ended, or delete any schedule for them and then cancel them"
            )
        if self.unreadable:
            return (
                f"the rehearsal could not read {_count_tasks(self.unreadable)} from the cluster; "
                "try again, or see `clusterctl status`"
            )
        if self.timed_out:
            # Replays start in the order of the sample, so the later ones may only have waited for the first.
            return (
                f"the replays stopped advancing with {_count_tasks(self.timed_out)} left, "
                f"first {self.timed_out[0].example} ({self.timed_out[0].name}); "
                "look for a handler that sleeps, waits or loops outside a step, or try again on a less busy machine"
            )
        return ""


def _count_tasks(groups: Sequence[Group]) -> str:
    count = sum(group.count for group in groups)
    return "1 task" if count == 1 else f"{count:,} tasks"


def add_verdicts(
    report: Report,
    tasks: Sequence[TaskInfo],
    verdicts: Mapping[str, Verdict],
    *,
    own_names: Collection[str],
    moves_running: bool,
) -> None:
    """Count the verdict of each task.

    Args:
        report: Receives the counts.
        tasks: Those that were tried.
        verdicts: By task id.
        own_names: The task names that earlier versions of the rehearsed app have registered.
        moves_running: Whether running tasks change to the new code at once. Otherwise they may finish on the old code.
    """
    for task in tasks:
        verdict = verdicts[task.id]
        report.tried += 1
        if verdict.outcome == "continues":
            report.would_continue += 1
            if task.is_paused:
                report.would_resume += 1
            continue
        group = Group(name=task.name, example=task.id, reason=verdict.reason)
        if verdict.outcome == "no_handler":
            if task.name in own_names:
                group.reason = _NO_HANDLER
                _merge(report.would_lose_handler, group)
            else:
                group.reason = _OTHER_APP
                _merge(report.not_checked, group)
            continue
        if verdict.outcome == "unreadable":
            _merge(report.unreadable, group)
            continue
        stays_on_old_code = is_running_code(task) and not moves_running
        # A replay need not finish if even a difference would not refuse.
        if verdict.outcome == "timed_out" and not task.is_paused and not stays_on_old_code:
            _merge(report.timed_out, group)
            continue
        if verdict.difference is None:
            _merge(report.not_checked, group)
            continue
        group.difference = verdict.difference
        group.difference_id = difference_id(task.name, verdict.difference.summary)
        if task.is_paused:
            _merge(report.stay_paused, group)
        elif verdict.reason or stays_on_old_code:
            group.reason = verdict.reason or _STILL_RUNNING
            _merge(report.may_pause, group)
        else:
            _merge(report.would_pause, group)


def _merge(groups: list[Group], new: Group) -> None:
    for group in groups:
        if (group.name, group.reason, group.difference_id) == (new.name, new.reason, new.difference_id):
            group.count += 1
            return
    groups.append(new)


def report_to_plain(report: Report) -> dict[str, Plain]:
    """Convert a report for `-o json` and `-o yaml`."""
    fields = msgspec.json.decode(msgspec.json.encode(report))  # YAML has no tuples.
    return {"is_refused": report.is_refused, "refusal": report.refusal, **fields}


def report_text(report: Report) -> str:
    """Format a report as a line of totals, and a paragraph for each group."""
    warnings = [f"warning: {each}" for each in report.warnings]
    if not report.under_way:
        return join_lines("found no task under way, so there is nothing to rehearse", *warnings)
    totals = [f"{report.would_continue:,} would continue"]
    if report.would_resume:
        totals[0] += f" ({report.would_resume:,} of them paused now)"
    paragraphs = []
    for label, groups in (
        ("would pause", report.would_pause),
        ("would lose their handler", report.would_lose_handler),
        ("timed out", report.timed_out),
        ("could not be read", report.unreadable),
        ("may pause", report.may_pause),
        ("would stay paused", report.stay_paused),
        ("not checked", report.not_checked),
    ):
        if groups or groups is report.would_pause or groups is report.not_checked:
            totals.append(f"{sum(group.count for group in groups):,} {label}")
        largest_first = sorted(groups, key=lambda group: group.count, reverse=True)
        paragraphs += [_group_text(label, group) for group in largest_first[:GROUPS_SHOWN_MAX]]
        if len(groups) > GROUPS_SHOWN_MAX:
            paragraphs.append(f"{label}: {len(groups) - GROUPS_SHOWN_MAX} more groups; see -o json")
    heading = f"tried {report.tried:,} of {report.under_way:,} tasks under way: {', '.join(totals)}"
    return join_sections(join_lines(heading, *warnings), *paragraphs)


def _group_text(label: str, group: Group) -> str:
    lines = [f"{label}: {group.count:,} of task {group.name}, such as {group.example}"]
    if group.difference:
        lines.append(f"  {group.difference.summary}")
        lines.append(f"  at {group.difference.location} (difference {group.difference_id})")
        if group.difference.advice:
            lines.append(f"  {group.difference.advice}")
        if group.difference.can_keep_reply:
            command = f"clusterctl tasks keep-replies --difference {group.difference_id}"
            lines.append(f"  if the change is harmless, `{command}` lets them go on after the deployment")
    if group.reason:
        lines.append(f"  {group.reason}")
    return join_lines(*lines)
