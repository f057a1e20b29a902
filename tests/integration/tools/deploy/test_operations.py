"""Run the operator's samples twice: those that change a machine, or need a cluster with special settings.

The machines are disposable, and have Debian's own nginx, HAProxy, sudo, cron and age.
"""

import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.integration.tools.deploy.hosts import INSTALL_S, SYSTEM_PATH, Host, Network, Volume, checkout
from tests.integration.tools.docs.reader import EXAMPLE_APP
from tests.support.cluster import Cluster
from tests.support.samples import block
from tests.support.servers.kubernetes_api import KubernetesApi
from tests.support.servers.programs import KUBECTL, require_program
from tests.support.terminal import Terminal, search_path
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.proxies import TRAEFIK

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(INSTALL_S)]
twice = pytest.mark.usefixtures("repetition")

SETTINGS = """
export CLUSTER__PLACEMENT__SHARDS=4 CLUSTER__WORKER__GATEWAY_TLS=true CLUSTER__PROVISIONER__APP=my_agent:app
export CLUSTER__SCALING__POOLS__GPT__INSTANCES_MIN=2
"""
PREPARE = """
rm /etc/nginx/sites-enabled/default
useradd -m fleet-app
echo 'Defaults env_keep += PYTHONPYCACHEPREFIX' > /etc/sudoers.d/bytecode
mkdir ~/.ssh; ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519
clusterctl certs init --name prod
for each in master:m1 worker:w1 worker:w2 operator:admin; do
    clusterctl certs issue --role ${each%:*} --id ${each#*:}
done
"""
DEFAULT_POOL_TASK = """
@app.task
async def ping() -> None:
    pass
"""
"""Gives w1 a pool to serve. The example's only one, gpt, is left to the autoscaled instances."""
CHAT = """clusterctl tasks submit chat --user ann --args '{"message": "hi"}' --wait"""


