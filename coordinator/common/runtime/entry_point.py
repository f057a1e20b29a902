"""What the `coordinator` and `worker-agent` commands share: the event loop, stop signals and fatal errors."""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import signal
import sys
from collections.abc import Callable
from typing import NoReturn

import click

from coordinator.common.runtime import signals

_log = logging.getLogger(__name__)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create a loop that is based on uvloop, or asyncio's where uvloop is not available."""
    if importlib.util.find_spec("uvloop") is None:
        return asyncio.new_event_loop()
    from coordinator.common.runtime.grpc.event_loop import GrpcEventLoop

    return GrpcEventLoop()


def on_stop_signal(stop: Callable[[str], object]) -> None:
    """Call `stop` with the name of the first SIGTERM or SIGINT. A second one ends the process with status 1."""
    is_stopping = False

    def on_signal(number: int) -> None:
        nonlocal is_stopping
        name = signal.Signals(number).name
        if is_stopping:
            _log.warning("received %s again: exiting immediately", name)
            logging.shutdown()
            # This is safe: acknowledged writes are on disk, and leases expire.
            os._exit(1)
        is_stopping = True
        stop(name)

    for number in (signal.SIGTERM, signal.SIGINT):
        signals.add_handler(number, on_signal)


def fail(program: str, reason: str) -> NoReturn:
    """Print a fatal error to standard error, and exit with status 1."""
    for line in reason.splitlines() or ["unknown error"]:
        click.echo(f"{program}: {line}", err=True)
    sys.exit(1)
