"""Celery as a peer: beat, a worker with two processes, and a Redis broker, all with default settings.

Beat has no absolute schedule for once-per-second jobs: a run is due one second after beat sent the previous one.
Lateness therefore does not accumulate, but there are fewer runs than seconds. `missed` reports the shortfall.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import wait_until
from coordinator.local.ports import free_ports
from tools.benchmarks.cron.runs import JobStart, parse_relative
from tools.benchmarks.state.redis_cluster import REDIS, RedisProcess
from tools.dev import debian_package

ROOT = Path(__file__).resolve().parents[3]
APP = "tools.benchmarks.cron.celery_app"
READY_TIMEOUT_S = 60.0


class _Celery(Daemon):
    """A Celery process, started and stopped through Daemon."""

    def __init__(self, name: str, arguments: list[str], environment: dict[str, str], log: Path) -> None:
        super().__init__("celery", name, log, log)
        self._arguments = arguments
        self._environment = environment

    @property
    def command(self) -> list[str]:
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        # `env` execs the program, so signals reach it directly.
        return ["env", *variables, sys.executable, "-m", "celery", "-A", APP, *self._arguments]


class CelerySystem:
    """Broker, worker and beat in one directory. Raises PackageError if Redis is unavailable."""

    def __init__(self, directory: Path, start: str, jobs: int) -> None:
        program = debian_package.install(REDIS)
        (port,) = free_ports(1)
        directory.mkdir(parents=True, exist_ok=True)
        self._sink = directory / "sink"
        environment = {
            "PYTHONPATH": str(ROOT),
            "CRON_BENCH_BROKER": f"redis://127.0.0.1:{port}/0",
            "CRON_BENCH_JOBS": str(jobs),
            "CRON_BENCH_START": start,
            "CRON_BENCH_SINK": str(self._sink),
        }
        worker = ["worker", "--concurrency", "2", "--loglevel", "WARNING"]
        beat = ["beat", "--schedule", str(directory / "beat"), "--pidfile=", "--loglevel", "WARNING"]
        self._broker = RedisProcess(program, port, directory / "redis", {})
        self._worker = _Celery("worker", worker, environment, directory / "worker.log")
        self._beat = _Celery("beat", beat, environment, directory / "beat.log")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start all processes and wait for the first runs. Stop the processes on exit."""
        try:
            for process in (self._broker, self._worker, self._beat):
                process.start()
            wait_until(lambda: self._lives() and len(self.runs()) > 0, READY_TIMEOUT_S, "Celery runs its jobs")
            yield
        finally:
            # The worker stops its child processes only on a graceful shutdown.
            for process in (self._beat, self._worker, self._broker):
                process.stop()

    def _lives(self) -> bool:
        for process in (self._broker, self._worker, self._beat):
            if process.process_id is None:
                raise RuntimeError(f"{process.id} of Celery ended: {process.last_log_line()}")
        return True

    def runs(self) -> list[JobStart]:
        """Return the runs so far."""
        if not os.path.exists(self._sink):
            return []
        return parse_relative(self._sink.read_text())
