"""The [cron] section of cluster.toml."""

from dataclasses import dataclass
from typing import Annotated

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.cron import REDACTED, CronJobSpec
from coordinator.common.model.keys import KEY_BYTES_MAX
from coordinator.common.model.options import Range, check_argument, check_command, check_path, parse_json_object
from coordinator.common.schedule.parser import schedule_error, split_zone, zone_error

_PROCESS_OPTIONS = (
    "command",
    "python",
    "environment",
    "secret_files",
    "secret_variables",
    "working_directory",
    "user",
    "memory_bytes_max",
    "cpu_s_max",
    "open_files_max",
    "every_machine",
)


@dataclass(frozen=True, slots=True)
class CronSettings:
    """Cron scheduling. `clusterctl cron keep` sets the size of the history."""

    catch_up_per_s: Annotated[float, Range(0.01, 1000)] = 10.0
    """Cluster-wide rate of catch-up launches after an outage. Launches over 5 s late are spread out at the same rate,
    but still start before their deadline."""
    dispatch_timeout_s: Annotated[float, Range(1, 3600)] = 5.0
    """Resend a launch to the same worker if it has not confirmed it in this time."""
    jobs: tuple[CronJobSpec, ...] = ()
    """Applied when a leader starts, so restart the masters after a change. The API can pause these jobs, but cannot
    edit or delete them."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Check the jobs. Unlike `clusterctl cron apply`, the configuration cannot refer to a stored value."""
        JobList(self.jobs).check(report, path)
        for index, job in enumerate(self.jobs):
            for name, value in job.environment:
                if value == REDACTED:
                    key = (*path, "jobs", index, "environment", name)
                    report.reject(key, f"is the marker {REDACTED}; set the real value")


@dataclass(frozen=True, slots=True)
class JobList:
    """The jobs defined in one file."""

    jobs: tuple[CronJobSpec, ...] = ()

    def check(self, report: Report, path: KeyPath) -> None:
        """Check each job, and require unique ids."""
        ids: dict[str, KeyPath] = {}
        for index, job in enumerate(self.jobs):
            check_job(job, report, (*path, "jobs", index))
            key = (*path, "jobs", index, "id")
            if (first := ids.setdefault(job.id, key)) != key:
                report.reject(key, f"duplicates {report.describe(first)}; use another id")


def check_job(job: CronJobSpec, report: Report, path: KeyPath) -> None:
    """Apply the rules that the annotations of `CronJobSpec` do not express."""
    if message := schedule_error(job.schedule):
        report.reject((*path, "schedule"), message)
    if message := zone_error(job.time_zone):
        report.reject((*path, "time_zone"), message)
    elif (zone := split_zone(job.schedule)[0]) and job.time_zone not in ("UTC", zone):
        report.reject((*path, "time_zone"), f"conflicts with {zone} in the schedule; remove one of them")
    command, python = (*path, "command"), (*path, "python")
    if job.command and job.python:
        report.reject(python, "conflicts with command; set exactly one of them")
    elif not (job.command or job.python or job.task):
        report.reject(command, "leaves nothing to run; set command, python or task", python)
    elif job.command and (not job.command[0] or "\0" in "".join(job.command)):
        report.reject(command, "must start with a program name and contain no NUL characters")
    elif message := check_command(job.command):
        report.reject(command, message)
    _check_task(job, report, path)
    if any(not name for name, _ in job.required_labels):
        report.reject((*path, "required_labels"), "has an empty label name; use the name of a worker label")
    sources: dict[str, str] = {}
    for key in ("environment", "secret_files", "secret_variables"):
        for name, value in getattr(job, key):
            # A name written as NAME=value contains the secret.
            variable = (*path, key, name.partition("=")[0] + "=..." if "=" in name else name)
            if not name or "=" in name or "\0" in name + value:
                report.reject(variable, "cannot be a variable; use a name without = and NUL")
            elif sources.setdefault(name, key) != key:
                report.reject(variable, f"is also set in {sources[name]}; remove one of them")
            elif not value and key != "environment":
                report.reject(variable, "is empty; name the file or variable on the worker")
            elif message := (check_path(value) if key == "secret_files" else check_argument(value)):
                report.reject(variable, message)


def _check_task(job: CronJobSpec, report: Report, path: KeyPath) -> None:
    if not job.task:
        for key in ("task_arguments", "task_user", "fan_out"):
            if getattr(job, key):
                report.reject((*path, key), "has no effect without task; set task or remove it")
        return
    for key in _PROCESS_OPTIONS:
        if getattr(job, key):
            advice = "use task_user" if key == "user" else "remove one of them"
            report.reject((*path, "task"), f"conflicts with {key}, which is for jobs that run a process; {advice}")
    if job.fan_out and (job.task_user or job.task_arguments):
        report.reject((*path, "fan_out"), "conflicts with task_user and task_arguments; remove them")
    if len(job.task_user.encode(errors="replace")) > KEY_BYTES_MAX:
        report.reject((*path, "task_user"), f"is too long; use at most {KEY_BYTES_MAX} bytes")
    try:
        parse_json_object(job.task_arguments or "{}")
    except ValueError as error:
        report.reject((*path, "task_arguments"), f"is {error}")
