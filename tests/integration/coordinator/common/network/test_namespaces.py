"""A master and its workers on two machines, each a network namespace with its own hosts file."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from coordinator.common.config.loader import load
from coordinator.common.tls.provision import ensure_cluster
from coordinator.local.daemons import program
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.full

# The PID namespace ends every process when the script exits.
UNSHARE = ["unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child"]
CONFIG = """
placement.shards = 2
masters.m1 = { grpc_address = "alpha:7101", peer_address = "alpha:7151", http_address = "alpha:7201" }
"""
SCRIPT = """
mount -t tmpfs none /run
ip netns add beta
ip link add eth0 type veth peer name eth0 netns beta
ip address add 10.9.0.1/24 dev eth0; ip link set eth0 up; ip link set lo up
ip -n beta address add 10.9.0.2/24 dev eth0; ip -n beta link set eth0 up; ip -n beta link set lo up
echo 127.0.1.1 alpha > alpha.hosts; echo 10.9.0.1 alpha > beta.hosts
mount --bind alpha.hosts /etc/hosts
on_beta() { ip netns exec beta sh -c 'mount --bind beta.hosts /etc/hosts && exec "$@"' sh "$@"; }

! coordinator --id m1 2> master.error
! on_beta env CLUSTER__WORKER__GRPC_ADDRESS=127.0.0.1:7301 worker-agent --id w1 2> worker.error

M=CLUSTER__MASTERS__M1_
env ${M}_GRPC_BIND=0.0.0.0:7101 ${M}_PEER_BIND=0.0.0.0:7151 ${M}_HTTP_BIND=0.0.0.0:7201 coordinator --id m1 &
on_beta worker-agent --id w1 &
until token=$(clusterctl nodes tokens create --role worker); do :; done
on_beta worker-agent --id w2 --join alpha:7201 --token "$token" --dir w2 &
until clusterctl status check | tee check.txt | grep 'all 3 daemons answer'; do :; done
clusterctl nodes list -o json > nodes.json
"""
GATEWAYS = """
ip link set lo up
ip link add eth0 type veth peer name void
ip address add 10.9.0.1/24 dev eth0; ip link set eth0 up; ip link set void up
echo 10.9.0.1 alpha > hosts; mount --bind hosts /etc/hosts

coordinator --id m1 &
export WORKER_AGENT_APP=worker_agent.examples.agent:app CLUSTER__WORKER__GATEWAY_ADDRESS=0.0.0.0:7501
! worker-agent --id w1 2> worker.error
until clusterctl status -o json | grep -E '"cluster_version": ([3-9]|[0-9]{2})'; do :; done
worker-agent --id w2 --join alpha:7201 --token "$(clusterctl nodes tokens create --role worker)" --dir w2 &
gateway="--noproxy * --cacert certificates/authority.crt --connect-to ::10.9.0.1:7501"
set -f
until curl -fsS $gateway https://worker.cluster.coordinator/health; do sleep 0.5; done
"""
SILENT_NAME_SERVER = """
ip link set lo up
# Packets to the name server leave, and nothing comes back.
ip link add eth0 type veth peer name void
ip address add 10.9.0.1/24 dev eth0; ip link set eth0 up; ip link set void up
ip neighbour add 10.9.0.53 lladdr 02:00:00:00:00:53 dev eth0
echo nameserver 10.9.0.53 > resolv.conf; mount --bind resolv.conf /etc/resolv.conf
echo 10.9.0.1 alpha > hosts; mount --bind hosts /etc/hosts

coordinator --id m1 &
worker-agent --id w1 &
until token=$(clusterctl nodes tokens create --role worker); do :; done
worker-agent --id w2 --join alpha:7201 --token "$token" --dir w2 &
until clusterctl status check | grep 'all 3 daemons answer'; do :; done
clusterctl wait
"""


def run_in_namespaces(script: str, directory: Path) -> None:
    """Run a script that must succeed, with the configuration and certificates of a master and a worker."""
    if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.call([*UNSHARE, "true"]):
        pytest.skip("needs iproute2 and user namespaces")
    path = directory / "other-name.toml"
    path.write_text(CONFIG, encoding="utf-8")
    ensure_cluster(directory / "certificates", load(path), ["w1"])
    variables = {"CLUSTER_CONFIG": str(path), "PATH": f"{program('clusterctl').parent}:{os.environ['PATH']}"}
    subprocess.run(
        [*UNSHARE, "sh", "-ec", script], cwd=directory, env=os.environ | variables, check=True, timeout=WAIT_S
    )


def test_the_hosts_file_is_enough_while_the_name_server_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A configured worker, a joining one and clusterctl all reach the master by its name."""
    monkeypatch.delenv("GRPC_DNS_RESOLVER", raising=False)  # This process has set it.
    run_in_namespaces(SILENT_NAME_SERVER, tmp_path)


def test_no_gateway_takes_tokens_unencrypted_unless_the_operator_says_so(tmp_path: Path) -> None:
    """The file does not set gateway_tls. A worker that reads it is refused, and one that joins gets TLS."""
    run_in_namespaces(GATEWAYS, tmp_path)
    assert b"gateway_tls is not set" in (tmp_path / "worker.error").read_bytes()


def test_daemons_do_not_advertise_loopback_to_other_machines(tmp_path: Path) -> None:
    """Loopback mistakes are explained. Default and joined workers are reachable. $CLUSTER_CONFIG names the file."""
    run_in_namespaces(SCRIPT, tmp_path)
    assert b"resolves to the loopback address 127.0.1.1" in (tmp_path / "master.error").read_bytes()
    assert b"is a loopback address, but a master is at alpha:7101" in (tmp_path / "worker.error").read_bytes()
    nodes = json.loads((tmp_path / "nodes.json").read_bytes())["nodes"]
    assert [view["node"]["grpc_address"].partition(":")[0] for view in nodes] == ["10.9.0.2"] * 2
