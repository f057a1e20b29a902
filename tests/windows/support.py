"""Helpers for the Windows tests."""

from __future__ import annotations

import ctypes
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from coordinator.cli.main import run
from coordinator.common.model.errors import Forbidden
from coordinator.windows import manager
from coordinator.windows.broker.client import Broker
from tests.support.waiting import wait_until

IS_WINE = hasattr(ctypes.CDLL("ntdll"), "wine_get_version")
needs_real_windows = pytest.mark.skipif(IS_WINE, reason="Wine does not implement this")


def clusterctl(*arguments: object) -> None:
    """Run a command that must succeed."""
    assert run(list(map(str, arguments))) == 0


def wait_gone(process_id: int) -> None:
    """Wait until a process has exited."""
    wait_until(lambda: process_id not in psutil.pids(), f"process {process_id} exits")


def wait_listening(broker: Broker) -> None:
    """Wait until a broker responds."""

    def answers() -> bool:
        with suppress(Forbidden):
            broker.run("nothing")
        return True

    wait_until(answers, "the broker listens")


@contextmanager
def installed(service_id: str, *arguments: object, config: Path | None = None) -> Iterator[Path]:
    """Install and start a service, and yield its directory. Remove both afterwards."""
    directory = Path(os.environ["PROGRAMDATA"], "FleetCoordinator", service_id)
    assert not directory.exists(), "the tests must not touch an existing installation"
    try:
        clusterctl(*(["--config", config] if config else []), "windows", "install", *arguments, "--start")
        yield directory
    finally:
        if service_id in manager.states():
            clusterctl("windows", "uninstall", service_id)
        for log in directory.glob("*.log"):
            print(log.read_text("utf-8")[-3_000:])  # noqa: T201  # pytest shows it after a failure.
        shutil.rmtree(directory, ignore_errors=True)
