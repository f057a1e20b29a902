"""Upgrade real installations of the previous release by following the guides, on Debian machines with systemd.

Each has a cron job that is running, an approval that is waiting, residents that are awake, and entries in Consul.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coordinator
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from tests.integration.tools.deploy.hosts import INSTALL_S, Host, Network
from tests.integration.tools.deploy.load import running_load
from tests.integration.tools.deploy.test_machines import Site
from tests.integration.tools.deploy.test_one_machine import CONFIG, Account
from tests.support.releases import extract_previous_release, has_previous_release
from tests.support.samples import block, blocks
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3 * INSTALL_S)]

APP = Path(__file__).with_name("upgraded_app.py").read_text()
OLD = "/srv/old"
"""The previous release's checkout on a host."""
SERVE_CONFIG = "/home/ann/.local/state/coordinator/serve/cluster.toml"
USE_CONSUL = "printf '\\n[discovery]\\nbackend = \"consul\"\\n'"
# A run that is stopped cannot be repeated, so it would be lost.
JOBS = '{jobs: [{id: report, schedule: "@every 25s", command: [sleep, "20"], retry: never}]}'
CHAT = """clusterctl tasks submit chat --user ann --args '{"message": "hi"}' --wait"""


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """A subnet for one test, because the guides have fixed addresses."""
    if not has_previous_release():
        pytest.skip("needs the repository's history")
    with ExitStack() as stack:
        yield Network(tmp_path, stack)


def copy_previous_release(host: Host) -> None:
    directory = host.root / OLD.removeprefix("/")
    directory.mkdir()
    extract_previous_release(directory)


def with_residents(script: str) -> str:
    """Add the agent's libraries to an installation, as the guides say to."""
    return script.replace("tools/install server", "tools/install server,residents")


def start_consul(host: Host, binary: Path, options: str) -> None:
    shutil.copy(binary, host.root / "usr/local/bin")
    host.run(f"systemd-run consul agent {options}")
    host.wait_for("consul catalog services")


class Work:
    """What an operator's cluster is doing when the upgrade begins."""

    def __init__(self, run: Callable[[str], str]) -> None:
        """Start the work. `run` runs a script in which `clusterctl` finds the cluster, and returns its output."""
        self._run = run
        assert json.loads(run("clusterctl status -o json"))["cluster_version"] < CLUSTER_VERSION
        assert "Message 1" in run(CHAT)
        self._order_id = run("clusterctl tasks submit order --user ann").strip()
        run("until clusterctl tasks list --state waiting | grep order; do sleep 1; done")
        run(f"echo '{JOBS}' > ~/jobs.yaml; clusterctl cron apply ~/jobs.yaml")

    def wait_for_cron_run(self) -> None:
        self._run("until clusterctl cron list | grep '1 running'; do sleep 1; done")

    def check(self, daemon_count: int) -> None:
        """Check that the new release runs everywhere, and that nothing has failed, been lost or been repeated."""
        self._run("clusterctl cron resume --all")
        self.wait_for_cron_run()
        status = json.loads(self._run("clusterctl status -o json"))
        sys.stdout.write(self._run("clusterctl status; clusterctl cron history"))
        assert status["cluster_version"] == CLUSTER_VERSION

        assert "Message 2" in self._run(CHAT)
        self._run(f"clusterctl tasks signal {self._order_id} approval")
        receipt = self._run(f"clusterctl tasks result {self._order_id}").strip()
        assert re.findall("[0-9a-f]{64}", self._run("clusterctl state log ann receipts")) == [receipt]
        assert not json.loads(self._run("clusterctl tasks list --state failed -o json"))["tasks"]

        history = self._run("clusterctl cron history report")
        assert "succeeded" in history
        assert "lost" not in history
        assert "failed" not in history

        entries = []
        for service in ("coordinator", "worker-agent"):
            entries += json.loads(self._run(f"curl -sSf localhost:8500/v1/health/service/{service}"))
        assert len(entries) == daemon_count, "the entries of the previous release are gone"
        for entry in entries:
            assert entry["Service"]["Meta"]["version"].startswith(coordinator.__version__)
            assert {check["Status"] for check in entry["Checks"]} == {"passing"}


