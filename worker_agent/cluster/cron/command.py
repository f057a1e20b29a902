"""Build the command line and environment of a run, and interpret its exit status.

These functions are pure, except that they read `os.environ`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import TypeAlias

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.decoding import LIBRARY_DIRECTORY
from coordinator.common.model import WallMs
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from coordinator.common.schedule.parser import format_wall
from worker_agent.base.process import exec_limited
from worker_agent.base.process.child import describe_exit
from worker_agent.base.process.confinement.plan import NO_CONFINEMENT, Confinement
from worker_agent.base.process.environment import is_secret
from worker_agent.base.process.exec_limited import NOT_STARTED_STATUS
from worker_agent.cluster.cron.output import LaunchKey

IS_POSIX = os.name == "posix"
SHARED_VARIABLES = ("PATH", "TZ", "LANG", "LANGUAGE", "LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH")
"""With LC_*, the only variables that a job with a `user` inherits: any other may hold a secret of the worker."""


AttemptMessage: TypeAlias = (
    types_pb2.Launch | session_pb2.LaunchReport | session_pb2.LaunchReportAck | session_pb2.LaunchToken
)
"""The messages that identify one attempt of a launch."""


def key_of(launch: AttemptMessage) -> LaunchKey:
    """Return the fencing token of the attempt that a message refers to."""
    return LaunchKey(launch.job_id, launch.scheduled_at_unix_ms, launch.attempt)


def token_of(launch: AttemptMessage) -> str:
    """Return the fencing token as a string: `job/scheduled_at_ms/attempt`."""
    return key_of(launch).token


def build_arguments(spec: types_pb2.CronJobSpec, confinement: Confinement = NO_CONFINEMENT) -> list[str]:
    """Return the command line, wrapped in exec_limited.py if the job is confined or uses any of its options."""
    hold = ["--hold", "stdin"] if is_held(spec, confinement) else []
    return exec_limited.command_line([*hold, *_options(spec), *confinement.options], _program(spec))


def is_held(spec: types_pb2.CronJobSpec, confinement: Confinement) -> bool:
    """Return whether the job's process is set up by exec_limited.py, and then waits to be released (hold.py)."""
    return IS_POSIX and bool(_options(spec) or confinement.options)


def unsupported_reason(spec: types_pb2.CronJobSpec) -> str:
    """Return why this platform cannot run the job, or "" if it can."""
    if IS_POSIX or not (spec.user or spec.open_files_max):
        return ""
    return (
        f"user and open_files_max need a POSIX system, but this worker runs on {sys.platform}; remove them, or select"
        " other workers with required_labels"
    )


def _program(spec: types_pb2.CronJobSpec) -> list[str]:
    python = [sys.executable, "-P", "-m", "worker_agent.cluster.cron.run_python", spec.python]
    return python if spec.python else list(spec.command)


def _options(spec: types_pb2.CronJobSpec) -> list[str]:
    values = {
        "--memory": str(spec.memory_bytes_max or ""),
        "--cpu": f"{spec.cpu_s_max:g}" if spec.cpu_s_max else "",
        "--files": str(spec.open_files_max or ""),
        "--user": spec.user,
        "--directory": spec.working_directory,
        "--library": LIBRARY_DIRECTORY if spec.secret_files else "",
    }
    options = [(name, value) for name, value in values.items() if value]
    options += [("--secret", f"{name}={path}") for name, path in sorted(spec.secret_files.items())]
    if spec.python and spec.user:
        # The interpreter, the standard library and this package can each be in a private directory.
        options += [("--python-file", path) for path in (sys.executable, os.__file__, __file__)]
    return [part for option in options for part in option]


def build_environment(
    dispatch: session_pb2.LaunchDispatch,
    worker_id: str,
    confinement: Confinement = NO_CONFINEMENT,
    *,
    app_variables: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Merge the inherited variables, the job's variables and the LAUNCH_* variables, in that order.

    With `app_variables`, the job inherits those of the app's release instead of the worker's.

    Raises ValueError if a variable named in `secret_variables` is not set.
    """
    launch, spec = dispatch.launch, dispatch.spec
    inherited = os.environ if app_variables is None else app_variables
    available = {**os.environ, **inherited}
    environment = {name: value for name, value in inherited.items() if _is_inherited(name, spec)}
    environment.update(() if spec.user else confinement.variables)
    environment["PYTHONUNBUFFERED"] = "1"  # Otherwise a killed run loses its buffered output.
    environment.update(spec.environment)
    for name, source in spec.secret_variables.items():
        if source not in available:
            raise ValueError(f"secret_variables.{name}: {source} is not set in the environment of worker {worker_id}")
        environment[name] = available[source]
    environment.update(
        LAUNCH_JOB=launch.job_id,
        LAUNCH_SCHEDULED_AT=format_wall(WallMs(launch.scheduled_at_unix_ms)),
        LAUNCH_ATTEMPT=str(launch.attempt),
        LAUNCH_TOKEN=token_of(launch),
        LAUNCH_WORKER=worker_id,
    )
    return environment


def _is_inherited(name: str, spec: types_pb2.CronJobSpec) -> bool:
    if name == RELEASE_VARIABLE:
        return not spec.working_directory  # Such a job brings its own code.
    if spec.user:
        return name in SHARED_VARIABLES or name.startswith("LC_")
    return not is_secret(name)


def describe_failure(status: int, spec: types_pb2.CronJobSpec, output: bytes) -> str:
    """Describe a failed exit status. Return "" for status 0."""
    if status == 0:
        return ""
    # Every role can read the reason, so quote only the wrapper's own error and never the job's output.
    prefix = exec_limited.error_prefix(_program(spec)[0]).encode()
    if status == NOT_STARTED_STATUS and output.startswith(prefix):
        return output.splitlines()[0].decode("utf-8", errors="replace")
    return describe_exit(status)
