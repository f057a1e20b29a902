"""Run the shell blocks of the operator's guide on Debian machines, with their own systemd, ssh and sudo."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

import pytest

from tests.integration.tools.deploy.hosts import INSTALL_S, SYSTEM_PATH, Host, Network, Volume, checkout, debian_tree
from tests.integration.tools.deploy.sandbox import APP, PUBLIC_ADDRESS, check_sandbox, serve_public_page, tls_gateway
from tests.support.samples import block, blocks
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3 * INSTALL_S)]

INSTALL = "clusterctl serve install --separate-accounts"
_PREPARE = """
useradd -m -g users operator
echo 'operator ALL=NOPASSWD: ALL' > /etc/sudoers.d/operator
install -D /dev/stdin -m 644 ~operator/.ssh/authorized_keys <<< '{key}'
rm -f /run/nologin; systemctl start ssh
"""
_DELEGATE_V1 = """
# systemd gives an account its controllers only in cgroup v2.
[Service]
ExecStartPre=+bash -c 'cd /sys/fs/cgroup; chown fleet-worker freezer cpuacct cpu $$(ls -d {memory,pids,cpu}/*/%n)'
"""


class Site:
    """Four machines and a workstation, which has the checkout."""

    def __init__(self, network: Network) -> None:
        (downloads := debian_tree() / "uv").mkdir(exist_ok=True)
        self.machines = [network.add(f"machine{n}", [Volume(downloads, "/root/.cache/uv")]) for n in (1, 2, 3, 4)]
        self.workstation = network.add("workstation", checkout())
        self.workstation.directory = str(ROOT)
        self.workstation.environment["PATH"] = f"{Path(sys.executable).parent}:{SYSTEM_PATH}"
        self.workstation.environment["CLUSTER_CONFIG"] = "/root/prod/cluster.toml"
        self.workstation.write("/root/.ssh/config", "User operator\nStrictHostKeyChecking accept-new\nLogLevel ERROR\n")
        key = self.run("ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")
        for machine in self.machines:
            machine.allow_sandboxes()
            machine.run(_PREPARE.format(key=key))
            machine.write("/opt/fleet-coordinator/app/my_agent.py", APP.read_text())
            machine.directory = "/home/operator"
        self.messages = count(1)

    def run(self, script: str) -> str:
        """Run a script on the workstation, and return its output."""
        return self.workstation.run(script, timeout_s=INSTALL_S)

    @contextmanager
    def online(self) -> Iterator[None]:
        """Let the machines reach the package index."""
        with ExitStack() as stack:
            for machine in self.machines:
                stack.enter_context(machine.online())
            yield

    def check_chat(self) -> None:
        """Check that a task runs, and that its user's history is complete."""
        reply = self.run("""clusterctl tasks submit chat --user ann --args '{"message": "again"}' --wait""")
        assert f"Message {next(self.messages)}" in reply


def process_ids(machine: Host) -> list[str]:
    return machine.run("systemctl show --value -p MainPID fleet-master fleet-worker").split()


@pytest.fixture(scope="module")
def site(network: Network) -> Site:
    """A cluster from the guide's walk-through, which has been run twice."""
    site, walk_through = Site(network), block("deploy/machines.md", "Three machines")
    assert len(re.findall(r"\bssh\b", walk_through)) <= 3
    with site.online():
        for _ in range(2):
            assert f"Message {next(site.messages)}" in site.run(walk_through)
    return site


def test_the_guide_builds_a_secure_cluster(site: Site) -> None:
    """The services start at boot, and each account reads only its own keys."""
    first = site.machines[0]
    assert json.loads(site.run("clusterctl status -o json"))["settings"]["replicas"] == 3
    site.run("clusterctl status check")
    assert "gateway_tls" in site.workstation.run(block("deploy/proxy.md", "IIS"), 1)
    assert site.run("curl -kso /dev/null -w '%{http_code}' https://10.0.0.2:7501/v1/tasks") == "401"
    assert first.run("systemctl is-enabled fleet-master fleet-worker").split() == ["enabled"] * 2
    assert not first.run("find /var/lib/fleet-* /etc/fleet-coordinator 10.0.0.1 -name 'operator-*'")
    assert "denied" in first.run("sudo -u fleet-worker cat /var/lib/fleet-master/certificates/authority.key", 1)


