"""A second bytecode cache for confined processes.

They cannot write to Python's own cache, because the worker executes what is in it. uv installs packages without
bytecode, so a large one would otherwise be compiled at every start, which takes seconds.
"""

import os
from importlib.machinery import SourceFileLoader

BYTECODE_VARIABLE = "APP_BYTECODE_DIRECTORY"


def use_second_cache() -> None:
    """If the environment names a second cache, read bytecode from either one, and write it to the second."""
    if not (directory := os.environ.get(BYTECODE_VARIABLE)):
        return
    read, write = SourceFileLoader.get_data, SourceFileLoader.set_data

    def get_data(self: SourceFileLoader, path: str) -> bytes:
        second = f"{directory}{path}"
        return read(self, second if second.endswith(".pyc") and os.access(second, os.R_OK) else path)

    def set_data(self: SourceFileLoader, path: str, data: bytes, *, _mode: int = 0o666) -> None:
        write(self, f"{directory}{path}", data, _mode=_mode)

    # The class itself changes, because libraries such as pkg_resources recognize a loader by its exact type.
    SourceFileLoader.get_data, SourceFileLoader.set_data = get_data, set_data  # type: ignore[method-assign, assignment]
