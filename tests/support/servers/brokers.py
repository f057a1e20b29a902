"""Real Redis and RabbitMQ servers on free loopback ports. Both require a password and keep data across restarts."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from redis import Redis, RedisError

from coordinator.local.daemons import Daemon
from coordinator.local.ports import free_ports
from tests.support.faults import freezing
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.state.redis_cluster import RedisProcess
from tools.dev.conda_package import CondaPackage

RABBITMQ = CondaPackage("rabbitmq-server", "4.2", "rabbitmq-server")
PASSWORD = "hunter2/@"
ENCODED_PASSWORD = "hunter2%2F%40"
START_TIMEOUT_S = 2 * WAIT_S


@contextmanager
def frozen(daemon: Daemon) -> Iterator[None]:
    """Suspend a process, so that its connections stay open but get no response."""
    assert daemon.process_id
    with freezing.frozen(daemon.process_id):
        yield


class RedisServer(RedisProcess):
    """One Redis server with the documented production settings."""

    def __init__(self, binary: Path, directory: Path) -> None:
        (self.port,) = free_ports(1)
        self.url = f"redis://:{ENCODED_PASSWORD}@127.0.0.1:{self.port}"
        options: dict[str, object] = {"requirepass": PASSWORD, "appendonly": "yes", "appendfsync": "always"}
        super().__init__(binary, self.port, directory / str(self.port), options)

    def call(self, *command: str | int | bytes) -> Any:
        """Run a command and return the unparsed response."""
        with Redis.from_url(self.url, protocol=2, socket_timeout=10) as client:
            client.response_callbacks.clear()
            return client.execute_command(*command)

    def wait_for(self, expected: bytes, *command: str) -> None:
        """Wait until the response to a command contains `expected`."""

        def matches() -> bool:
            assert self.process_id is not None, self.last_log_line()
            try:
                return expected in self.call(*command)
            except RedisError:
                return False

        wait_until(matches, f"{command} returns {expected!r}", START_TIMEOUT_S)

    def start(self) -> None:
        super().start()
        self.wait_for(b"PONG", "PING")


class _Server(Daemon):
    """A command that is ready once it listens on a port."""

    def __init__(self, command: list[str], port: int, log: Path) -> None:
        super().__init__(log.stem, log.stem, log, log)
        self._command = command
        self.port = port

    @property
    def command(self) -> list[str]:
        return self._command

    def start(self) -> None:
        super().start()
        wait_until(self._is_listening, f"{self.id} listens; see {self.log}", START_TIMEOUT_S)

    def _is_listening(self) -> bool:
        assert self.process_id is not None, f"{self.id} exited; see {self.log}"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class RabbitServer(_Server):
    """One RabbitMQ node. It has its own Erlang port mapper, or it would leave a detached one behind."""

    def __init__(self, binary: Path, directory: Path) -> None:
        port, epmd_port, distribution_port = free_ports(3)
        self.url = f"amqp://fleet:{ENCODED_PASSWORD}@127.0.0.1:{port}/"
        (directory / "plugins").write_text("[].\n")
        (directory / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{port}\n"
            "distribution.listener.interface = 127.0.0.1\n"
            "default_user = fleet\n"
            f"default_pass = {PASSWORD}\n"
        )
        environment = [
            "env",
            f"PATH={binary.parent}{os.pathsep}{os.environ['PATH']}",
            f"HOME={directory}",
            "ERL_EPMD_ADDRESS=127.0.0.1",
            f"ERL_EPMD_PORT={epmd_port}",
            "RABBITMQ_NODENAME=test@localhost",
            f"RABBITMQ_DIST_PORT={distribution_port}",
            f"RABBITMQ_CONFIG_FILE={directory}/rabbitmq.conf",
            f"RABBITMQ_ENABLED_PLUGINS_FILE={directory}/plugins",
            f"RABBITMQ_MNESIA_BASE={directory}/data",
            f"RABBITMQ_LOG_BASE={directory}/logs",
            # Erlang's schedulers spin while they wait, which stretches the start to minutes on a busy machine.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
            "RUNNING_UNDER_SYSTEMD=1",  # Makes the script exec the server, so that signals reach it.
        ]
        self._epmd = _Server([*environment, "epmd"], epmd_port, directory / "epmd.log")
        super().__init__([*environment, str(binary)], port, directory / "rabbitmq.log")

    def start(self) -> None:
        self._epmd.start()
        super().start()

    def kill(self) -> None:
        super().kill()
        self._epmd.kill()


Broker = RedisServer | RabbitServer


@contextmanager
def running[B: Broker](broker: B) -> Iterator[B]:
    """Start a broker and kill it on exit."""
    try:
        broker.start()
        yield broker
    finally:
        broker.kill()
