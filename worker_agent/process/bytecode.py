"""A second bytecode cache for confined handler processes.

They cannot write to Python's own cache, because the worker executes what is in it. uv installs packages without
bytecode, so a large one would otherwise be compiled at every start, which takes seconds.
Tools can write to this cache, so each file is signed with a key that they cannot read.
exec_limited.py moves the key from the environment to a pipe, because /proc keeps the first environment of a process.
"""

import os
from importlib.machinery import SourceFileLoader

BYTECODE_VARIABLE = "APP_BYTECODE_DIRECTORY"
KEY_VARIABLE = "APP_BYTECODE_KEY"
PIPE_VARIABLE = "APP_BYTECODE_KEY_PIPE"
_SIGNATURE_BYTES = 32


def use_second_cache() -> None:
    """If the environment names a second cache, read bytecode from either one, and write it to the second."""
    directory, descriptor = os.environ.get(BYTECODE_VARIABLE), os.environ.pop(PIPE_VARIABLE, "")
    if not directory or not descriptor:
        return
    from hashlib import blake2b

    with open(int(descriptor), "rb") as pipe:
        key = pipe.read()
    read, write = SourceFileLoader.get_data, SourceFileLoader.set_data

    def sign(path: str, data: bytes) -> bytes:
        return blake2b(os.fsencode(path) + b"\0" + data, key=key, digest_size=_SIGNATURE_BYTES).digest()

    def get_data(self: SourceFileLoader, path: str) -> bytes:
        if path.endswith(".pyc") and os.path.isfile(second := f"{directory}{path}"):
            signed = read(self, second)
            if signed[:_SIGNATURE_BYTES] == sign(path, data := signed[_SIGNATURE_BYTES:]):
                return data
        return read(self, path)

    def set_data(self: SourceFileLoader, path: str, data: bytes, *, _mode: int = 0o666) -> None:
        write(self, f"{directory}{path}", sign(path, bytes(data)) + data, _mode=_mode)

    # The class itself changes, because libraries such as pkg_resources recognize a loader by its exact type.
    SourceFileLoader.get_data, SourceFileLoader.set_data = get_data, set_data  # type: ignore[method-assign, assignment]
