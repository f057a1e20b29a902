"""A cluster of `clusterctl serve` grows and shrinks under load, with default settings.

Run as a module, this is the campaign's scenario, inside namespaces in which every machine is a network host.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, connect
from coordinator.common.config.loader import load
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.local.daemons import program
from tests.support.forking import run_clusterctl
from tests.support.serving import APP, Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8 or namespaces")

USERS = 6
# The PID namespace ends every process when the script exits.
UNSHARE = ["unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child"]
HOSTS = """
mount -t tmpfs none /run
ip link set lo up; ip link add hub type bridge; ip address add 10.9.0.100/24 dev hub; ip link set hub up
for n in 1 2 3 4 5; do
    ip netns add h$n; ip link add v$n type veth peer name eth0 netns h$n; ip link set v$n master hub up
    ip -n h$n address add 10.9.0.$n/24 dev eth0; ip -n h$n link set eth0 up; ip -n h$n link set lo up
    ip -n h$n route add default via 10.9.0.100
done
"$@"
"""


class Load:
    """Users who chat without a pause, through a client that was given only the first master. Nothing is retried."""

    def __init__(self, client: ClusterClient) -> None:
        self.client = client
        self.failures: list[str] = []
        self.latencies_s: list[float] = []
        self.sent: dict[str, list[str]] = {f"user-{number}": [] for number in range(USERS)}
        self.done = threading.Event()

    def chat(self, user: str) -> None:
        while not self.done.wait(0.1):
            message, started_s = f"message {len(self.latencies_s)}", time.monotonic()
            try:
                self.client.tasks.submit("chat", {"message": message}, user=user).result(timeout_s=WAIT_S)
                self.sent[user].append(message)
            except CoordinatorError as error:
                self.failures.append(f"{user}: {error!r}")
            self.latencies_s.append(time.monotonic() - started_s)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Require that no request fails during the block, and that all users are served afterwards."""
        first, started_s = len(self.latencies_s), time.monotonic()
        yield
        before = {user: len(messages) for user, messages in self.sent.items()}
        wait_until(lambda: self.failures or all(len(self.sent[user]) > before[user] for user in before), "replies")
        during = self.latencies_s[first:]
        took = f"{time.monotonic() - started_s:.0f} s, {len(during)} turns, slowest {max(during):.1f} s"
        print(f"{name}: {took}", flush=True)  # noqa: T201
        assert not self.failures, name


