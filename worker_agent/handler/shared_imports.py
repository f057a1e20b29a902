"""The libraries that a fork server imports, and whether a forked process may use them in place of its own import."""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, suppress
from importlib import machinery
from types import ModuleType
from typing import NamedTuple

from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.common.protocol.forking import Prepare
from worker_agent.handler.leading_imports import Import, find_leading_imports
from worker_agent.handler.loader import add_app_directory
from worker_agent.handler.model_clients import import_ahead
from worker_agent.runtime.app_code import AppCode

_OWN_DESCRIPTORS = 4
"""The number of open file descriptors expected: the three standard streams, and one for listing /proc/self/fd."""


class CannotFork(Exception):
    """A forked process would not behave like a new one."""


class _Stamp(NamedTuple):
    inode: int
    size_bytes: int
    modified_unix_ns: int


class SharedImports:
    """Imports the libraries for the app `target`. The constructor and `check` raise CannotFork."""

    def __init__(self, target: str, request: Prepare) -> None:
        self._target = target
        self._imports_app_libraries = request.imports_app_libraries
        self._is_library = AppCode("").is_library
        self._for_app: set[str] = set()
        """The names of the modules among the app's leading imports that loaded a new third-party package."""
        # Installing or removing a package changes its directory, also if that happens during the imports.
        self._stamps = {path: _stamp(path) for path in sys.path if self._is_library(path)}
        own_packages = _imported_packages()
        own_files = _imported_files()

        _require_no_resources("starting Python")
        for each in self._find_app_libraries(request.release_root) or ():
            self._import_for_app(each)
        with suppress(Exception):  # The handler process does the same, and reports the error.
            import_ahead(request.sdk)
        _require_no_resources("importing the model clients")

        self._packages = _imported_packages() - own_packages
        files = _imported_files()
        self._stamps |= {path: _stamp(path) for path in files}
        for path in files - own_files:
            if not self._is_library(path):
                raise CannotFork(f"a library imports {path}, which is not installed")

    def check(self, release_root: str, *, is_new_version: bool) -> None:
        """Check that a new process would import the same libraries."""
        for path, stamp in self._stamps.items():
            if _stamp(path) != stamp:
                raise CannotFork(f"{path} has changed")
        with self._app_on_path(release_root):
            app_directories = [path for path in sys.path if not self._is_library(path)]
        for package in self._packages:
            spec = machinery.PathFinder.find_spec(package, app_directories)
            if spec and spec.origin:
                raise CannotFork(f"{spec.origin} takes the place of a library")

        wanted = self._find_app_libraries(release_root) if is_new_version else None
        if wanted is not None:
            has_too_many = not self._for_app <= {each.module for each in wanted}
            has_too_few = any(each.package not in sys.modules for each in wanted)
            if has_too_many or has_too_few:
                raise CannotFork("the app begins with other imports")

    def _find_app_libraries(self, release_root: str) -> list[Import] | None:
        """Return the library imports at the top of the app's module.

        Return None if this server does not preload them or cannot parse the app, whose own import reports the error.
        """
        if self._imports_app_libraries:
            with self._app_on_path(release_root), suppress(Exception):
                return find_leading_imports(self._target.partition(":")[0], self._is_library)
        return None

    def _import_for_app(self, wanted: Import) -> None:
        packages = _imported_packages()
        variables = dict(os.environ)
        try:
            __import__(wanted.module, fromlist=wanted.members)
        except Exception as error:
            raise CannotFork(f"importing {wanted.module} raises {type(error).__name__}") from None
        _require_no_resources(f"importing {wanted.module}")
        if variables != dict(os.environ):  # They may come from a .env file, which the next version must read again.
            raise CannotFork(f"importing {wanted.module} sets variables")
        if _imported_packages() - packages - sys.stdlib_module_names:
            self._for_app.add(wanted.module)

    @contextmanager
    def _app_on_path(self, release_root: str) -> Iterator[None]:
        """Use a handler process's import path. Nothing may be imported meanwhile."""
        original = list(sys.path)
        importlib.invalidate_caches()
        if release_root:
            os.environ[RELEASE_VARIABLE] = release_root
        try:
            with redirect_stderr(io.StringIO()):  # The handler process gives the same warning.
                add_app_directory(self._target)
            yield
        finally:
            os.environ.pop(RELEASE_VARIABLE, None)
            sys.path[:] = original


def _require_no_resources(action: str) -> None:
    """Raise CannotFork if this process has something that forked processes would lose, or would have to share."""
    if _count_threads() > 1:
        # Some libraries, such as NumPy's OpenBLAS, stop their threads for a fork and start them again on demand.
        process_id = os.fork()  # noqa: TID251 - this is not a daemon.
        if not process_id:
            os._exit(0)
        os.waitpid(process_id, 0)
    if _count_threads() > 1:
        raise CannotFork(f"{action} starts a thread")
    if len(os.listdir("/proc/self/fd")) > _OWN_DESCRIPTORS:
        raise CannotFork(f"{action} leaves a file or connection open")
    if os.listdir(os.environ["TMPDIR"]):
        raise CannotFork(f"{action} creates a temporary file")


def _count_threads() -> int:
    return len(os.listdir("/proc/self/task"))


def _imported_packages() -> set[str]:
    return {name for name in list(sys.modules) if "." not in name}


def _imported_files() -> set[str]:
    # Any ordinary access to an attribute would make a lazy module load itself.
    modules = [each for each in list(sys.modules.values()) if issubclass(type(each), ModuleType)]
    paths = [object.__getattribute__(module, "__dict__").get("__file__") for module in modules]
    return {path for path in paths if isinstance(path, str) and os.path.isabs(path)}


def _stamp(path: str) -> _Stamp | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return _Stamp(status.st_ino, status.st_size, status.st_mtime_ns)
