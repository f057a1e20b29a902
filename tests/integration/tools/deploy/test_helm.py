"""Install the chart on a real API server, and run its pods in namespaces in place of a kubelet."""

from __future__ import annotations

import base64
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from coordinator.cli.main import run
from coordinator.common.config.loader import load
from coordinator.features.scaling.provisioning.provisioners.interface import Scope
from coordinator.features.scaling.provisioning.provisioners.kubernetes import KubernetesProvisioner
from tests.integration.tools.deploy.hosts import BOOT_S, Host, Network, Volume
from tests.integration.tools.deploy.image import DEPLOY, apply_image
from tests.integration.tools.deploy.load import running_load
from tests.support.samples import block, read_samples
from tests.support.servers.kubernetes_api import KubernetesApi
from tests.support.servers.programs import KUBECTL, require_program
from tests.support.terminal import Terminal, search_path
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.conda_package import CondaPackage
from tools.dev.environment import ROOT
from tools.docs.site.pages import DOCS

pytestmark = [pytest.mark.full, pytest.mark.timeout(10 * WAIT_S)]

HELM = CondaPackage("kubernetes-helm", "4", "helm")
CORE = "/api/v1/namespaces/prod"
Json = dict[str, Any]


def helm(api: KubernetesApi, *settings: str) -> subprocess.CompletedProcess[str]:
    values = ("image=example.com/agent:1", "config=[placement]\nshards = 12", *settings)
    command = [str(require_program(HELM)), "upgrade", "--install", "fleet", str(DEPLOY / "helm"), "--namespace=prod"]
    variables = {"KUBECONFIG": str(api.kubeconfig), "HOME": str(api.kubeconfig.parent)}
    return subprocess.run([*command, *map("--set={}".format, values)], env=variables, capture_output=True, text=True)


