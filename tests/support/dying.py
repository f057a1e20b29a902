"""Kill `clusterctl` at a chosen point: `python -m tests.support.dying FUNCTION CALLS ARGUMENT...`.

It dies on entering the function, after so many calls of it have been let through.
"""

import itertools
import os
import pkgutil
import signal
import sys
from typing import Any

from coordinator.cli import main as cli_main


def main(function: str, calls: str, *arguments: str) -> int:
    owner_name, _, name = function.rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    original = getattr(owner, name)
    counter = itertools.count()

    def call_or_die(*values: Any, **keywords: Any) -> Any:
        if next(counter) == int(calls):
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*values, **keywords)

    setattr(owner, name, call_or_die)
    return cli_main.run(list(arguments))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
