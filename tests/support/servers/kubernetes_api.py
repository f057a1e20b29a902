"""A real kube-apiserver with etcd and RBAC. It has no controllers or kubelets, so pods stay Pending."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import requests
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from coordinator.local.daemons import last_line
from coordinator.local.ports import free_ports
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.raft.etcd import ETCD
from tools.dev.conda_package import CondaPackage

API_SERVER = CondaPackage("kubernetes-server", "1.34", "kube-apiserver")


class KubernetesApi:
    """An administrator's access to the server."""

    def __init__(self, directory: Path, port: int) -> None:
        self._directory = directory
        self._ca = str(directory / "apiserver.crt")
        self.url = f"https://127.0.0.1:{port}"
        self.token = secrets.token_hex()
        self.kubeconfig = self._write_kubeconfig("admin", "default", self.token)

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Return the decoded response. PATCH takes a merge patch. Raises OSError."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        with requests.Session() as session:
            session.trust_env = False
            session.headers.update({"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"})
            response = session.request(method, self.url + path, json=body, verify=self._ca, timeout=WAIT_S)
        if not response.ok:
            raise OSError(f"{method} {path}: {response.text}")
        return response.json() if "json" in response.headers["Content-Type"] else response.text

    def create_namespace(self, name: str) -> None:
        """Create a namespace and the default service account that a controller would add."""
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        self.request("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})

    def service_account_kubeconfig(self, namespace: str, name: str) -> Path:
        """Write a kubeconfig with the permissions of an existing service account."""
        issued = self.request("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token", {"spec": {}})
        return self._write_kubeconfig(name, namespace, issued["status"]["token"])

    def _write_kubeconfig(self, user: str, namespace: str, token: str) -> Path:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": self._ca}}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": user, "namespace": namespace}}],
            "current-context": "test",
        }
        path = self._directory / f"{namespace}-{user}.kubeconfig"
        path.write_text(json.dumps(config))
        return path


@contextmanager
def run_kubernetes_api(directory: Path) -> Iterator[KubernetesApi]:
    """Install and start the servers, and wait until they are ready."""
    etcd, api_server = require_program(ETCD), require_program(API_SERVER)
    port, *etcd_ports = free_ports(3)
    client_url, peer_url = (f"http://127.0.0.1:{each}" for each in etcd_ports)
    api = KubernetesApi(directory, port)
    (directory / "tokens.csv").write_text(f"{api.token},admin,admin,system:masters\n")
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (directory / "accounts.key").write_bytes(pem)
    commands = {
        etcd: f"--listen-client-urls={client_url} --advertise-client-urls={client_url} --listen-peer-urls={peer_url}",
        api_server: f"""
            --etcd-servers={client_url} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --endpoint-reconciler-type=none --cert-dir=. --token-auth-file=tokens.csv --authorization-mode=RBAC
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --service-account-issuer={api.url}
        """,
    }
    with ExitStack() as stack:
        processes = {}
        for program, options in commands.items():
            log = directory / f"{program.name}.log"
            with log.open("wb") as output:
                process = subprocess.Popen([program, *options.split()], cwd=directory, stdout=output, stderr=output)
            processes[log] = stack.enter_context(process)
            stack.callback(process.kill)

        def is_ready() -> bool:
            for log, process in processes.items():
                assert process.poll() is None, last_line(log)
            with suppress(OSError):
                return bool(api.request("GET", "/readyz"))
            return False

        wait_until(is_ready, f"kube-apiserver is ready; see {directory}", 2 * WAIT_S)
        yield api
