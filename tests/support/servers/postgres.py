"""A real PostgreSQL server on a free loopback port. It requires a password and keeps its data across restarts."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from coordinator.local.ports import free_ports
from tests.support.servers.brokers import ENCODED_PASSWORD, PASSWORD, START_TIMEOUT_S
from tests.support.waiting import wait_until
from tools.dev.debian_package import POSTGRES


class PostgresServer:
    """PostgreSQL refuses to run as root, so root runs it as nobody."""

    def __init__(self, binary: Path, directory: Path) -> None:
        (self._port,) = free_ports(1)
        self.url = f"postgresql://fleet:{ENCODED_PASSWORD}@127.0.0.1:{self._port}/postgres"
        self._directory = directory
        self._programs = binary.resolve().parent
        self._user = "nobody" if os.geteuid() == 0 else None
        if self._user:
            shutil.chown(directory, self._user)
        self._environment = dict(os.environ)
        if binary == POSTGRES.cached:  # Run a copy, because the cache may be in root's private home directory.
            copy = shutil.copytree(POSTGRES.directory, directory / "package", symlinks=True)
            self._programs = copy / POSTGRES.program_directory
            self._environment["LD_LIBRARY_PATH"] = ":".join(map(str, copy.glob("usr/lib/*-linux-*")))
        (directory / "password").write_text(PASSWORD)
        initdb = self._run("initdb", "-Ufleet", "-Apassword", "--pwfile=password", "-EUTF8", "--no-locale", "--no-sync")
        assert initdb.wait() == 0, (directory / "log").read_text()

    def _run(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        command = [str(self._programs / program), "-Ddata", *arguments]
        with open(self._directory / "log", "ab") as log:
            return subprocess.Popen(
                command, cwd=self._directory, env=self._environment, user=self._user, stdout=log, stderr=log
            )

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        self._process = self._run("postgres", "-h127.0.0.1", f"-p{self._port}", "-k", "", "-F")
        self.process_id = self._process.pid
        wait_until(self._is_ready, "PostgreSQL accepts connections", START_TIMEOUT_S)

    def stop(self) -> None:
        """Drop all connections and shut down."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait()

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, (self._directory / "log").read_text()
        try:
            psycopg.connect(self.url).close()
        except psycopg.OperationalError:
            return False
        return True


@contextmanager
def running_postgres(binary: Path) -> Iterator[PostgresServer]:
    """Run a new server. It has its own directory, because other users cannot enter pytest's."""
    with tempfile.TemporaryDirectory(prefix="postgres-") as directory:
        server = PostgresServer(binary, Path(directory))
        try:
            server.start()
            yield server
        finally:
            server.stop()
