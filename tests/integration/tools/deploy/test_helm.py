"""Install the chart on a real Kubernetes node."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.integration.tools.deploy.docker import STAND_INS, add_docker_host
from tests.integration.tools.deploy.hosts import BOOT_S, DEPLOY, INSTALL_S, SYSTEM_PATH, Host, Network
from tests.integration.tools.deploy.load import running_load
from tests.integration.tools.deploy.sandbox import check_sandbox, serve_public_page, tls_gateway
from tests.support.samples import block
from tests.support.servers.kubernetes_api import API_SERVER, KubernetesApi
from tests.support.servers.programs import KUBECTL, require_program
from tools.benchmarks.raft.etcd import ETCD
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import Package

pytestmark = pytest.mark.timeout(3 * INSTALL_S)

HELM = CondaPackage("kubernetes-helm", "4", "helm", accepts_any_version=False)
NODE: list[Package | CondaPackage] = [
    # Pods with user namespaces need a newer containerd and runc than Debian 12 has.
    Package("containerd", "containerd", "2", "forky", "containerd", "--version"),
    CondaPackage("runc", "1.4", "runc", accepts_any_version=False),
    CondaPackage("kubernetes-node", "1.34", "kubelet", accepts_any_version=False),
    CondaPackage("coredns", "1", "coredns", accepts_any_version=False),
    API_SERVER,
    ETCD,
    KUBECTL,
    HELM,
]
ONE_NODE = "antiAffinity=false,masters.resources.requests.cpu=100m,workers.resources.requests.cpu=100m"
UPGRADE = "helm upgrade fleet tools/deploy/helm --reuse-values"
WORKERS = [f"fleet-worker-{number}" for number in range(3)]


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([require_program(HELM), *arguments, DEPLOY / "helm"], capture_output=True, text=True)


@pytest.mark.full
def test_the_chart_is_valid() -> None:
    done = helm("lint", "--strict", "--set=image=agent:1")
    assert done.returncode == 0, done.stdout


@pytest.mark.full
@pytest.mark.parametrize("setting", ["image=", "masters.replicas=2", "workers.replicas=2", "gateway.tls=no"])
def test_unsafe_values_are_refused(setting: str) -> None:
    """The error names the value."""
    done = helm("template", "--set=image=agent:1", f"--set={setting}")
    assert done.returncode
    assert f": {setting.partition('=')[0]} " in done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "tls", "port"), [([], "true", 443), (["--is-upgrade", "--set=gateway.tls=false"], "false", 80)]
)
def test_a_new_release_gets_tls_and_an_old_one_keeps_its_scheme(options: list[str], tls: str, port: int) -> None:
    """The masters have the variable too, and pass it on to the instances."""
    rendered = helm("template", "--set=image=agent:1", *options).stdout
    assert rendered.count(f'CLUSTER__WORKER__GATEWAY_TLS, value: "{tls}"') == 2
    assert f"name: gateway, port: {port}," in rendered


@pytest.mark.full
def test_only_workers_have_the_port_of_the_service_s_critical_entrance() -> None:
    """A stateless instance has no entrance."""
    documents = list(yaml.safe_load_all(helm("template", "--set=image=agent:1", "fleet").stdout))
    by_name = {(each["kind"], each["metadata"]["name"]): each for each in documents}
    worker = by_name["StatefulSet", "fleet-worker"]["spec"]["template"]["spec"]["containers"][0]
    instance = by_name["PodTemplate", "fleet-instance"]["template"]["spec"]["containers"][0]
    port = {"name": "critical", "containerPort": 7551}
    assert port in worker["ports"]
    assert port not in instance["ports"]
    assert by_name["Service", "fleet-gateway"]["spec"]["ports"][1]["targetPort"] == "critical"


@pytest.mark.full
def test_an_upgrade_keeps_the_scheme_or_asks_for_it(kubernetes_api: KubernetesApi) -> None:
    """Each upgrade here starts from the chart's own values, in which gateway.tls is unset."""
    config = "/api/v1/namespaces/default/configmaps/fleet-config"
    values = ["--reset-values", "--set=image=agent:1", "--set=sandbox.allowed=false"]
    upgrade = ["upgrade", "--install", f"--kubeconfig={kubernetes_api.kubeconfig}", *values]

    def scheme_after(*options: str) -> str:
        done = helm(*upgrade, *options, "fleet")
        assert done.returncode == 0, done.stderr
        service = kubernetes_api.request("GET", "/api/v1/namespaces/default/services/fleet-gateway")
        return str(service["spec"]["ports"][0]["appProtocol"])

    assert [scheme_after(), scheme_after()] == ["https", "https"]
    assert [scheme_after("--set=gateway.tls=false"), scheme_after()] == ["http", "http"]
    kubernetes_api.request("PATCH", config, {"data": {"gateway-tls": None}})  # As in a release of 0.2.0.
    assert "--set gateway.tls=false" in helm(*upgrade, "fleet").stderr


