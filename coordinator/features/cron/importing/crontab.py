"""Convert a crontab, as described in crontab(5)."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import PurePosixPath

from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.common.model.keys import key_hash
from coordinator.features.cron.importing.conversion import NO_TIMEOUT_S, Conversion

_VARIABLE = re.compile(r"""([A-Za-z_]\w*)\s*=\s*(["']?)(.*)\2""")
_UNSUPPORTED_VARIABLES = {
    "MAILTO": "output is not mailed; read it with `clusterctl cron logs`",
    "RANDOM_DELAY": "set jitter_s instead",
}


def convert_crontab(text: str, time_zone: str, has_user_field: bool) -> Conversion:
    """Convert every entry. `has_user_field` selects the format of /etc/crontab and /etc/cron.d."""
    conversion = Conversion()
    variables: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        if not line or line.startswith("#"):
            continue
        if assignment := _VARIABLE.fullmatch(line):
            name, _, value = assignment.groups()
            if name == "CRON_TZ":
                time_zone = value
            elif name not in _UNSUPPORTED_VARIABLES:
                variables[name] = value
            elif value:
                conversion.warnings.append(f"line {number}: {name} is ignored: {_UNSUPPORTED_VARIABLES[name]}")
            continue
        try:
            conversion.add(f"line {number}", _convert_entry(line, variables, time_zone, has_user_field))
        except ValueError as error:
            conversion.skipped.append(f"line {number}: {error}")
    if any(not job.working_directory for job in conversion.jobs.values()):
        conversion.warnings.append("jobs start in the worker's directory, not the user's home; set working_directory")
    return conversion


def _convert_entry(line: str, variables: Mapping[str, str], time_zone: str, has_user_field: bool) -> CronJobSpec:
    """Convert one line with a schedule. Raises ValueError."""
    if line.startswith("@reboot"):
        raise ValueError("@reboot has no equivalent in a cluster; use a service manager")
    schedule_fields = 1 if line.startswith("@") else 5
    *fields, script = line.split(maxsplit=schedule_fields + has_user_field)
    if len(fields) < schedule_fields + has_user_field:
        raise ValueError(f"expected a schedule{', a user' if has_user_field else ''} and a command")
    program = PurePosixPath(script.split()[0].partition("=")[0]).stem[:40]
    return CronJobSpec(
        # The hash keeps ids stable when lines move, and distinct across the crontabs of several machines.
        id=f"{program}-{key_hash(time_zone + line) % 16**6:06x}",
        schedule=" ".join(fields[:schedule_fields]),
        time_zone=time_zone,
        command=_command(variables.get("SHELL", "/bin/sh"), script),
        user=fields[-1] if has_user_field else "",
        environment=tuple(sorted(variables.items())),
        working_directory=variables.get("HOME", ""),
        timeout_s=NO_TIMEOUT_S,
        overlap=OverlapPolicy.ALLOW,
        catch_up=CatchUpPolicy.NONE,
        retry=RetryPolicy.NEVER,
    )


def _command(shell: str, script: str) -> tuple[str, ...]:
    """Return the program and arguments. In a crontab, each unescaped % starts a line of standard input."""
    script, *input_lines = (part.replace(r"\%", "%") for part in re.split(r"(?<!\\)%", script))
    command = (shell, "-c", script)
    if not any(input_lines):
        return command
    text = "\n".join(input_lines).removesuffix("\n") + "\n"
    return ("/bin/sh", "-c", f"printf %s {shlex.quote(text)} | {shlex.join(command)}")
