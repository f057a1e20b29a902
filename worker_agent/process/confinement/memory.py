"""Keep a handler process's memory and open files, which hold the data of all its users, from the tools that it runs."""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from typing import Any

from worker_agent.process.restrictions import kernel
from worker_agent.process.restrictions.paths import route

CONFINED_VARIABLE = "APP_CONFINED"
"""Set in the environment of a confined process."""

_PRIVATE = re.compile(r"/proc/\d+(/task/\d+)?/(mem|environ|(fd|map_files)/[^/]+)")
_OUTPUTS = ("/dev/stdout", "/dev/stderr")


def hide_from_programs() -> None:
    """Deny other processes this one's memory and open files, through /proc, ptrace or a core dump. Raises OSError."""
    kernel.set_dumpable(False)
    if stat.S_ISFIFO(os.fstat(1).st_mode):  # A program that inherits the pipe could reopen it, and read every log.
        os.fchmod(1, stat.S_IWUSR)


def hide_from_file_tools() -> None:
    """Make Python code in this process fail to open any process's memory or open files in /proc.

    Linux always lets a process reopen its own files, and lets root read its own memory. Neither a mount nor a Landlock
    rule can prevent that, because each new thread gets a directory of its own.
    """
    sys.addaudithook(_check_open)


def _check_open(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or isinstance(arguments[0], int) or arguments[2] & os.O_PATH:
        return
    path, flags = os.fsdecode(arguments[0]), arguments[2]
    if path in _OUTPUTS and flags & os.O_WRONLY:
        return
    if any(map(_PRIVATE.fullmatch, route(path if os.path.isabs(path) else f"{os.getcwd()}/{path}"))):
        raise PermissionError(errno.EACCES, "A handler may not open the memory or open files of a process", path)
