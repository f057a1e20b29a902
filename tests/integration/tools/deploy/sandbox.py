"""What the sandbox must allow and prevent on every platform."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from typing import Any

from tests.integration.tools.deploy.hosts import Host
from tools.dev.environment import ROOT

APP = ROOT / "tests" / "support" / "apps" / "deployed.py"
PUBLIC_ADDRESS = "11.0.0.1"
"""The proxy treats it as public. It exists only on the test's machines."""


class Gateway:
    """Calls the tasks of APP over HTTP, from a host."""

    def __init__(self, host: Host, url: str, token: str, *, curl_options: str = "") -> None:
        self.host = host
        self.url = url
        self.curl = f"curl -sS --fail-with-body {curl_options} -H 'Authorization: Bearer {token.strip()}'"

    def call(self, task: str, **arguments: object) -> Any:
        """Run a task as ann and return its result."""
        url, body = f"{self.url}/v1/tasks/{task}?user=ann&wait_s=45", shlex.quote(json.dumps(arguments))
        reply = json.loads(self.host.run(f"{self.curl} '{url}' -d {body}"))
        assert "result" in reply, reply
        return reply["result"]

    def check_entrance(self) -> None:
        """Check that a critical request reaches an entrance, which takes only P0."""
        post = f"{self.curl} -H 'X-Critical: true' -d '{{}}' '{self.url}/v1/tasks/urgent?user=ann&wait_s=45&priority="
        assert json.loads(self.host.run(f"{post}P0'"))["result"] == 42
        assert "critical entrance" in self.host.run(f"{post}P2' || true")


def tls_gateway(host: Host, address: str, token: str) -> Gateway:
    """Return the gateway at `host:port` of the cluster `fleet`, whose CA `clusterctl init` has put into ~/prod."""
    options = f"--cacert ~/prod/certificates/authority.crt --connect-to ::{address}"
    return Gateway(host, "https://worker.fleet.coordinator", token, curl_options=options)


def serve_public_page(host: Host) -> None:
    """Serve one page at PUBLIC_ADDRESS on a host, to its containers, and to hosts with a route to it."""
    host.write("/srv/public/index.html", "a public page")
    host.run(f"ip address add {PUBLIC_ADDRESS} dev lo; systemd-run python3 -m http.server -d /srv/public 8000")
    host.wait_for(f"curl -f {PUBLIC_ADDRESS}:8000")


def check_sandbox(gateway: Gateway, keys: Sequence[str], private_urls: Sequence[str]) -> None:
    """Check a deployment. Its memory limit must be 1 GiB.

    Args:
        keys: The path of every worker's key.
        private_urls: Pages that the workers themselves can fetch.
    """
    landlock_version, readable = gateway.call("read_in_handler", paths=[*keys, "/etc/passwd"])
    assert landlock_version > 0
    assert readable == ["/etc/passwd"]

    def shell(script: str) -> tuple[int, str]:
        status, output = gateway.call("shell", script=script)
        return status, output

    fetch = f"curl -fsS {PUBLIC_ADDRESS}:8000"
    assert shell(f"printf '#!/bin/sh\\n{fetch}' > fetch; chmod +x fetch; ./fetch") == (0, "a public page")
    assert shell("./fetch; test -e /proc/self/exe") == (0, "a public page")
    assert shell(f"cat {' '.join(keys)}")[1].count("No such file") == len(keys)
    for url in private_urls:
        assert "error: 403" in shell(f"curl -fsS --noproxy '' {url}")[1]
        assert shell(f"curl -fsS --noproxy '*' {url}")[0] in (6, 7)  # No such name, or no connection.
    assert shell("python3 -c 'import time; kept = b\"x\" * (1200 << 20); time.sleep(30)'")[0] in (128 + 9, -9)
