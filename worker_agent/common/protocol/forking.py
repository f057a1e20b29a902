"""The messages between the executor and a fork server, each one packet of JSON on the server's standard input."""

from __future__ import annotations

import msgspec

from worker_agent.common.protocol.settings import SdkSettings

HANDLER_MODULE = "worker_agent.handler.main"
SERVER_MODULE = "worker_agent.handler.fork"
"""As long as HANDLER_MODULE, which a forked process writes over it in its command line."""
PACKET_BYTES_MAX = 1 << 18


class Prepare(msgspec.Struct):
    """Import the libraries. This is the first message."""

    sdk: SdkSettings
    release_root: str
    imports_app_libraries: bool
    is_confined: bool


class Fork(msgspec.Struct, tag=True):
    """Start a handler process. The packet carries the pipe for its output."""

    run_id: str
    variables: dict[str, str]
    """To add to the server's."""
    is_new_version: bool
    """Whether it reads the app from the disk, which may now need other libraries."""


class Reap(msgspec.Struct, tag=True):
    """Release the pid of a process that has exited. There is no answer."""

    process_id: int


class Answer(msgspec.Struct):
    """The result of `Prepare` or `Fork`."""

    process_id: int = 0
    refusal: str = ""
