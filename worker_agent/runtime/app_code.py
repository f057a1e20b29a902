"""Tell the app's code from Python, this framework and the installed libraries.

The app's code is its top-level package, even if that is installed, and every other module that is not installed. The
framework's examples are apps too.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path

import coordinator
from coordinator.common.runtime.sources import FRAMEWORK

_EXAMPLES = Path(__file__).parents[1] / "examples"
_OWN = [each for each in _EXAMPLES.parent.iterdir() if each != _EXAMPLES]
FRAMEWORK_PATHS = ("<", *map(str, _OWN), os.path.join(Path(coordinator.__file__).parent, ""))
"""The path prefixes of the framework's source files, and of generated code such as "<string>"."""

handler_package = ContextVar("handler_package", default="")
"""The top-level package of the current attempt's handler."""


class AppCode:
    """Tells the app's source files from those of libraries, based on `sys.path` at the time of its creation.

    Args:
        package: The name of the app's top-level package or module, or "" if it is unknown.
    """

    def __init__(self, package: str) -> None:
        self._package = package
        self._library_prefixes = _library_prefixes(tuple(sys.path))

    def includes(self, path: str) -> bool:
        """Return whether a file is the app's code."""
        if path.startswith(FRAMEWORK_PATHS):
            return False
        if not self.is_library(path) or path.startswith(os.path.join(_EXAMPLES, "")):
            return True
        module = sys.modules.get(self._package)
        attributes = getattr(module, "__dict__", {})  # The module's own `__getattr__` may import.
        directories = tuple(os.path.join(each, "") for each in attributes.get("__path__", ()))
        return path.startswith(directories) or path == attributes.get("__file__")

    def is_library(self, path: str) -> bool:
        """Return whether a file or directory belongs to Python, to this framework or to any installed package."""
        return os.path.join(path, "").startswith(self._library_prefixes) or "site-packages" in path.split(os.sep)


@lru_cache(1)
def _library_prefixes(import_path: tuple[str, ...]) -> tuple[str, ...]:
    installed = [os.path.abspath(each) for each in import_path if _holds_libraries(each)]
    return tuple(os.path.join(each, "") for each in (*FRAMEWORK, sysconfig.get_path("stdlib"), *installed))


def _holds_libraries(directory: str) -> bool:
    with suppress(OSError):
        return directory.endswith("-packages") or any(name.endswith(".dist-info") for name in os.listdir(directory))
    return False
