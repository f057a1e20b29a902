"""A machine with Debian 12's Docker, and the images of the guide. Docker's layers stay in the cache."""

from __future__ import annotations

from tests.integration.tools.deploy.hosts import INSTALL_S, Host, Network, Volume, checkout, debian_tree
from tests.integration.tools.deploy.sandbox import APP
from tests.support.samples import blocks
from tools.dev.environment import ROOT

BASE_IMAGE = "python:3.14-slim-bookworm"
"""The tests use no registry, so a Debian 12 that has only Python, and no compiler, gets this name."""
STAND_INS = ROOT / "tests/integration/tools/deploy/stand_ins.Dockerfile"
_START = """
systemctl start docker
docker ps -aq | xargs -r docker rm -f
docker network prune -f; docker volume prune -f; docker image prune -f --filter until=2h
"""


def add_docker_host(network: Network) -> Host:
    """Boot a machine with no containers or volumes, and build `fleet-coordinator` and `my-agent` on it."""
    (layers := debian_tree() / "docker").mkdir(exist_ok=True)
    host = network.add("docker", [*checkout(), Volume(layers, "/var/lib/docker")])
    host.directory = str(ROOT)
    host.run(_START)
    # The CAs are needed where the package index has a private one.
    settings = "-c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin PIP_CERT=/etc/ssl/certs/ca-certificates.crt'"
    host.run(f"docker inspect {BASE_IMAGE} || docker import {settings} {layers.parent}/python.tar {BASE_IMAGE}")
    build, dockerfile = blocks("deploy/containers.md", "Images")
    host.write("/srv/app/Dockerfile", dockerfile)
    host.write("/srv/app/my_agent.py", APP.read_text())
    with host.online():
        host.run(f"{build}\ndocker build -t my-agent /srv/app", timeout_s=INSTALL_S)
    return host
