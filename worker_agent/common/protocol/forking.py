"""The messages between the executor and a fork server, each one packet of JSON on the server's standard input."""

from __future__ import annotations

import msgspec

from worker_agent.common.protocol.settings import SdkSettings

HANDLER_MODULE = "worker_agent.handler.main"
SERVER_MODULE = "worker_agent.handler.fork"
"""The module that a fork server runs.

Its name must have the same length as HANDLER_MODULE, with which a forked process overwrites it in its command line.
"""
PACKET_BYTES_MAX = 1 << 18


class Prepare(msgspec.Struct):
    """Ask the fork server to import the libraries that its children will share. This is the first message."""

    sdk: SdkSettings
    release_root: str
    imports_app_libraries: bool
    is_confined: bool


class Fork(msgspec.Struct, tag=True):
    """Start a handler process. The packet carries the pipe for its output."""

    run_id: str
    variables: dict[str, str]
    """The environment variables that the new process gets in addition to the fork server's."""
    is_new_version: bool
    """Whether the new process loads the app from disk. That code may need other libraries than the server imported."""


class Reap(msgspec.Struct, tag=True):
    """Release the pid of a process that has exited. There is no answer."""

    process_id: int


class Answer(msgspec.Struct):
    """The result of `Prepare` or `Fork`."""

    process_id: int = 0
    refusal: str = ""
