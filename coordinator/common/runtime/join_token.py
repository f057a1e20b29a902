"""How a join token reaches a process, and how it is kept from all others.

Every command takes the token from one variable, or from `--token`, and erases it before it starts any other process.
This imports only the standard library, because `tools/node-join` uses it before anything is installed.
"""

import os
import sys

JOIN_TOKEN_VARIABLE = "CLUSTER_JOIN_TOKEN"
JOIN_TOKEN_PREFIX = "fleetjoin_"


def take_join_token(argument: str) -> str:
    """Return the token from `--token`, or else from the variable, or "". Erase both.

    Afterwards no child inherits them, and on Linux neither `ps` nor /proc/PID/environ shows them.
    """
    variable = os.environ.pop(JOIN_TOKEN_VARIABLE, "")
    for token in (argument, variable):
        if JOIN_TOKEN_PREFIX in token:  # Erasing a placeholder such as "none" would damage other values.
            _erase(token.strip())
    return argument or variable


def _erase(token: str) -> None:
    # Other variables can have a copy. For example, sudo puts the whole command line into SUDO_COMMAND.
    for name, value in list(os.environ.items()):
        if token in value:
            os.environ[name] = value.replace(token, "x" * len(token))
    if sys.platform == "linux":
        from coordinator.common.runtime.procfs import overwrite_in_proc  # Every command would import ctypes.

        secret = os.fsencode(token)
        overwrite_in_proc("cmdline", secret, b"x" * len(secret))
        overwrite_in_proc("environ", secret, b"x" * len(secret))
