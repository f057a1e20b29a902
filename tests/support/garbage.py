"""Count what a worker's garbage collections find. The worker calls `serve` at its start, and a test `take_garbage`."""

import gc
import json
import os
import socket
import threading
from collections import Counter
from pathlib import Path
from types import FrameType

STARTUP = """
import sys
if any(each.endswith(("worker-agent", "gateway.process")) for each in sys.orig_argv):
    from tests.support.garbage import serve
    serve({directory!r})
"""
"""The text of a sitecustomize.py."""


def serve(directory: str) -> None:
    """Keep all that collections find in this process, and report it to each connection."""
    listener = socket.create_server(("127.0.0.1", 0))
    Path(directory, f"{os.getpid()}.garbage-port").write_text(str(listener.getsockname()[1]))

    def answer() -> None:
        while True:
            connection, _ = listener.accept()
            with connection:
                connection.sendall(json.dumps(_collect()).encode())

    gc.set_debug(gc.DEBUG_SAVEALL)
    threading.Thread(target=answer, daemon=True).start()


def _collect() -> Counter[str]:
    gc.collect()
    found = Counter(_kind(each) for each in gc.garbage if not _may_be_of_grpc(each))

    # Free them, or the next collection would find them again.
    gc.set_debug(0)
    gc.garbage.clear()
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    return found


def _may_be_of_grpc(garbage: object) -> bool:
    """gRPC's server leaves a small cycle for each call, which a young collection frees."""
    return isinstance(garbage, tuple) or repr(type(garbage)).startswith(("<class 'grpc.", "<class '_cython"))


def _kind(garbage: object) -> str:
    return f"frame of {garbage.f_code.co_qualname}" if isinstance(garbage, FrameType) else type(garbage).__qualname__


def take_garbage(directory: Path) -> Counter[str]:
    """Return the objects that only a collection could free since the last call, by their kind."""
    found = Counter[str]()
    for path in directory.glob("*.garbage-port"):
        with (
            socket.create_connection(("127.0.0.1", int(path.read_text()))) as connection,
            connection.makefile() as answer,
        ):
            found.update(json.load(answer))
    return found