def test_three_machines_serve_throughout_their_upgrade(network: Network, consul_binary: Path) -> None:
    """Clients of both releases see no error, although they add no retries."""
    site = Site(network)
    workstation = site.workstation
    start_consul(workstation, consul_binary, "-dev -bind 10.0.0.5")
    for number, machine in enumerate(site.machines[:3], start=1):
        start_consul(machine, consul_binary, f"-bind 10.0.0.{number} -retry-join 10.0.0.5 -data-dir /srv/consul")

    copy_previous_release(workstation)
    workstation.write("/root/agent/shop.py", APP)
    initialize, install = block("deploy/machines.md", "Three machines").split("\n", 1)
    install, _ = install.split("clusterctl wait")
    with site.online():
        site.run(
            f"export PYTHONPATH={OLD}; cd {OLD}\n"
            f"{initialize.replace('worker_agent.examples.agent', 'shop')}\n"
            f"{USE_CONSUL} | tee -a ~/prod/machines/*/cluster.toml\n"
            f"{with_residents(install)}\n"
            "cd ~/agent; clusterctl deploy; clusterctl wait"
        )
    workstation.environment["PYTHONPATH"] = OLD
    work = Work(site.run)
    old_prefix = workstation.prefix
    del workstation.environment["PYTHONPATH"]

    try_agent, install_new, back_up, restart = blocks("deploy/machines.md", "Upgrade")
    with running_load(old_prefix) as old_load, running_load(workstation.prefix) as new_load:
        assert "gateway_tls = false" in workstation.run("clusterctl config check", 1)
        keep_http = "sed -i '/^\\[worker\\]/a gateway_tls = false'"
        site.run(f"{keep_http} ~/prod/cluster.toml; clusterctl config check")
        for machine in site.machines[:3]:
            machine.run(f"{keep_http} /etc/fleet-coordinator/cluster.toml")
        site.run(f"cd ~/agent; {try_agent}")
        with site.online():
            site.run(with_residents(install_new))
        work.wait_for_cron_run()
        site.run(block("operate/cron.md", "Let long runs finish"))
        site.run(back_up)
        site.run(restart)
        work.check(daemon_count=6)
        sys.stdout.write(f"{old_load()} rounds of the old client, and {new_load()} of the new one\n")

    # The way back: the previous release reads the backup that the new `clusterctl` has taken.
    site.run(f"PYTHONPATH={OLD} clusterctl restore masters ~/prod/*.backup --all --user-state --into ~/restored")


def test_serve_keeps_its_work_through_its_upgrade(network: Network, consul_binary: Path) -> None:
    """An ordinary account has the service. Its users' requests wait for the restart."""
    account = Account(network, "server", "ann", "libpam-systemd polkitd")
    host = account.host
    host.run("sed -i /^PYTHONPATH=/d /etc/environment")  # Each installation must run its own code, not the checkout.
    host.allow_sandboxes()
    start_consul(host, consul_binary, "-dev")
    copy_previous_release(host)
    host.write("/home/ann/shop.py", APP)
    host.run("ip route delete default")
    with host.online():
        for name, source in (("old", OLD), ("new", ROOT)):
            account.run(f"/usr/local/bin/python3 -m venv {name}")
            account.run(with_residents(f"PYTHON=~/{name}/bin/python {source}/tools/install server"))
    host.run("ip route add default dev host0")
    active = "old"

    def run(script: str) -> str:
        return account.run(f". {active}/bin/activate; {CONFIG}\n{script}")

    account.run("old/bin/clusterctl serve install --app shop:app")
    run(f"{USE_CONSUL} >> $CLUSTER_CONFIG; systemctl --user restart fleet; clusterctl wait")
    work = Work(run)

    active = "new"
    old_client = [*host.prefix, "env", f"PYTHONPATH={OLD}", f"CLUSTER_CONFIG={SERVE_CONFIG}"]
    with running_load(old_client, is_one_machine=True):
        work.wait_for_cron_run()
        run(block("operate/cron.md", "Let long runs finish"))
        run(block("deploy/serve.md", "Upgrade Fleet Coordinator"))
        work.check(daemon_count=2)
