"""Keep processes and servers out of the unit and property tests.

Those tests run on fully loaded cores, where anything that waits for another process or a socket would be unreliable.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import grpc
import pytest

_started: set[str] = set()


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    # Only record: an exception at this point can leave the code under test waiting for ever.
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"):
        _started.add("a process")
    elif event == "socket.bind" and arguments[0].type == socket.SOCK_STREAM:
        _started.add("a server")


sys.addaudithook(_audit)


@pytest.fixture(autouse=True)
def no_processes_or_servers() -> Iterator[None]:
    """Fail a test that starts a process or a server. Import this fixture into a directory's conftest.py."""
    _started.clear()
    with mock.patch.object(grpc.aio, "server", wraps=grpc.aio.server) as grpc_server:  # It binds its ports in C.
        yield
    if grpc_server.called:
        _started.add("a server")
    if _started:
        pytest.fail(f"the test started {' and '.join(sorted(_started))}; move it to tests/integration", pytrace=False)
