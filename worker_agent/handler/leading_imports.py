"""Find the libraries that can be imported before an app, without running any of its code.

Only the imports that precede every other statement of the app qualify. Anything else, such as `load_dotenv()`, could
change what a later import does.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable
from importlib import machinery, util
from pathlib import Path
from typing import NamedTuple

_EXAMPLES = "worker_agent.examples"
"""The package of the example apps, which count as app code although they are installed like a library."""


class Import(NamedTuple):
    """`from module import members`, or without members `import module`."""

    module: str
    members: list[str]

    @property
    def package(self) -> str:
        """The top-level name."""
        return self.module.partition(".")[0]


def find_leading_imports(module: str, is_library: Callable[[str], bool]) -> list[Import]:
    """Return the imports of installed libraries with which importing a module begins. `is_library` takes a path.

    Raises:
        Exception: The app's source cannot be read or parsed.
    """
    reader = _Reader(module.partition(".")[0], is_library)
    reader.read(module)
    return [each for each in reader.imports if each.package not in sys.stdlib_module_names]


class _Reader:
    """Collects `imports`. Its `read` methods return whether the code does nothing but import libraries."""

    def __init__(self, app_package: str, is_library: Callable[[str], bool]) -> None:
        self.imports: list[Import] = []
        self._app_package = app_package
        self._is_library = is_library
        self._seen: set[str] = set()

    def read(self, module: str) -> bool:
        top, *parts = module.split(".")
        spec = util.find_spec(top)
        for part in parts:
            if spec is None or not self._read_file(spec.origin):
                return False
            spec = machinery.PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
        return spec is not None and self._read_file(spec.origin)

    def _read_file(self, path: str | None) -> bool:
        if not path or path in self._seen:
            return True
        if not path.endswith(".py"):
            return False
        self._seen.add(path)
        return all(map(self._read_statement, ast.parse(Path(path).read_bytes()).body))

    def _read_statement(self, statement: ast.stmt) -> bool:
        match statement:
            case ast.Expr(ast.Constant()):
                return True
            case ast.Import(names):
                return all(self._read_import(Import(each.name, [])) for each in names)
            case ast.ImportFrom(str(module), names, 0):
                return self._read_import(Import(module, [each.name for each in names]))
            case _:
                return False

    def _read_import(self, found: Import) -> bool:
        if self._is_installed(found):
            self.imports.append(found)
            return True
        return self.read(found.module) and not found.members  # A member may be a module.

    def _is_installed(self, found: Import) -> bool:
        if found.package == self._app_package or found.module.startswith(_EXAMPLES):
            return False
        spec = util.find_spec(found.package)
        if spec is None:
            return False
        paths = [spec.origin] if spec.has_location and spec.origin else spec.submodule_search_locations or ()
        return all(map(self._is_library, paths))
