"""Convert the entries of a crontab. An imported job does what cron did, or does not run."""

from __future__ import annotations

import enum
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from coordinator.common.model.cron import HOST_LABEL, CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.features.cron.importing.conversion import NO_TIMEOUT_S, Conversion
from coordinator.features.cron.importing.entries import Entry
from coordinator.features.cron.importing.names import channel_name, job_ids
from coordinator.features.cron.importing.shell import trailing_comment

CRON_PATH = "/usr/bin:/bin:/usr/sbin:/sbin:/usr/local/bin:/usr/local/sbin"
"""Starts with cron's traditional PATH, so a name finds the same program. Newer crons also search the rest."""
USER_NAME = re.compile(r"\w[\w.@-]*\$?")
_CRON_OPTIONS = ("CRON_TZ", "RANDOM_DELAY")
"""Variables that configure cron itself."""
_UNESCAPED_PERCENT = re.compile(r"(?<!\\)%")


class Placement(enum.Enum):
    """The machines that run a crontab's jobs."""

    HOST = "host"
    ANY = "any"
    EVERY = "every"


@dataclass(frozen=True, slots=True)
class Origin:
    """What a crontab's text does not say about it."""

    host: str
    user: str | None
    """None for a system crontab, in which each entry names its user."""
    time_zone: str
    job_set: str


def convert_crontab(entries: Sequence[Entry], origin: Origin, placement: Placement) -> Conversion:
    """Convert every entry that has an equivalent job."""
    conversion = Conversion()
    ids_by_line = _name_entries(entries, origin)
    for entry in entries:
        job_id = ids_by_line[entry.line_number]
        location = f"line {entry.line_number}"
        try:
            conversion.add(location, _convert_entry(entry, job_id=job_id, origin=origin, placement=placement))
        except ValueError as error:
            conversion.skipped.append(f"{location}: {error}")
    if any(entry.variables.get("RANDOM_DELAY") for entry in entries):
        conversion.warnings.append("RANDOM_DELAY is ignored; set jitter_s instead")
    conversion.warnings += _setup_advice(list(conversion.jobs.values()))
    return conversion


def _name_entries(entries: Sequence[Entry], origin: Origin) -> dict[int, str]:
    """Return the job ids by line number. Invalid entries get one too, so that a mistake renames no other job."""
    # Entries that only a number tells apart are numbered by their contents, so that moving a line swaps no ids.
    ordered = sorted(entries, key=lambda entry: (sorted(entry.variables.items()), entry.rest))
    scripts = [_without_input(_user_and_script(entry, origin)[1]) for entry in ordered]
    return dict(zip((entry.line_number for entry in ordered), job_ids(origin.job_set, scripts), strict=True))


def _user_and_script(entry: Entry, origin: Origin) -> tuple[str, str]:
    if origin.user is not None:
        return origin.user, entry.rest
    fields = entry.rest.split(maxsplit=1)
    return "".join(fields[:1]), "".join(fields[1:])


def _convert_entry(entry: Entry, *, job_id: str, origin: Origin, placement: Placement) -> CronJobSpec:
    """Convert one entry. Raises ValueError."""
    if entry.schedule == "@reboot":
        raise ValueError("@reboot has no equivalent in a cluster; use a service manager")
    user, script = _user_and_script(entry, origin)
    if not script or not USER_NAME.fullmatch(user):
        raise ValueError(f"expected a schedule{', a user' if origin.user is None else ''} and a command")
    variables = {name: value for name, value in entry.variables.items() if name not in _CRON_OPTIONS}
    environment = {"PATH": CRON_PATH, "SHELL": "/bin/sh"} | variables
    return CronJobSpec(
        id=job_id,
        description=entry.comment or trailing_comment(_without_input(script)),
        schedule=entry.schedule,
        time_zone=entry.variables.get("CRON_TZ") or origin.time_zone,
        command=_command(environment["SHELL"], script),
        user=user,
        environment=tuple(sorted(environment.items())),
        working_directory=variables.get("HOME") or "~",
        required_labels=((HOST_LABEL, origin.host),) if placement is Placement.HOST else (),
        every_machine=placement is Placement.EVERY,
        alert_channel=channel_name(variables.get("MAILTO", "")),
        timeout_s=NO_TIMEOUT_S,
        overlap=OverlapPolicy.ALLOW,
        catch_up=CatchUpPolicy.NONE,
        retry=RetryPolicy.NEVER,
    )


def _setup_advice(jobs: Sequence[CronJobSpec]) -> list[str]:
    """Return what the operator must configure for the jobs to behave as they did under cron."""
    channels = sorted({job.alert_channel for job in jobs if job.alert_channel})
    advice = [
        f"MAILTO became the alert channel {channel}, which gets failures but no other output; "
        f"set CLUSTER__ALERTS__CHANNELS__{channel.upper()}__URL on every master"
        for channel in channels
    ]
    if any(job.user == "root" for job in jobs):
        advice.append("root's jobs run only on a worker that runs as root and has allow_root_jobs = true")
    return advice


def _without_input(script: str) -> str:
    return _UNESCAPED_PERCENT.split(script)[0]


def _command(shell: str, script: str) -> tuple[str, ...]:
    """Return the program and arguments. In a crontab, each unescaped % starts a line of standard input."""
    script, *input_lines = (part.replace(r"\%", "%") for part in _UNESCAPED_PERCENT.split(script))
    command = (shell, "-c", script)
    if not any(input_lines):
        return command
    text = "\n".join(input_lines).removesuffix("\n") + "\n"
    return ("/bin/sh", "-c", f"printf %s {shlex.quote(text)} | {shlex.join(command)}")
