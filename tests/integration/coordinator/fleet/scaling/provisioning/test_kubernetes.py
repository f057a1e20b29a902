"""The Kubernetes provisioner on a real API server, with only the documented permissions."""

from __future__ import annotations

import base64
import secrets
from typing import Any

import pytest

from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.scaling.provisioning.provisioners import kubernetes
from coordinator.fleet.scaling.provisioning.provisioners.interface import (
    PoolScope,
    Provisioner,
    ProvisionerError,
    make_provisioner,
)
from tests.support.servers.kubernetes_api import KubernetesApi
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

PERMISSIONS = {"pods": ["create", "list", "delete"], "secrets": ["create"], "podtemplates": ["get"]}
ENVIRONMENT = {"CLUSTER_JOIN_TOKEN": "hunter2"}


def provisioner(cluster_id: str = "c1", pool: str = "GPT_", **settings: Any) -> Provisioner:
    config = ClusterConfig(provisioner=ProvisionerSettings(kind="kubernetes", **{"image": "agent:1", **settings}))
    return make_provisioner(PoolScope(config, cluster_id, pool))


@pytest.fixture
def namespace(kubernetes_api: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select a new namespace with KUBECONFIG, and return its API path."""
    name = secrets.token_hex(4)
    kubernetes_api.create_namespace(name)
    rbac, named = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{name}", {"metadata": {"name": "master"}}
    rules = [{"apiGroups": [""], "resources": [resource], "verbs": verbs} for resource, verbs in PERMISSIONS.items()]
    binding = {
        "roleRef": {"kind": "Role", "name": "master"},
        "subjects": [{"kind": "ServiceAccount", "name": "default"}],
    }
    kubernetes_api.request("POST", f"{rbac}/roles", {**named, "rules": rules})
    kubernetes_api.request("POST", f"{rbac}/rolebindings", {**named, **binding})
    monkeypatch.setenv("KUBECONFIG", str(kubernetes_api.service_account_kubeconfig(name, "default")))
    wait_until(lambda: provisioner().list() == {}, "the role takes effect")
    return f"/api/v1/namespaces/{name}"


def test_only_the_named_pod_is_removed(namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader finds all pages of its own pods, and none of another pool or cluster."""
    monkeypatch.setattr(kubernetes, "PAGE_PODS", 1)
    for name in "abc":
        provisioner().start(name, ENVIRONMENT)
    provisioner(cluster_id="c2").start("d", ENVIRONMENT)
    provisioner(pool="gpt").start("e", ENVIRONMENT)
    provisioner().stop("b")
    provisioner().stop("b")
    assert provisioner().list() == {"a": "", "c": ""}


def test_template_and_secret(kubernetes_api: KubernetesApi, namespace: str) -> None:
    """The pod keeps the template's settings, and its token is only in a Secret that it owns."""
    container = {"name": "main", "image": "custom:2", "resources": {"limits": {"cpu": "2"}}}
    template = {"metadata": {"labels": {"team": "ai"}}, "spec": {"containers": [container]}}
    kubernetes_api.request("POST", f"{namespace}/podtemplates", {"metadata": {"name": "big"}, "template": template})
    provisioner(pod_template="big", image="").start("a", ENVIRONMENT)
    pod, secret = (kubernetes_api.request("GET", f"{namespace}/{kind}/a") for kind in ("pods", "secrets"))
    [worker] = pod["spec"]["containers"]
    assert (worker["image"], worker["resources"]["limits"]) == ("custom:2", {"cpu": "2"})
    assert (pod["metadata"]["labels"]["team"], pod["spec"]["restartPolicy"]) == ("ai", "Never")
    assert worker["envFrom"] == [{"secretRef": {"name": "a"}}]
    assert "hunter2" not in str(pod)
    assert base64.b64decode(secret["data"]["CLUSTER_JOIN_TOKEN"]) == b"hunter2"
    assert secret["metadata"]["ownerReferences"][0]["uid"] == pod["metadata"]["uid"]


def test_failed_pods_are_reported(kubernetes_api: KubernetesApi, namespace: str) -> None:
    """The statuses that a kubelet writes for a crash, a missing image and an eviction count as exits."""
    statuses = {
        "OOMKilled": {
            "containerStatuses": [{"name": "worker", "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}]
        },
        "ImagePullBackOff": {
            "containerStatuses": [{"name": "worker", "state": {"waiting": {"reason": "ImagePullBackOff"}}}]
        },
        "Evicted": {"phase": "Failed", "reason": "Evicted"},
    }
    for reason, status in statuses.items():
        provisioner().start(reason.lower(), ENVIRONMENT)
        kubernetes_api.request("PATCH", f"{namespace}/pods/{reason.lower()}/status", {"status": status})
        assert reason in provisioner().list()[reason.lower()]


def test_errors_name_their_cause(namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing template, permission or kubeconfig gives one clear error."""
    with pytest.raises(ProvisionerError, match='"absent" not found'):
        provisioner(pod_template="absent").start("a", ENVIRONMENT)
    with pytest.raises(ProvisionerError, match='cannot list resource "pods"'):
        provisioner(namespace="kube-system").list()
    monkeypatch.setenv("KUBECONFIG", "absent")
    with pytest.raises(ProvisionerError, match="set KUBECONFIG"):
        provisioner().list()