@pytest.fixture(scope="module")
def api(kubernetes_api: KubernetesApi, tmp_path_factory: pytest.TempPathFactory) -> KubernetesApi:
    """A server with the release and its pods, in a namespace that enforces the restricted Pod Security Standard."""
    api, directory = kubernetes_api, tmp_path_factory.mktemp("prod")
    api.create_namespace("prod")
    api.request("PATCH", CORE, {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    assert run(["init", "kubernetes", str(directory)]) == 0
    for secret in yaml.safe_load_all((directory / "secrets.yaml").read_text()):
        api.request("POST", f"{CORE}/secrets", secret)
    done = helm(api)
    assert done.returncode == 0, done.stderr
    for stateful_set in api.request("GET", "/apis/apps/v1/namespaces/prod/statefulsets")["items"]:
        for pod in pods_of(stateful_set):
            api.request("POST", f"{CORE}/pods", pod)
    return api


def pods_of(stateful_set: Json) -> Iterator[Json]:
    spec, template = stateful_set["spec"], stateful_set["spec"]["template"]
    for number in range(spec["replicas"]):
        name = f"{stateful_set['metadata']['name']}-{number}"
        labels = template["metadata"]["labels"] | {"statefulset.kubernetes.io/pod-name": name}
        claims = [
            {"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": name}}
            for claim in spec["volumeClaimTemplates"]
        ]
        volumes = template["spec"]["volumes"] + claims
        yield {"metadata": {"name": name, "labels": labels}, "spec": template["spec"] | {"volumes": volumes}}


def select(api: KubernetesApi, labels: dict[str, str]) -> list[str]:
    pods = api.request("GET", f"{CORE}/pods?labelSelector={','.join(map('='.join, labels.items()))}")["items"]
    return [pod["metadata"]["name"] for pod in pods]


class Pod:
    """Runs one pod from its specification on the API server."""

    def __init__(self, api: KubernetesApi, network: Network, name: str) -> None:
        self._api, self._network, self._name = api, network, name
        self._spec = api.request("GET", f"{CORE}/pods/{name}")["spec"]
        (self._container,) = self._spec["containers"]
        self.dns_name = f"{name}.prod.svc"

    def start(self) -> None:
        for container in self._spec.get("initContainers", []):
            host = self._create(container)
            host.run(container["command"])
            host.close()
        self.host = self._create(self._container)
        self.host.start(self._container["command"])

    def stop(self) -> None:
        if hooks := self._container.get("lifecycle"):
            self.host.run(hooks["preStop"]["exec"]["command"])
        self.host.stop(self._spec["terminationGracePeriodSeconds"])

    def passes(self, probe: str) -> bool:
        self.host.check_running()
        get = self._container[f"{probe}Probe"]["httpGet"]
        (port,) = (each["containerPort"] for each in self._container["ports"] if each["name"] == get["port"])
        return self._network.request(self.dns_name, port, get["path"])[0] == 200

    def wait(self, probe: str) -> None:
        wait_until(lambda: self.passes(probe), f"{self._name} passes its {probe} probe", BOOT_S)

    def _create(self, container: Json) -> Host:
        mounts = [each for each in container["volumeMounts"] if each["mountPath"] in ("/data", "/config", "/seed")]
        volumes = [Volume(self._fill(each["name"]), each["mountPath"], each.get("readOnly", False)) for each in mounts]
        environment: dict[str, str] = {}
        for source in container.get("envFrom", []):
            environment |= self._read_secret(source["secretRef"]["name"])
        fields = {"metadata.name": self._name}
        for each in container["env"]:
            environment[each["name"]] = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        host = self._network.add(self.dns_name, volumes)
        apply_image(host, environment, str(self._spec["securityContext"]["runAsUser"]))
        return host

    def _fill(self, name: str) -> Path:
        (volume,) = (each for each in self._spec["volumes"] if each["name"] == name)
        (directory := self._network.directory / self._name / name).mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, self._spec["securityContext"]["fsGroup"])
        directory.chmod(0o2775)
        files = self._read_secret(volume["secret"]["secretName"]) if "secret" in volume else {}
        if "configMap" in volume:
            files = self._api.request("GET", f"{CORE}/configmaps/{volume['configMap']['name']}")["data"]
        for file, text in files.items():
            (directory / file).write_text(text)
        return directory

    def _read_secret(self, name: str) -> dict[str, str]:
        data = self._api.request("GET", f"{CORE}/secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}


@pytest.mark.parametrize("setting", ["image=", "masters.replicas=2", "masters.replicas=5", "workers.replicas=2"])
def test_unsafe_values_are_refused(api: KubernetesApi, setting: str) -> None:
    """The upgrade fails and names the value."""
    done = helm(api, setting)
    assert done.returncode
    assert f": {setting.partition('=')[0]} " in done.stderr


@pytest.mark.campaign
def test_the_guide_installs_the_chart(kubernetes_api: KubernetesApi, tmp_path: Path) -> None:
    """The commands can be repeated. Without nodes, the wait for the pods can only find its StatefulSet."""
    path = search_path(require_program(KUBECTL), require_program(HELM))
    terminal = Terminal.local(ROOT, HOME=tmp_path, KUBECONFIG=kubernetes_api.kubeconfig, PATH=path)
    for revision in (1, 2):
        assert f"REVISION: {revision}" in terminal.run(block("deploy/containers.md", "Kubernetes"))
    rollout, _ = read_samples(DOCS / "deploy/containers.md")[-1].code.splitlines()
    assert "Waiting" in terminal.run(f"{rollout} --watch=false")


def test_services_and_budgets_select_their_pods(api: KubernetesApi) -> None:
    """Each master has its own Service, the gateway has the workers, and each role has a disruption budget."""
    masters, workers = ([f"fleet-{role}-{number}" for number in range(3)] for role in ("master", "worker"))
    for name, pods in {"fleet-gateway": workers, **{master: [master] for master in masters}}.items():
        assert select(api, api.request("GET", f"{CORE}/services/{name}")["spec"]["selector"]) == pods
    budgets = api.request("GET", "/apis/policy/v1/namespaces/prod/poddisruptionbudgets")["items"]
    assert [select(api, each["spec"]["selector"]["matchLabels"]) for each in budgets] == [masters, workers]


def test_the_pods_form_a_cluster_and_roll(
    api: KubernetesApi, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probes pace a rolling restart in which no request fails, and a pod from the PodTemplate joins."""
    masters, workers = ([Pod(api, network, f"fleet-{role}-{n}") for n in range(3)] for role in ("master", "worker"))
    for pod in masters:
        network.allocate(pod.dns_name)
    for pod in (masters[0], workers[0]):
        pod.start()
    for pod in (masters[0], workers[0]):  # Without a quorum, pods must wait and not be restarted.
        pod.wait("liveness")
        assert not pod.passes("readiness")
    for pod in masters[1:] + workers[1:]:
        pod.start()
    for pod in masters + workers:
        pod.wait("readiness")
    admin = masters[0].host
    admin.run("clusterctl wait --wait-timeout 90")
    assert workers[0].host.run("find /data -name '*.key' ! -name cache.key -printf %f") == "worker-fleet-worker-0.key"

    with running_load(admin.prefix) as wait_for_progress:
        for pod in (masters[2], workers[2], workers[1]):
            pod.stop()
            wait_for_progress()
            if pod in workers:
                network.allocate(pod.dns_name)
            pod.start()
            pod.wait("readiness")
            if pod in workers:
                assert "shards_short_of_replicas 0" in network.request(admin.name, 7201, "/metrics")[1]

    # The subnet cannot reach the API server, so the provisioner runs here, with the master's settings and account.
    for name, value in admin.environment.items():
        if name.startswith("CLUSTER__"):
            monkeypatch.setenv(name, value)
    monkeypatch.setenv("KUBECONFIG", str(api.service_account_kubeconfig("prod", "fleet-master")))
    config = load(admin.root / "config" / "cluster.toml")
    assert (config.placement.replicas, config.state.min_in_sync, config.provisioner.kind) == (3, 2, "kubernetes")
    provisioner = KubernetesProvisioner(Scope(config, "cluster", "gpt"))
    token = admin.run("clusterctl join-tokens create").strip()
    options = {"ID": "gpt-1", "JOIN": config.masters[0].http_address, "TOKEN": token, "STATELESS": "1", "POOL": "gpt"}
    provisioner.start("gpt-1", {f"WORKER_AGENT_{name}": value for name, value in options.items()})
    instance = Pod(api, network, "gpt-1")
    instance.start()
    instance.wait("readiness")
    assert provisioner.list() == {"gpt-1": ""}
    provisioner.stop("gpt-1")
    assert not provisioner.list()