def test_the_restart_loop_applies_an_app_with_a_sandbox(site: Site) -> None:
    """Every daemon restarts and keeps its state. Programs then run under the unit's restrictions."""
    for machine in site.machines[:3]:
        machine.run("sed -i s/worker_agent.examples.agent:/my_agent:/ /etc/fleet-coordinator/cluster.toml")
        machine.run("echo CLUSTER__SANDBOX__MEMORY_BYTES_MAX=$((1 << 30)) >> /etc/fleet-coordinator/worker.env")
        machine.run(f"ip route add {PUBLIC_ADDRESS} via 10.0.0.5")
        if Path("/sys/fs/cgroup/memory").exists():
            machine.write("/etc/systemd/system/fleet-worker.service.d/cgroups.conf", _DELEGATE_V1)
            machine.run("systemctl daemon-reload")
    serve_public_page(site.workstation)
    before = {machine: set(process_ids(machine)) for machine in site.machines[:3]}
    *_, restart = blocks("deploy/machines.md", "Upgrade")
    site.run(restart)
    assert all(old.isdisjoint(process_ids(machine)) for machine, old in before.items())
    site.check_chat()
    gateway = tls_gateway(site.workstation, "10.0.0.1:7501", site.run("clusterctl tokens create website"))
    keys = [f"/var/lib/fleet-worker/certificates/worker-w{number}.key" for number in (1, 2, 3)]
    urls = ["http://10.0.0.1:7201/health", "http://127.0.0.1:7201/health"]
    site.machines[0].run(f"test -r {keys[0]}; curl -f {' '.join(urls)}")
    check_sandbox(gateway, keys, urls)
    assert "approximate" not in site.run("clusterctl status")


def test_the_runbooks_repair_the_cluster(site: Site) -> None:
    """The user's state outlasts the loss of a process, a master's data, a machine and the quorum."""
    first = site.machines[0]
    worker = process_ids(first)[1]
    first.run("systemctl kill --signal=KILL --kill-whom=main fleet-worker")
    first.wait_for(f"systemctl show --value -p MainPID fleet-worker | grep -vxE '0|{worker}'")
    for _ in range(2):
        site.run(block("operate/recovery.md", "A master lost its data"))
    # "A machine is lost"
    site.machines[2].run(
        f"systemctl stop fleet-worker fleet-master; rm -r /var/lib/fleet-*; {INSTALL} --bundle 10.0.0.3"
    )
    site.workstation.wait_for("clusterctl masters list | grep learner")
    site.run("clusterctl masters replace m3; clusterctl wait")
    site.check_chat()

    site.run("clusterctl backup create ~/prod/state.backup")
    for _ in range(2):
        site.run(block("operate/recovery.md", "Quorum is lost"))
    site.check_chat()


def test_a_worker_joins(site: Site) -> None:
    """With a wrong token, the installer reports that the service did not start."""
    fourth = site.machines[3]
    with site.online():
        for _ in range(2):
            site.run(block("deploy/machines.md", "Add a worker"))
            fourth.wait_for("curl -f localhost:7401/health/ready")
    fourth.run("systemctl stop fleet-worker")
    assert "did not start" in fourth.run(f"{INSTALL} --id w4 --join 10.0.0.1:7201 --token invalid", 1)


def test_the_autoscaler_starts_a_worker_over_ssh(site: Site) -> None:
    """The fourth machine still has the package from the last test, and becomes the guide's spare one."""
    site.workstation.wait_for("clusterctl nodes remove w4")
    site.machines[3].run("systemctl stop fleet-worker; rm -r /var/lib/fleet-worker /etc/fleet-coordinator")
    for machine in site.machines[:3]:
        for name in ("id_ed25519", "known_hosts"):
            machine.write(f"/var/lib/fleet-master/.ssh/{name}", site.run(f"cat ~/.ssh/{name}") + "\n")
        machine.run("cd /var/lib/fleet-master; chown -R fleet-master .ssh; chmod -R go= .ssh")
        machine.write("/usr/local/bin/start-shard-worker", block("scale/autoscaling.md", "Write the start command"))
        machine.write(
            "/root/scaling.toml", block("scale/autoscaling.md", "Turn it on") + "\nbusy_percent = 0\nfor_s = 1\n"
        )
        machine.run("chmod 755 /usr/local/bin/start-shard-worker")
        machine.run("cat /root/scaling.toml >> /etc/fleet-coordinator/cluster.toml; systemctl restart fleet-master")
    site.workstation.wait_for("clusterctl scale status | grep -E 'maximum:|failed start'")
    assert "has its shards" in site.run("clusterctl scale history -o json")
    assert "shards-" not in site.run("clusterctl releases list")
    site.check_chat()


def test_repeating_the_installer_disturbs_nothing(site: Site) -> None:
    """Neither does a reload, or another machine's bundle."""
    first = site.machines[0]
    running = process_ids(first)
    first.run(f"systemctl reload fleet-master fleet-worker; {INSTALL} --bundle 10.0.0.1; {INSTALL}")
    assert "w2: serving" in first.run("journalctl -u fleet-worker")
    second = site.machines[1]
    second.run("systemctl reload fleet-worker")
    assert "w1: serving" in second.run("journalctl -u fleet-worker")
    variables = "/etc/fleet-coordinator/worker.env"
    first.run(f"echo mistake >> {variables}; systemctl reload fleet-worker", 1)
    first.run(f"sed -i /^mistake/d {variables}; systemctl is-active fleet-worker")
    site.run("tar -C ~/prod/machines -c 10.0.0.2 | ssh 10.0.0.1 tar -x")
    assert "already has master m1" in first.run(f"{INSTALL} --bundle 10.0.0.2", 1)
    assert process_ids(first) == running
