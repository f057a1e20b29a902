"""Keep the worker's secrets out of what its child processes inherit or can see."""

import ctypes
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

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


def without_secrets(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return an environment without secrets."""
    return {name: value for name, value in environment.items() if not is_secret(name)}


def erase_from_command_line(secret: str) -> None:
    """Overwrite a secret in /proc/PID/cmdline, which every process on Linux can read, even a confined one."""
    if sys.platform == "linux" and secret:
        value = os.fsencode(secret)
        overwrite_in_proc("cmdline", value, b"x" * len(value))


def overwrite_in_proc(file: Literal["cmdline", "environ"], old: bytes, new: bytes) -> None:
    """Replace a value in a file of /proc/self, which shows what the process was started with, by one as long."""
    assert len(old) == len(new)
    with suppress(OSError):
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[45:47] if file == "cmdline" else fields[47:49])
        if start:  # Some emulators report no address.
            changed = ctypes.string_at(start, end - start).replace(old, new)
            ctypes.memmove(start, changed, len(changed))
