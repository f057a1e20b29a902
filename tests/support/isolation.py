"""Keep processes and servers out of the unit and property tests.

Those tests run on fully loaded cores, where anything that waits for another process or a socket would be unreliable.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

_started: set[str] = set()


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    # Only record: an exception at this point can leave the code under test waiting for ever.
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"):
        _started.add("a process")


sys.addaudithook(_audit)


def _recorded(start_server: Callable[..., Any]) -> Callable[..., Any]:
    def start(*args: Any, **kwargs: Any) -> Any:
        _started.add("a server")
        return start_server(*args, **kwargs)

    return start


@pytest.fixture(autouse=True)
def no_processes_or_servers() -> Iterator[None]:
    """Fail a test that starts a process or a server. Import this fixture into a directory's conftest.py."""
    _started.clear()
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform != "win32":  # There, every event loop listens to create its socket pair.
            patch.setattr(socket.socket, "listen", _recorded(socket.socket.listen))
        patch.setattr(grpc.aio, "server", _recorded(grpc.aio.server))  # It listens in C.
        yield
    if _started:
        pytest.fail(f"the test started {' and '.join(sorted(_started))}; move it to tests/integration", pytrace=False)
