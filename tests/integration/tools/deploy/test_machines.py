"""Run the shell blocks of the operator's guide on machines that boot a real systemd."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.tools.deploy.hosts import BOOT_S, SYSTEM_PATH, Host, Network, Volume
from tests.integration.tools.deploy.image import DEPLOY
from tests.support.samples import block
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(10 * WAIT_S),
    pytest.mark.skipif(not Path("/lib/systemd/systemd").exists(), reason="systemd is not installed"),
]
INSTALL = "fleet/tools/deploy/systemd/install"


class Site:
    """Four machines and a workstation. `ssh` enters a machine's namespaces, where the user is already root."""

    def __init__(self, network: Network) -> None:
        # The machines cannot reach a package index, so they share the environment that an online host installs.
        (releases := network.directory / "releases").mkdir()
        volumes = [Volume(releases, "/opt/fleet-coordinator/releases")]
        online = network.add("online", volumes, online=True)
        online.environment = {**os.environ, "PATH": SYSTEM_PATH, "PYTHON": "", "PYTHONPATH": ""}
        online.run([str(DEPLOY / "systemd" / "install")])
        self.machines = [network.add(f"machine{number}", volumes, systemd=True) for number in (1, 2, 3, 4)]
        for machine in self.machines:
            machine.run("mkdir /home/operator; ln -sf /usr/bin/env /usr/bin/sudo")
            machine.directory = "/home/operator"
        self._workstation = network.add("workstation")
        self._home = network.directory

    def run(self, script: str) -> str:
        """Run a script on the workstation, in the checkout, and return its output."""
        cases = "".join(
            f'10.0.0.{number}) {shlex.join(machine.prefix)} sh -c "${{*:2}}";; '
            for number, machine in enumerate(self.machines, 1)
        )
        ssh = f'ssh() {{ [ "$1" != -t ] || shift; case $1 in {cases} *) false;; esac; }}\n'
        variables = {"HOME": str(self._home), "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}"}
        variables |= {"PYTHONPATH": str(ROOT), "CLUSTER_CONFIG": str(self._home / "prod" / "cluster.toml")}
        enter = ["nsenter", f"--net={self._workstation.root.parent}/ns/net"]
        command = [*enter, "bash", "-eo", "pipefail", "-c", ssh + script]
        try:
            return subprocess.check_output(command, cwd=ROOT, env=variables, input="", text=True, timeout=BOOT_S)
        except subprocess.SubprocessError as error:
            logs = "".join(machine.run("journalctl -n 25", None) for machine in self.machines)
            pytest.fail(f"{script}\n{getattr(error, 'output', '')}\n{logs}", pytrace=False)

    def chat(self) -> str:
        """Send ann's next message, and return the reply."""
        return self.run("""clusterctl tasks submit chat --user ann --args '{"message": "again"}' --wait""")


def process_ids(machine: Host) -> list[str]:
    return machine.run("systemctl show --value -p MainPID fleet-master fleet-worker").split()


@pytest.mark.parametrize("times", [1, pytest.param(2, marks=pytest.mark.campaign)])
def test_the_guide_builds_and_repairs_a_cluster(network: Network, times: int) -> None:
    """Three commands per machine give a secure cluster, which then grows and survives the runbooks."""
    site = Site(network)
    first = site.machines[0]
    walk_through = block("deploy/machines.md", "Three machines")
    assert len(re.findall(r"\bssh\b", walk_through)) <= 3
    for number in range(1, times + 1):
        assert f"Message {number}" in site.run(walk_through)
        assert "<server " in site.run(block("deploy/proxy.md", "IIS"))
    assert json.loads(site.run("clusterctl status -o json"))["settings"]["replicas"] == 3
    site.run("clusterctl doctor")
    assert network.request("machine2", 7501, "/v1/tasks")[0] == 401
    assert first.run("systemctl is-enabled fleet-master fleet-worker").split() == ["enabled"] * 2
    assert not first.run("find /var/lib/fleet-* /etc/fleet-coordinator 10.0.0.1 -name 'operator-*'")
    as_worker = "setpriv --reuid fleet-worker --regid fleet-worker --init-groups"
    assert "denied" in first.run(f"{as_worker} cat /var/lib/fleet-master/certificates/authority.key", 1)

    running = process_ids(first)
    first.run(f"kill -KILL {running[1]}")
    wait_until(lambda: process_ids(first)[1] not in ("0", running[1]), "systemd restarts the worker", BOOT_S)
    for _ in range(times):
        site.run(block("operate/recovery.md", "A master lost its data"))
    # "A machine is lost"
    site.machines[2].run(f"systemctl stop fleet-worker fleet-master; rm -r /var/lib/fleet-*; {INSTALL} 10.0.0.3")
    site.run("until clusterctl masters list | grep learner; do :; done; clusterctl masters replace m3; clusterctl wait")
    assert f"Message {times + 1}" in site.chat()

    site.run("clusterctl backup create ~/prod/state.backup")
    for _ in range(times):
        site.run(block("operate/recovery.md", "Quorum is lost"))
    assert f"Message {times + 2}" in site.chat()

    for _ in range(times):
        site.run(block("deploy/machines.md", "Add a worker"))
        wait_until(lambda: network.request("machine4", 7401, "/health/ready")[0] == 200, "w4 is ready", BOOT_S)
    fourth = site.machines[3]
    fourth.run("systemctl stop fleet-worker")
    assert "did not start" in fourth.run(f"{INSTALL} --id w4 --join 10.0.0.1:7201 --token invalid", 1)

    # Neither a reload, a repeated installation nor another machine's bundle disturbs the services.
    running = process_ids(first)
    first.run(f"systemctl reload fleet-master fleet-worker; {INSTALL} 10.0.0.1; {INSTALL}")
    site.run("tar -C ~/prod/machines -c 10.0.0.2 | ssh 10.0.0.1 tar -x")
    assert "already has master m1" in first.run(f"{INSTALL} 10.0.0.2", 1)
    assert process_ids(first) == running


@pytest.mark.campaign
def test_the_upgrade_loop_restarts_every_daemon(network: Network) -> None:
    """The user's state outlasts two rounds."""
    site = Site(network)
    site.run(block("deploy/machines.md", "Three machines"))
    for number in (2, 3):
        before = {machine: set(process_ids(machine)) for machine in site.machines[:3]}
        site.run(block("deploy/machines.md", "Upgrade"))
        assert all(old.isdisjoint(process_ids(machine)) for machine, old in before.items())
        assert f"Message {number}" in site.chat()
