"""Three machines with Consul on the hosts of `run_on_hosts`, and spare hosts for what the autoscaler starts."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from coordinator.api.records import ShardScalingStatus
from coordinator.client import connect
from coordinator.common.config.toml import format_value
from coordinator.local.consul_agent import DEFAULT_PORTS, ConsulAgent
from coordinator.local.daemons import program
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

MACHINES = (1, 2, 3)
SPARE = 4
INSTANCE_HOSTS = (5, 6)
HUB = "10.9.0.100"
MODEL_PORT = 8000
APP = "tools.benchmarks.overload.app:app"


class _SharedConsul(ConsulAgent):
    @property
    def command(self) -> list[str]:
        return [*super().command, "-client=0.0.0.0"]


def say(text: str) -> None:
    print(f"{time.strftime('%X')} {text}", flush=True)  # noqa: T201


class Ring:
    """Each machine has a master and a worker. `limits` has the command prefix that limits a host's worker."""

    def __init__(self, directory: Path, consul: Path, limits: Mapping[int, Sequence[str]], *, timeout_s: int) -> None:
        self.directory = directory
        self._limits = limits
        self.config = directory / "cluster.toml"
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        os.environ.update(OPENAI_BASE_URL=f"http://{HUB}:{MODEL_PORT}/v1", OPENAI_API_KEY="unused", no_proxy="*")
        hosts = [f"10.9.0.{each}" for each in MACHINES]
        made = run_clusterctl("init", "machines", directory, *hosts, f"--app={APP}")
        assert made.returncode == 0, made.stderr
        for name in ("started", "instances"):
            (directory / name).mkdir()
        for host in MACHINES:
            with (self.bundle(host) / "cluster.toml").open("a") as file:
                file.write(self._tables(timeout_s))
        self.consul = _SharedConsul(directory / "consul", ports=DEFAULT_PORTS, binary=consul)
        self.consul.start()
        for host in MACHINES:
            self.start_master(host)
            self.start_worker(host)
        self.client = connect(config=self.config, timeout_s=WAIT_S)
        wait_until(lambda: len(self.client.tasks.catalog().instances) == len(MACHINES), "the app", 3 * WAIT_S)

    def bundle(self, host: int) -> Path:
        return self.directory / "machines" / f"10.9.0.{host}"

    def start_master(self, host: int) -> None:
        self._start(host, "master", [*_enter(host), str(program("coordinator"))], {})

    def start_worker(self, host: int, *options: str) -> None:
        variables = {"CLUSTER__WORKER__GATEWAY_ADDRESS": "0.0.0.0:7501", "CLUSTER__WORKER__GATEWAY_TLS": "true"}
        self._start(host, "worker", [*self._worker_command(host), *options], variables)

    def worker_script(self, host: int) -> str:
        """Return the shell command that runs the worker $WORKER_AGENT_ID on a host, in the foreground."""
        own = f"{self.directory}/$WORKER_AGENT_ID"
        return f"{shlex.join(self._worker_command(host))} --dir {own} > {own}.log 2>&1"

    def on_start(self, script: str) -> None:
        """Set what the masters' start command does."""
        (self.directory / "start").write_text(script)

    def started(self) -> list[str]:
        """Return the worker of each run of the start command."""
        runs = sorted((self.directory / "started").iterdir(), key=lambda path: path.stat().st_mtime)
        return [path.stem for path in runs]

    def cli(self, *arguments: str) -> str:
        done = run_clusterctl("--config", self.config, *arguments, merges_output=True)
        assert done.returncode == 0, done.stdout
        return " ".join(done.stdout.split())

    def apply(self, tables: str) -> None:
        path = self.directory / "scaling.toml"
        path.write_text(tables)
        self.cli("config", "apply", str(path))

    def status(self) -> ShardScalingStatus:
        return self.client.scaling.status().shard_workers

    def wait_for_hold(self, name: str) -> None:
        wait_until(lambda: self.status().hold == name, f"the hold {name!r}", 2 * WAIT_S)

    def _worker_command(self, host: int) -> list[str]:
        return [*self._limits.get(host, ()), *_enter(host), str(program("worker-agent"))]

    def _start(self, host: int, role: str, command: list[str], variables: dict[str, str]) -> None:
        name = f"{role[0]}{host}"
        variables["CLUSTER_CONFIG"] = str(self.bundle(host) / "cluster.toml")
        variables["CLUSTER__SECURITY__DIRECTORY"] = str(self.bundle(host) / role)
        with (self.directory / f"{name}.log").open("a") as log:
            process = subprocess.Popen([*command, "--id", name], env=os.environ | variables, stdout=log, stderr=log)
        self.daemons[name] = process

    def _tables(self, timeout_s: int) -> str:
        def command(script: str) -> str:
            return format_value(("sh", "-c", f"unset CLUSTER_CONFIG; cd {self.directory}\n{script}"))

        # A link claims a host, and names its instance.
        claims = [
            f"if ln -s $WORKER_AGENT_ID instances/{host}; then {self.worker_script(host)} & exit; fi"
            for host in INSTANCE_HOSTS
        ]
        start_instance = "\n".join([*claims, "exit 1"])
        stop_instance = """
            echo $WORKER_AGENT_ID >> stopped
            pkill -f -- "--dir .*/$WORKER_AGENT_ID"
            find instances -lname $WORKER_AGENT_ID -delete
        """
        # Like a careless query of a cloud, the list also has the machines of the workers with shards.
        list_instances = "readlink instances/*; ls started | cut -d. -f1"
        return f"""
[discovery]
backend = "consul"
consul.address = "{HUB}:8500"

[provisioner]
kind = "command"
start_command = {command(start_instance)}
stop_command = {command(stop_instance)}
list_command = {command(list_instances)}

[shard_provisioner]
start_command = {command("touch started/$WORKER_AGENT_ID.$$; . ./start")}
start_timeout_s = {timeout_s}
"""


def _enter(host: int) -> list[str]:
    return ["nsenter", f"--net=/run/netns/h{host}"]