@pytest.mark.full
@pytest.mark.parametrize("role", ["master", "worker"])
def test_an_upgrade_stops_no_second_pod(kubernetes_api: KubernetesApi, role: str) -> None:
    """It is refused only if it replaces the pods of a set that is partly ready, and the override works once."""
    namespace = f"degraded-{role}"
    kubernetes_api.create_namespace(namespace)
    upgrade = ["upgrade", "--install", f"--kubeconfig={kubernetes_api.kubeconfig}", "-n", namespace, "--reuse-values"]
    other = "workers" if role == "master" else "masters"

    def refusal(values: str, *, ready: int | None = None) -> str:
        if ready is not None:
            status = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/fleet-{role}/status"
            kubernetes_api.request("PATCH", status, {"status": {"replicas": 3, "readyReplicas": ready}})
        done = helm(*upgrade, f"--set={values}", "fleet")
        return done.stderr if done.returncode else ""

    assert not refusal("image=agent:1,sandbox.allowed=false")
    assert not refusal("image=agent:2", ready=0)
    assert not refusal(f"{other}.resources.limits.memory=8Gi", ready=2)
    error = refusal("image=agent:3")
    assert f"only 2 of 3 pods of fleet-{role} are ready" in error
    assert "--set forceRevision=4 " in error
    assert not refusal("image=agent:3,forceRevision=4")
    assert "--set forceRevision=5 " in refusal("image=agent:4")
    assert not refusal("image=agent:4", ready=3)


@pytest.fixture(scope="module")
def node(network: Network) -> Host:
    """A node on which the guide has installed the chart, twice."""
    programs = [require_program(each) for each in NODE]
    host = add_docker_host(network)
    host.write("/srv/pause/Dockerfile", "FROM" + STAND_INS.read_text().rpartition("FROM")[2])
    host.run("docker build -t pause:1 /srv/pause; docker tag my-agent my-agent:1")
    directories = [str(each.parent) for each in (Path(sys.executable), *programs)]
    host.environment["PATH"] = ":".join([*directories, SYSTEM_PATH])
    host.run(f"source {Path(__file__).with_name('kubernetes.sh')}")
    serve_public_page(host)
    for revision in (1, 2):
        script = block("deploy/containers.md", "Kubernetes").replace("image=REGISTRY/", f"{ONE_NODE},image=")
        assert f"REVISION: {revision}" in host.run(script)
    return host


def check_pods(node: Host) -> None:
    """Run the sandbox's checks through the gateway's Service."""
    token = node.run("kubectl exec fleet-master-0 -- clusterctl tokens create --ttl 1h")
    keys = [f"/data/certificates/worker-{name}.key" for name in WORKERS]
    urls = ["http://fleet-master-0.fleet.svc:7201/health", "http://10.0.0.1:10256/healthz"]
    node.run(f"kubectl exec {WORKERS[0]} -- sh -ec 'test -r {keys[0]}; curl -f {' '.join(urls)}'")
    check_sandbox(tls_gateway(node, "fleet-gateway.fleet.svc:443", token), keys, urls)
    tls_gateway(node, "fleet-gateway.fleet.svc:7551", token).check_entrance()


@pytest.mark.campaign
def test_the_sandbox_works(node: Host) -> None:
    """A worker has only its own key. Only workers need more than the restricted Pod Security Standard allows."""
    check_pods(node)
    find = "find /data -name '*.key' -printf %f"
    assert node.run(f"kubectl exec {WORKERS[0]} -- {find}") == f"worker-{WORKERS[0]}.key"
    assert "not permitted" in node.run("kubectl exec fleet-master-0 -- unshare --user true", 1)
    label = "kubectl label --dry-run=server namespace fleet pod-security.kubernetes.io/enforce=restricted 2>&1"
    assert "fleet-worker-0 (and 2 other pods)" in (warnings := node.run(label))
    assert "fleet-master" not in warnings


@pytest.mark.campaign
def test_an_upgrade_rolls_the_pods_under_load(node: Host) -> None:
    """No request fails. The upgrade adds the seccomp profile, and a fourth instance that the leader starts."""
    assert ": masters.replicas " in node.run(f"{UPGRADE} --set masters.replicas=5", 1)
    budgets = json.loads(node.run("kubectl get poddisruptionbudgets -o json"))["items"]
    assert [each["status"]["expectedPods"] for each in budgets] == [3, 3]
    node.run("install -D tools/deploy/sandbox/seccomp.json /srv/node/kubelet/seccomp/fleet-worker.json")
    profile = {"type": "Localhost", "localhostProfile": "fleet-worker.json"}
    values = {"sandbox": {"seccompProfile": profile}, "config": "[scaling.pools.gpt]\ninstances_min = 4"}
    node.write("/root/values.json", json.dumps(values))
    node.run("kubectl exec fleet-master-0 -- cat /config/cluster.toml > ~/cluster.toml")
    client = ["CLUSTER_CONFIG=/root/cluster.toml", "CLUSTER_CERTIFICATES=/root/prod/certificates"]
    with running_load([*node.prefix, *client, "CLUSTER__CLUSTER__NAME=fleet"]):
        node.run(f"{UPGRADE} -f ~/values.json")
        node.run("kubectl rollout status statefulsets", timeout_s=3 * BOOT_S)
    node.wait_for("kubectl exec fleet-master-0 -- clusterctl scale instances | grep -w ready")
    instance = node.run("kubectl get pods -o name -l app.kubernetes.io/component=instance").split()[0]
    node.run(f"kubectl exec {instance} -- bwrap --unshare-all --ro-bind / / --proc /proc true")
    assert "Seccomp:\t2" in node.run(f"kubectl exec {WORKERS[0]} -- cat /proc/self/status")
    check_pods(node)
