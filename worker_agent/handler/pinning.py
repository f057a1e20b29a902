"""Make all handler processes of an instance run the same code, whatever happens to the files.

The first process remembers the app's modules as it imports them, and then reads those that it could import later. The
worker keeps that `CodeSnapshot` for every later process, which imports from it. `__file__` stays the real path.

runtime/app_code.py says which modules are the app's. Libraries, compiled extensions and data files come from the disk.
"""

from __future__ import annotations

import base64
import io
import linecache
import marshal
import os
import pkgutil
import sys
import time
from collections.abc import Iterator
from compression import zstd
from contextlib import suppress
from importlib import machinery, util
from types import CodeType, ModuleType

from coordinator import __version__
from coordinator.common.runtime.sources import FRAMEWORK, read_sources, version_of
from worker_agent.common.protocol.commands import CodeSnapshot
from worker_agent.handler.libraries import imported_libraries
from worker_agent.handler.loader import add_app_directory
from worker_agent.runtime.app_code import AppCode

_LOADERS = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)


class PinnedCode:
    """Makes this process import the app from an in-memory snapshot of its source files.

    Create it before the app's import, and call `seal` after that.
    """

    def __init__(self, target: str, content: bytes) -> None:
        """Import from a `CodeSnapshot.content`, or from the disk if that is empty."""
        self._module = target.partition(":")[0]
        self.files: dict[str, bytes] = {}
        self.directories: set[str] = set()
        self._roots: list[str] = []
        self._sealed_unix_ns = 0
        if content:
            self._adopt(content)
        else:
            add_app_directory(target)
        self._import_path = list(sys.path)
        self._app_code = AppCode(self._module.partition(".")[0])
        from_disk = machinery.SourceFileLoader.get_code

        def get_code(loader: machinery.SourceFileLoader, name: str) -> CodeType | None:
            return self._compile(os.path.abspath(loader.path), name or loader.name) or from_disk(loader, name)

        # The class itself changes, because libraries such as pkg_resources recognize a loader by its exact type.
        machinery.SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]

    def _adopt(self, content: bytes) -> None:
        """Import from a `CodeSnapshot.content` from now on."""
        fields = marshal.loads(zstd.decompress(base64.b64decode(content)))
        sys.path[:], self._roots, self._sealed_unix_ns, self.files = fields
        self._pin_directories()

    def seal(self) -> None:
        """Read the modules that have not been imported yet, and ignore the disk from now on."""
        if self._sealed_unix_ns:
            return
        self._sealed_unix_ns = time.time_ns()
        roots = [path for path in map(os.path.abspath, sys.path) if os.path.isdir(path) and not self.is_library(path)]
        tree = read_sources(roots).files
        # These modules are outside the roots: an installed app, an editable package, or a file loaded by path.
        for path in sorted(
            self.files.keys() - tree.keys(), key=lambda path: (path.count(os.sep), "__init__" not in path)
        ):
            if path not in tree:
                roots.append(path.removesuffix(f"{os.sep}__init__.py"))
                tree |= read_sources(roots[-1:]).files
        self._roots, self.files = roots, tree | self.files
        self._pin_directories()

    def snapshot(self) -> CodeSnapshot:
        """Return the snapshot of the app's source from which later processes import. Call it after `seal`."""
        packed = marshal.dumps((self._import_path, self._roots, self._sealed_unix_ns, self.files))
        content = base64.b64encode(zstd.compress(packed, 1)).decode()
        main = getattr(sys.modules.get(self._module), "__file__", None) or ""
        return CodeSnapshot(
            version=version_of(self.files, self._roots),
            roots=self._roots,
            main=main,
            content=content,
            framework_version=__version__,
            libraries=imported_libraries(),
        )

    def is_newer(self, path: str) -> bool:
        """Return whether a module that is not pinned has been added or changed since the snapshot."""
        if self.is_library(path) and os.path.dirname(path) not in self.directories:
            return False
        status = os.stat(path)
        return max(status.st_mtime_ns, status.st_ctime_ns) > self._sealed_unix_ns

    def is_library(self, path: str) -> bool:
        """Return whether a path belongs to Python, to this framework or to an installed package."""
        return self._app_code.is_library(path)

    def _is_app(self, path: str, name: str) -> bool:
        if path.startswith(tuple(each + os.sep for each in FRAMEWORK)):  # Of the examples, only the one that runs.
            return name == self._module
        return self._app_code.includes(path)

    def _compile(self, path: str, name: str) -> CodeType | None:
        """Compile an app module from its pinned source, or return None. Cached bytecode could miss a quick edit."""
        if not self._sealed_unix_ns and self._is_app(path, name):
            with open(path, "rb") as file:
                self.files[path] = file.read()
        if (source := self.files.get(path)) is None:
            stems = tuple(os.path.join(root, *name.split(".")) for root in self._roots)
            if path.startswith(stems) and self.is_newer(path):  # It is beyond the limits of `read_sources`.
                raise ImportError(f"{path} has changed since this instance loaded its app; run `clusterctl deploy`")
            return None
        code = compile(source, path, "exec", dont_inherit=True)
        # Without a modification time, tracebacks keep showing these lines.
        linecache.cache[path] = len(source), None, list(io.StringIO(util.decode_source(source))), path
        return code

    def _pin_directories(self) -> None:
        below = tuple(os.path.join(root, "") for root in self._roots)
        for path in self.files:
            while path.startswith(below) and (path := os.path.dirname(path)) not in self.directories:
                self.directories.add(path)

        def find(directory: str) -> _Finder:
            if os.path.abspath(directory) not in self.directories:
                raise ImportError
            return _Finder(os.path.abspath(directory), self)

        sys.path_hooks.insert(0, find)
        sys.path_importer_cache.clear()


class _Finder(machinery.FileFinder):
    """Finds the modules that a directory had at the time of the snapshot."""

    def __init__(self, directory: str, code: PinnedCode) -> None:
        super().__init__(directory, *_LOADERS)
        self._code = code

    def find_spec(self, name: str, target: ModuleType | None = None) -> machinery.ModuleSpec | None:
        stem, on_disk = os.path.join(self.path, name.rpartition(".")[2]), super().find_spec(name, target)
        if on_disk and isinstance(on_disk.loader, machinery.ExtensionFileLoader):
            return on_disk
        for path in (os.path.join(stem, "__init__.py"), f"{stem}.py"):
            if path in self._code.files:
                return util.spec_from_file_location(name, path)
        if stem in self._code.directories:
            namespace = machinery.ModuleSpec(name, None)
            namespace.submodule_search_locations = [stem]
            return namespace
        return None if on_disk and on_disk.origin and self._code.is_newer(on_disk.origin) else on_disk

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """List the modules for `pkgutil`, with which apps find their plugins."""
        pinned = (path for path in (*self._code.files, *self._code.directories) if os.path.dirname(path) == self.path)
        names = {os.path.basename(path).removesuffix(".py") for path in pinned}
        with suppress(OSError):
            names.update(filter(None, (name.partition(".")[0] for name in os.listdir(self.path))))
        for name in sorted(names - {"__init__"}):
            if (spec := self.find_spec(name)) and spec.origin:
                yield prefix + name, spec.submodule_search_locations is not None


pkgutil.iter_importer_modules.register(_Finder, _Finder.iter_modules)  # type: ignore[attr-defined]
