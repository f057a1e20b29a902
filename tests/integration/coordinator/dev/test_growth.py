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
        """Follow the guide."""
        ids = json.loads((machine.directory / "serve.json").read_bytes())
        self.client.nodes.drain(ids["worker"])
        wait_until(lambda: not self.client.nodes.list(node_id=ids["worker"]).nodes[0].replicas, "the drain")
        self.client.masters.remove(ids["master"])
        wait_until(lambda: ids["master"] not in machine.daemons(), "the removed master exits")
        assert machine.stop() == 0
        wait_until(lambda: self.client.nodes.remove(ids["worker"]) or True, "the worker is removed")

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
def test_growth_on_separate_hosts(tmp_path: Path) -> None:
    """One, three, five, three and one machine, each a network host, with the leader's machine killed in between."""
    if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.call([*UNSHARE, "true"]):
        pytest.skip("needs iproute2 and user namespaces")
    command = [*UNSHARE, "sh", "-ec", HOSTS, "sh", sys.executable, "-m", __name__, str(tmp_path)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


def _on_separate_hosts(directory: Path) -> None:
    machines = [Served(directory / f"h{n}", f"10.9.0.{n}", ["nsenter", f"--net=/run/netns/h{n}"]) for n in range(1, 6)]
    with ExitStack() as stack:
        fleet = Fleet(machines, stack, detects_hosts=True)
        for size in (3, 5):
            with fleet.load.phase(f"grow to {size}"):
                fleet.join(*machines[size - 2 : size])
                fleet.expect(size, size, copies=3, survives=(size // 2, 1))
            with fleet.load.phase(f"kill one of {size}"):
                (killed := fleet.leader_of(machines)).kill()
                wait_until(lambda: fleet.client.status().master_failures_survived < size // 2, "a new leader")  # noqa: B023
            with fleet.load.phase("restart it"):
                killed.start()
                killed.wait_serving()
                fleet.expect(size, size, copies=3, survives=(size // 2, 1))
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


if __name__ == "__main__":
    _on_separate_hosts(Path(sys.argv[1]))
