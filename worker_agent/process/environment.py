"""Keep the worker's secrets out of what its child processes inherit or can see."""

import ctypes
import os
import sys
from contextlib import suppress
from pathlib import Path

from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.config.environment import PREFIX
from coordinator.common.runtime.sources import TERMINAL_VARIABLE

SECRET_VARIABLES = (
    "WORKER_AGENT_TOKEN",
    TERMINAL_VARIABLE,
    "CONSUL_HTTP_TOKEN",
    "CONSUL_HTTP_TOKEN_FILE",
    "CONSUL_HTTP_AUTH",
    "CONSUL_CLIENT_CERT",
    "CONSUL_CLIENT_KEY",
)
"""The agent's own secrets, which cron runs and task handlers never inherit."""


def is_secret(name: str) -> bool:
    """Return whether a variable is in `SECRET_VARIABLES` or overrides the configuration, which holds many secrets."""
    return name.upper() in SECRET_VARIABLES or name.upper().startswith(PREFIX)


def without_secrets() -> dict[str, str]:
    """Return this process's environment without secrets."""
    return {name: value for name, value in os.environ.items() if not is_secret(name)}


def read_app_environment(env_file: EnvironmentFile | None) -> dict[str, str]:
    """Return the environment for a new version of the app: with `--env-file` as it is now, and without secrets.

    Raises:
        ConfigError: The file cannot be read. The message has none of its values.
    """
    environment = env_file.read_environment() if env_file else os.environ
    return {name: value for name, value in environment.items() if not is_secret(name)}


def erase_from_command_line(secret: str) -> None:
    """Overwrite a secret in /proc/PID/cmdline, which every process on Linux can read, even a confined one."""
    if sys.platform == "linux" and secret:
        with suppress(OSError):
            start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
            if start:  # Some emulators report no address.
                value = os.fsencode(secret)
                erased = ctypes.string_at(start, end - start).replace(value, b"x" * len(value))
                ctypes.memmove(start, erased, len(erased))