def log_in(host: Host, exports: str = "") -> Terminal:
    """Return a terminal in a directory that has my_agent.py, with our commands and the variables of a script."""
    host.run("mkdir -p /srv/app /home/operator")
    (host.root / "srv/app/my_agent.py").write_text(EXAMPLE_APP + DEFAULT_POOL_TASK)
    host.directory = "/srv/app"
    host.environment = {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
    host.environment |= {"HOME": "/home/operator", "PATH": f"{search_path()}:{SYSTEM_PATH}"}
    host.environment = dict(each.split("=", 1) for each in host.run(f"{exports}\nenv -0").split("\0")[:-1])
    return Terminal(host.prefix)


@pytest.fixture(params=["first", "second"])
def repetition() -> None:
    """Run a test again on the same cluster."""


@pytest.fixture(scope="module")
def operator(network: Network) -> Iterator[Terminal]:
    """A terminal on 10.0.0.1, where the samples have started the master of `prod` for the second time."""
    start = block("deploy/configuration.md", "Without a file")
    channels = re.sub(r"(TOKEN|INTEGRATION|API)_", r"\1", block("operate/monitoring.md", "Get alerted"))
    host = network.add("machine", checkout())
    master = log_in(host, SETTINGS)
    terminal = log_in(host, SETTINGS + "".join(re.findall(r"export .*\n", start)))
    terminal.run(PREPARE)
    with master.running(channels + start):
        terminal.wait_for("clusterctl nodes list")
    with (
        master.running(channels + start),
        terminal.running(
            "CLUSTER__WORKER__GATEWAY_ADDRESS=0.0.0.0:7501 worker-agent --id w1 --app my_agent:app --pool default"
        ),
        terminal.running("WORKER_AGENT_ID=w2 worker-agent"),
    ):
        terminal.run(f"clusterctl wait --wait-timeout {WAIT_S}")
        terminal.wait_for("clusterctl scale instances | tee /tmp/instances; [ $(grep -cw ready /tmp/instances) = 2 ]")
        yield terminal


@pytest.fixture(scope="module")
def new_machine(network: Network, operator: Terminal) -> Terminal:
    return log_in(network.add("new", checkout()))


def test_the_master_has_the_alert_channels(operator: Terminal) -> None:
    """The services themselves are out of reach."""
    assert set(re.findall(r"\w+", operator.run("clusterctl alerts list -o yaml"))) >= {"slack", "email", "pagerduty"}


@twice
def test_rolling_a_pool(operator: Terminal) -> None:
    """The output is the page's, except for ids and versions."""
    command, shown = block("deploy/deploying.md", "Roll a pool").removeprefix("$ ").split("\n", 1)
    printed = operator.run(f"echo 'edited = True' >> my_agent.py; {command} 2>&1")
    assert re.fullmatch(re.sub(r"[\da-f]{10}", ".{10}", shown), printed), printed


@twice
def test_rotating_the_ca(operator: Terminal) -> None:
    """Tasks run under the new CA."""
    read = "cat /etc/coordinator/certificates/authority.crt"
    old = operator.run(read)
    operator.run(block("secure/trust.md", "Rotating the CA") + CHAT)
    assert old not in operator.run(read)


@twice
def test_calling_a_gateway_over_tls(operator: Terminal) -> None:
    """curl accepts the gateway's certificate."""
    assert operator.run("cd /etc/coordinator\n" + block("deploy/proxy.md", "TLS").replace("curl", "curl --fail"))


@twice
def test_configuring_each_proxy(operator: Terminal) -> None:
    """Each proxy already runs without our configuration, and then reaches a gateway."""
    nginx, haproxy, traefik = block("deploy/proxy.md", "Keep it up to date").splitlines()
    operator.run("rm -f /etc/nginx/conf.d/agents.conf; nginx >&2; systemctl start haproxy; : > agents.yml")
    operator.run(
        "cat /etc/coordinator/certificates/master-m1.{crt,key} | install -D /dev/stdin /etc/ssl/private/site.pem"
    )
    options = "--entrypoints.agents.address=:8081 --providers.file.filename=$PWD/agents.yml --log.level=INFO"
    with operator.running(f"{require_program(TRAEFIK)} {options}", until="Starting provider"):
        for command, port in ((nginx, 8443), (haproxy, 443), (traefik, 8081)):
            with operator.running(command, until="updated"):
                operator.wait_for(f"curl -kfsS https://127.0.0.1:{port}/health")
    operator.run("pgrep -u haproxy haproxy")
    # This request passes through a relay's socket file, which HAProxy must reach after giving up root.
    operator.wait_for("curl -ksS https://127.0.0.1/v1/tasks/unknown | grep Unauthenticated")
    operator.run("nginx -s stop")


@twice
def test_encrypting_a_backup(operator: Terminal) -> None:
    """age itself decrypts it with the other key."""
    operator.run(block("operate/recovery.md", "Encrypt it"))
    operator.run("age -d -i ~/.ssh/id_ed25519 ~/state.backup > plain; clusterctl backup verify plain")


@twice
def test_a_separate_account(operator: Terminal) -> None:
    """The instance registers its app."""
    with operator.running(block("secure/trust.md", "Use a separate account"), until="app1"):
        operator.wait_for("clusterctl pools show gpt | grep app1")
        operator.run("pgrep -u fleet-app")


@twice
def test_joining(operator: Terminal, new_machine: Terminal) -> None:
    """A machine without keys or configuration gets shards."""
    create, join = block("deploy/by-hand.md", "Add a worker with a token").splitlines()
    with new_machine.running(join.replace("...", operator.run(create).strip()), until="w4"):
        operator.wait_for("clusterctl pools show gpt | grep w4")
        operator.run(f"clusterctl wait --wait-timeout {WAIT_S}; {CHAT}")


@twice
def test_simulating_the_recorded_load(operator: Terminal) -> None:
    """It comes last, because a trace needs two minutes."""
    rows = "clusterctl metrics query busy_slots --pool gpt --since 7d --csv | grep -c ',[0-9]'"
    operator.wait_for(f"[ $({rows}) -ge 2 ]", 120 + WAIT_S)
    assert "hpa" in operator.run(block("scale/autoscaling.md", "Simulation") + "rm load.png")


def one_shard(config: ClusterConfig) -> ClusterConfig:
    return replace(config, placement=replace(config.placement, shards=1))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with Cluster(tmp_path, masters=1, workers=2, change=one_shard) as running:
        running.start()
        running.wait_ready()
        yield running


def test_importing_jobs(cluster: LocalCluster, network: Network, kubernetes_api: KubernetesApi) -> None:
    """The cluster accepts the jobs of a real crontab and API server."""
    shared = [Volume(each, str(each)) for each in (cluster.directory, kubernetes_api.kubeconfig.parent)]
    variables = f"CLUSTER_CONFIG={cluster.config_path} KUBECONFIG={kubernetes_api.kubeconfig}"
    host = network.add("workstation", [*checkout(), *shared], uses_loopback=True)
    terminal = log_in(host, f"export {variables} PATH={require_program(KUBECTL).parent}:$PATH")
    terminal.run("""
        echo '0 4 * * * echo rotate' | crontab -
        kubectl create cronjob report --image busybox --schedule '0 5 * * *' -- echo report
        echo 'jobs: [{id: nightly, schedule: 30 2 * * *, command: [echo]}]' > jobs.yaml; clusterctl cron apply jobs.yaml
    """)
    for _ in range(2):
        terminal.run(block("operate/cron.md", "Move a crontab"))
        terminal.run(block("operate/cron.md", "Kubernetes CronJobs"))
        terminal.run(block("operate/cron.md", "Run past times"))
        assert len(cluster.client().cron.list().jobs) == 3
        assert terminal.run("clusterctl cron history nightly").count("succeeded") >= 3


def test_recovering_a_lost_shard(cluster: LocalCluster) -> None:
    """w2 misses a write, and then w1 loses its disk."""
    client = cluster.client()
    terminal = Terminal.local(cluster.directory, CLUSTER_CONFIG=cluster.config_path, PATH=search_path())
    for value in (b"first", b"second"):
        client.state.put("ann", "name", value)
        cluster.kill("w2")
        client.state.put("ann", "name", b"lost")
        cluster.kill("w1")
        shutil.rmtree(cluster.directory / "data" / "w1")
        cluster.start(["w1", "w2"])
        # Until then, the status shows the copies that w2 listed before it was killed.
        wait_until(lambda: client.nodes.list(node_id="w2").nodes[0].connected, "w2 has a new session")
        wait_until(lambda: re.search("is lost.*w2 at", " ".join(client.status().problems)), "w2 has the only copy")
        terminal.run(block("operate/recovery.md", "Lost and outdated disks").replace(" 17 ", " 1 "))
        assert client.state.get_many("ann", ["name"])["name"].value == value
        cluster.wait_ready()
