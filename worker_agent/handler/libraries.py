"""Tell the files of libraries from the rest."""

from __future__ import annotations

import os
import sys
import sysconfig
from contextlib import suppress

from coordinator.common.runtime.sources import FRAMEWORK


class Libraries:
    """Python, this framework, and the packages that are installed on the import path as it is now."""

    def __init__(self) -> None:
        directories = (*FRAMEWORK, sysconfig.get_path("stdlib"), *filter(_holds_libraries, sys.path))
        self._prefixes = tuple(os.path.join(path, "") for path in directories)

    def __contains__(self, path: str) -> bool:
        return os.path.join(path, "").startswith(self._prefixes) or "site-packages" in path.split(os.sep)


def _holds_libraries(directory: str) -> bool:
    with suppress(OSError):
        return directory.endswith("-packages") or any(name.endswith(".dist-info") for name in os.listdir(directory))
    return False
