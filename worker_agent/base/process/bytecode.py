"""A second bytecode cache for confined processes.

They cannot write to Python's own cache, because the worker executes what is in it. uv installs packages without
bytecode, so a large one would otherwise be compiled at every start, which takes seconds. PYTHONPYCACHEPREFIX would
ignore the bytecode that is installed.
"""

import os
import sys
from importlib import machinery

BYTECODE_VARIABLE = "APP_BYTECODE_DIRECTORY"


def use_second_cache() -> None:
    """If the environment names a second cache, read bytecode from either one, and write it to the second."""
    # exec_limited.py runs isolated, and is not confined yet when it imports this package.
    if not (directory := os.environ.get(BYTECODE_VARIABLE)) or sys.flags.isolated:
        return

    class Loader(machinery.SourceFileLoader):
        def get_data(self, path: str) -> bytes:
            is_cached = path.endswith(".pyc") and os.path.isfile(f"{directory}{path}")
            return super().get_data(f"{directory}{path}" if is_cached else path)

        def set_data(self, path: str, data: object, *, _mode: int = 0o666) -> None:
            super().set_data(f"{directory}{path}", data, _mode=_mode)  # type: ignore[arg-type]

    finder = machinery.FileFinder.path_hook(
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (Loader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )
    sys.path_hooks.insert(0, finder)
    sys.path_importer_cache.clear()
