"""Run instances as Kubernetes pods.

The pods have no controller. A Deployment or StatefulSet chooses for itself which pod to remove, and gives every pod the
same credentials. Each pod's variables are in a Secret that the pod owns, so Kubernetes deletes the two together.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from coordinator.common.model.extras import requires_extra
from coordinator.fleet.scaling.provisioning.provisioners.interface import CALL_TIMEOUT_S, PoolScope, ProvisionerError

NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
PAGE_PODS = 100
"""The page size for listing pods. Decoding a response holds the GIL, so a large one would stall Raft."""
FATAL_WAITS = ("ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")

Json = dict[str, Any]


class KubernetesProvisioner:
    """Runs instances as pods. Uses $KUBECONFIG, the master's service account, or ~/.kube/config, in that order."""

    def __init__(self, scope: PoolScope) -> None:
        self._scope = scope

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        with self._connect() as call:
            template: Json = {"spec": {"containers": [{"name": "worker"}], "automountServiceAccountToken": False}}
            if name := self._scope.settings.pod_template:
                template = call("GET", f"podtemplates/{name}")["template"]
            pod = call("POST", "pods", self._build_pod(template, instance_id, environment))
            owner = {"apiVersion": "v1", "kind": "Pod", "name": instance_id, "uid": pod["metadata"]["uid"]}
            metadata = {"name": instance_id, "labels": self._scope.labels, "ownerReferences": [owner]}
            secret = {"metadata": metadata, "stringData": dict(environment), "immutable": True}
            call("POST", "secrets", secret)

    def stop(self, instance_id: str) -> None:
        with self._connect(ignore=HTTPStatus.NOT_FOUND) as call:
            call("DELETE", f"pods/{instance_id}")

    def list(self) -> Mapping[str, str]:
        selector = ",".join(f"{name}={value}" for name, value in self._scope.labels.items())
        found: dict[str, str] = {}
        with self._connect() as call:
            options = {"label_selector": selector, "limit": PAGE_PODS}
            while True:
                page = call("GET", "pods", **options)
                found |= {pod["metadata"]["name"]: _exit_reason(pod) for pod in page["items"]}
                if not page["metadata"].get("continue"):
                    return found
                options["_continue"] = page["metadata"]["continue"]

    def _build_pod(self, template: Json, name: str, environment: Mapping[str, str]) -> Json:
        metadata, spec = template.get("metadata", {}), template["spec"]
        grace_s = max(spec.get("terminationGracePeriodSeconds", 0), self._scope.stop_timeout_s)
        spec |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": grace_s}
        worker = spec["containers"][0]
        worker["image"] = self._scope.settings.image or worker["image"]
        if "args" not in worker:
            worker.setdefault("command", ["worker-agent"])
        worker["env"] = [variable for variable in worker.get("env", []) if variable["name"] not in environment]
        worker.setdefault("envFrom", []).append({"secretRef": {"name": name}})
        labels = metadata.get("labels", {}) | self._scope.labels
        return {"metadata": metadata | {"name": name, "labels": labels}, "spec": spec}

    @contextmanager
    def _connect(self, ignore: int = -1) -> Iterator[Callable[..., Json]]:
        """Yield `_call` for the namespace. Credentials are read each time, because Kubernetes rotates them."""
        with requires_extra("kubernetes", "the Kubernetes provisioner"):
            from kubernetes import client, config, dynamic
            from urllib3.exceptions import HTTPError
        settings, path = client.Configuration(), os.environ.get("KUBECONFIG")
        settings.retries = 0
        try:
            if not path and NAMESPACE_FILE.exists():
                config.load_incluster_config(settings)
                namespace = NAMESPACE_FILE.read_text().strip()
            else:
                config.load_kube_config(path, client_configuration=settings, persist_config=False)
                namespace = config.list_kube_config_contexts(path)[1]["context"].get("namespace", "default")
            with client.ApiClient(settings) as connection, connection.rest_client.pool_manager:
                # Importing the typed CoreV1Api would cost the master 80 MiB and over a second of CPU time.
                api = dynamic.DynamicClient(connection, discoverer=lambda *_: None)
                yield partial(_call, api, self._scope.settings.namespace or namespace)
        except config.ConfigException:
            raise ProvisionerError("no usable Kubernetes credentials; set KUBECONFIG or run in a pod") from None
        except client.ApiException as error:
            if error.status != ignore:
                raise ProvisionerError(f"Kubernetes returned HTTP {error.status}: {_error_message(error)}") from None
        except HTTPError:
            raise ProvisionerError(f"cannot reach Kubernetes at {settings.host}; check the address and CA") from None


def _call(api: Any, namespace: str, method: str, path: str, body: Json | None = None, **options: object) -> Json:
    """Send a request for a core resource, and return the decoded response."""
    path = f"/api/v1/namespaces/{namespace}/{path}"
    response = api.request(method, path, body, serialize=False, _request_timeout=int(CALL_TIMEOUT_S), **options)
    return dict(json.loads(response.data))


def _error_message(error: Any) -> str:
    try:
        return str(json.loads(error.body)["message"])
    except ValueError, TypeError, KeyError:
        return str(error.reason)


def _exit_reason(pod: Json) -> str:
    status, worker = pod["status"], pod["spec"]["containers"][0]["name"]
    # A sidecar keeps the pod running after the worker has exited.
    state: Json = next((each["state"] for each in status.get("containerStatuses", []) if each["name"] == worker), {})
    if ended := state.get("terminated"):
        return f"exited with status {ended['exitCode']} ({ended.get('reason', 'no reason given')})"
    if (reason := state.get("waiting", {}).get("reason")) in FATAL_WAITS:
        return f"cannot pull the image ({reason})"
    if status.get("phase") in ("Failed", "Succeeded"):
        return f"the pod has ended ({status.get('reason', status['phase'])})"
    return ""