class Fleet:
    """The machines, and an operator's commands."""

    def __init__(self, machines: Sequence[Served], stack: ExitStack, *, detects_hosts: bool) -> None:
        self._detects_hosts = detects_hosts
        for machine in machines:
            stack.callback(machine.kill)
        self.start(machines[0], "--app", APP)
        machines[0].wait_serving()
        self.client = stack.enter_context(connect(config=machines[0].config))
        self.load = Load(self.client)
        for user in self.load.sent:
            thread = threading.Thread(target=self.load.chat, args=(user,))
            thread.start()
            stack.callback(thread.join)
        stack.callback(self.load.done.set)

    def start(self, machine: Served, *arguments: str) -> None:
        machine.start(*arguments, *(() if self._detects_hosts else ("--host", machine.host)))

    def join(self, *machines: Served) -> None:
        token, addresses = self.client.join_tokens.create(role="master", uses=len(machines))
        for machine in machines:
            self.start(machine, "--join", addresses, "--token", token.encode())
        for machine in machines:
            machine.wait_serving()

    def remove(self, machine: Served) -> None:
        """Follow the guide. A machine that runs must stop by itself."""
        assert machine.process is not None
        was_running = machine.process.poll() is None
        masters_before = len(self.client.status().masters)
        removal = ["machines", "remove", machine.host]
        if was_running:
            assert "add --drain" in self.clusterctl(machine, *removal).stderr
        done = self.clusterctl(machine, *removal, "--drain")
        assert done.returncode == 0, done.stderr
        assert "clusterctl tokens revoke serve-" in " ".join(done.stdout.split())
        assert ("is a standby" in " ".join(done.stdout.split())) == (masters_before == 3)
        if was_running:
            assert machine.process.wait(WAIT_S) == 0
            assert "was removed from the cluster; erase" in machine.log.read_text()

    def clusterctl(self, machine: Served, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command with a machine's configuration."""
        command = [str(program("clusterctl")), "--config", str(machine.config), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def expect(self, voters: int, masters: int, copies: int, survives: tuple[int, int]) -> None:
        """Wait until the status shows these numbers, and no move."""
        wanted = (voters, masters, copies, copies, 1 + (copies > 2), survives, 0)

        def has_settled() -> bool:
            status = self.client.status()
            found = (
                sum(master.role in ("leader", "follower") for master in status.masters),
                len(status.masters),
                status.copies_min,
                status.settings.replicas,
                status.settings.min_in_sync,
                (status.master_failures_survived, status.worker_failures_survived),
                status.moves,
            )
            if found != wanted:
                time.sleep(0.3)
                raise CoordinatorError(f"{found} instead of {wanted}: {status.problems}")
            return True

        wait_until(has_settled, "the cluster settles", 2 * WAIT_S)

    def leader_of(self, machines: Sequence[Served]) -> Served:
        leader_id = self.client.status().leader_id
        return next(machine for machine in machines if leader_id in machine.daemons())

    def verify(self) -> None:
        """Require every message in its user's history, once and in order."""
        sent = {user: list(messages) for user, messages in self.load.sent.items()}
        for user, messages in sent.items():
            stored = [json.loads(value) for page in self.client.state.pages(user, "history") for value in page.values]
            assert stored[::2][: len(messages)] == messages


@pytest.mark.full
@pytest.mark.cpu_bound
@pytest.mark.timeout(5 * WAIT_S)
def test_one_machine_grows_to_three_and_outlives_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No request fails while two machines join and the first is removed. Only a master's token admits a master."""
    monkeypatch.setenv("CLUSTER__PLACEMENT__SHARDS", "8")  # The campaign has the default number.
    first, second, third = machines = [Served(tmp_path / host, host) for host in loopback_hosts(3)]
    with ExitStack() as stack:
        fleet = Fleet(machines, stack, detects_hosts=False)
        with pytest.raises(Refused, match="only master"):
            fleet.client.masters.remove("m1")
        for host, refusal in ((first.host, "only machine"), ("10.0.0.9", f"use one of {first.host}")):
            assert refusal in run_clusterctl("--config", first.config, "machines", "remove", host).stderr
        token, addresses = fleet.client.join_tokens.create(role="worker")
        fleet.start(second, "--join", addresses, "--token", token.encode())
        assert second.process is not None
        assert second.process.wait(WAIT_S) == 1
        assert "--role master" in second.log.read_text()
        assert not (second.directory / "certificates" / "authority.key").exists()

        with fleet.load.phase("two machines"):
            fleet.join(second)
            fleet.expect(voters=1, masters=2, copies=2, survives=(0, 1))
            assert not fleet.client.status().problems
        with fleet.load.phase("three machines"):
            fleet.join(third)
            fleet.expect(voters=3, masters=3, copies=3, survives=(1, 1))
        status = run_clusterctl("--config", third.config, "status").stdout
        assert "1 failure (masters: 1, workers: 1); data has 3 copies" in status
        wait_until(lambda: len(load(first.config).masters) == 3, "the first machine saves the masters")
        with fleet.load.phase("without the first"):
            fleet.remove(first)
            fleet.expect(voters=1, masters=2, copies=2, survives=(0, 1))
        fleet.verify()


@pytest.mark.campaign
@pytest.mark.timeout(15 * WAIT_S)
@pytest.mark.parametrize("scenario", ["growth", "reinstallation", "addresses"])
def test_on_separate_hosts(tmp_path: Path, scenario: str) -> None:
    """Run one of the scenarios below, in which each machine is a network host."""
    if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.call([*UNSHARE, "true"]):
        pytest.skip("needs iproute2 and user namespaces")
    command = [*UNSHARE, "sh", "-ec", HOSTS, "sh", sys.executable, "-m", __name__, scenario, str(tmp_path)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


def _hosts(directory: Path, count: int) -> list[Served]:
    numbers = range(1, count + 1)
    return [Served(directory / f"h{n}", f"10.9.0.{n}", ["nsenter", f"--net=/run/netns/h{n}"]) for n in numbers]


def _growth(directory: Path) -> None:
    """One, three, five and then fewer machines. The leader's machine fails, and of five, another at the same time."""
    machines = _hosts(directory, 5)
    with ExitStack() as stack:
        fleet = Fleet(machines, stack, detects_hosts=True)
        for size, copies, failures in ((3, 3, 1), (5, 4, 2)):
            with fleet.load.phase(f"grow to {size}"):
                fleet.join(*machines[size - 2 : size])
                fleet.expect(size, size, copies=copies, survives=(failures, failures))
            leader = fleet.leader_of(machines)
            killed = [leader, *(each for each in machines if each is not leader)][:failures]
            with fleet.load.phase(f"kill {failures} of {size}"):
                for machine in killed:
                    machine.kill()
                wait_until(lambda: fleet.client.status().master_failures_survived == 0, "a new leader")
            with fleet.load.phase("restart"):
                for machine in killed:
                    machine.start()
                for machine in killed:
                    machine.wait_serving()
                fleet.expect(size, size, copies=copies, survives=(failures, failures))
        for size, voters, survives in ((4, 4, (1, 1)), (3, 3, (1, 1)), (2, 1, (0, 1)), (1, 1, (0, 0))):
            with fleet.load.phase(f"shrink to {size}"):
                machines.remove(leaving := fleet.leader_of(machines))
                fleet.remove(leaving)
                fleet.expect(voters, size, copies=min(size, 3), survives=survives)
        fleet.load.done.set()
        machines[0].kill()
        machines[0].start()
        assert "ONE copy" in machines[0].wait_serving()
        fleet.verify()


def _reinstallation(directory: Path) -> None:
    """The first of three machines loses its disk and joins again. Another is removed while it is down, and returns."""
    first, second, third = machines = _hosts(directory, 3)
    with ExitStack() as stack:
        fleet = Fleet(machines, stack, detects_hosts=True)
        fleet.join(second, third)
        fleet.expect(3, 3, copies=3, survives=(1, 1))
        with fleet.load.phase("reinstall"):
            first.kill()
            shutil.rmtree(first.directory)
            advice = "machine 10.9.0.1 is down; start it, or if it was reinstalled, run `clusterctl serve --join`"
            wait_until(lambda: advice in " ".join(fleet.client.status().problems), "the status advises")
            fleet.join(first)
            fleet.expect(3, 3, copies=3, survives=(1, 1))
            assert len(fleet.client.nodes.list().nodes) == 3
        with fleet.load.phase("remove a dead machine"):
            third.kill()
            fleet.remove(third)
            fleet.expect(1, 2, copies=2, survives=(0, 1))
        third.start()
        assert "was removed from the cluster; erase" in third.wait_exit(0)
        fleet.verify()


def _change_address(host: int, address: str | None) -> None:
    script = f"ip -n h{host} -4 address flush dev eth0"
    if address:
        script += f"; ip -n h{host} address add {address}/24 dev eth0; ip -n h{host} route add default via 10.9.0.100"
    subprocess.run(["sh", "-ec", script], check=True)


def _addresses(directory: Path) -> None:
    """The only machine follows its address. A wrong address never joins, and a machine of several says what to do."""
    first, second = _hosts(directory, 2)

    def check_chat(host: str, number: int) -> None:
        first.host = host
        wait_until(lambda: f"{host}:7101" in first.config.read_text(), "the address is saved")
        assert f"Message {number}" in wait_until(lambda: first.chat("ann", "hi")[1], "the gateway answers")

    with ExitStack() as stack:
        stack.callback(first.kill)
        stack.callback(second.kill)
        first.start("--app", APP)
        first.wait_serving()
        check_chat("10.9.0.1", 1)
        first.kill()
        _change_address(1, "10.9.0.11")
        first.start()
        assert "changes from 10.9.0.1 to 10.9.0.11" in first.wait_serving()
        check_chat("10.9.0.11", 2)
        # A boot at which the network comes up late, and then a new address while it runs.
        first.kill()
        _change_address(1, None)
        first.start()
        first.wait_serving()
        for number, host in enumerate(("10.9.0.12", "10.9.0.13"), 3):
            first.skip_output()
            _change_address(1, host)
            first.wait_serving()
            check_chat(host, number)

        client = stack.enter_context(connect(config=first.config))
        token, addresses = client.join_tokens.create(role="master")
        join = "--join", addresses, "--token", token.encode()
        for mistyped in ("10.9.0.22", first.host, "10.9.0.255"):
            second.start(*join, "--host", mistyped)
            assert f"--host {mistyped} is not an address of this machine" in second.wait_exit(1)
            assert not second.directory.exists()
        # This address is the machine's own, but no other has a route to it.
        subprocess.run(["ip", "-n", "h2", "address", "add", "172.17.0.1/16", "dev", "lo"], check=True)
        second.start(*join, "--host", "172.17.0.1")
        wait_until(lambda: "cannot reach this one at 172.17.0.1:7101" in second.log.read_text(), "the error")
        assert "Serving" not in second.log.read_text()
        removal = ["machines", "remove", "172.17.0.1", "--drain"]
        subprocess.run([program("clusterctl"), "--config", first.config, *removal], check=True)
        second.wait_exit(0)
        shutil.rmtree(second.directory)

        token, addresses = client.join_tokens.create(role="master")
        second.start("--join", addresses, "--token", token.encode())
        second.wait_serving()
        second.kill()
        # A member cannot tell a late network from a new address, so only the operator's --host leads to erasing it.
        for address in (None, "10.9.0.22"):
            _change_address(2, address)
            second.start()
            said = second.wait_exit(1)
            assert "If the network is still starting" in said
            assert "erase" not in said
        second.start("--host", "10.9.0.22")
        assert "run `clusterctl machines remove 10.9.0.2`" in second.wait_exit(1)
        _change_address(2, "10.9.0.2")
        second.start()
        second.wait_serving()


if __name__ == "__main__":
    {"growth": _growth, "reinstallation": _reinstallation, "addresses": _addresses}[sys.argv[1]](Path(sys.argv[2]))
