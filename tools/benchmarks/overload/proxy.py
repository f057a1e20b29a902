"""Put HAProxy or nginx in front of our cluster, as `clusterctl lb` configures it. It runs on the clients' core."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.local.daemons import program
from tools.benchmarks.overload.servers import Server, wait_for_answers
from tools.benchmarks.turn.benchmark import scratch
from tools.dev.debian_package import HAPROXY, NGINX, install
from tools.dev.proxies import write_nginx_main

PORT = 7443
CRITICAL_HEADER = "X-Critical: true\r\n"
"""The proxy sends such a request to the entrance. The configuration of an older checkout ignores it."""
PACKAGES = {"haproxy": HAPROXY, "nginx": NGINX}
ARGUMENTS = {"haproxy": ["-db", "-f", "agents.conf"], "nginx": ["-e", "stderr", "-p", ".", "-c", "nginx.conf"]}
NGINX_CONNECTIONS_MAX = 8_192


@asynccontextmanager
async def behind_proxy(name: str, server: Server) -> AsyncIterator[Server]:
    """Yield a server whose endpoint is the proxy's, once it answers turns. Raises PackageError or TurnError."""
    package = PACKAGES[name]
    executable = await asyncio.to_thread(install, package)
    with scratch() as directory:
        await asyncio.to_thread(_configure, name, server, directory)
        process = await asyncio.create_subprocess_exec(  # noqa: TID251 - this is not a daemon.
            executable,
            *ARGUMENTS[name],
            cwd=directory,
            # The machine's OpenSSL settings may prefer a curve that costs five times as much as the clients' own.
            env={**os.environ, **package.environment, "OPENSSL_CONF": os.devnull},
            start_new_session=True,
        )
        try:
            endpoint = server.endpoint._replace(port=PORT)
            proxied = replace(server, endpoint=endpoint, entrance=endpoint._replace(headers=CRITICAL_HEADER))
            await wait_for_answers(proxied, count=3)
            yield proxied
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


def _configure(name: str, server: Server, directory: Path) -> None:
    assert server.installation is not None
    cluster = server.installation.directory
    site = leaf_files(cluster / "certificates", Role.MASTER, "m1")
    pem = directory / "site.pem"
    pem.write_bytes(site.certificate.read_bytes() + site.key.read_bytes())
    command = [str(program("clusterctl")), "--config", str(cluster / "cluster.toml"), "lb", "render", name]
    command += ["--listen", f"{server.endpoint.host}:{PORT}", "--certificate", str(pem)]
    variables = {**os.environ, "PYTHONPATH": str(server.installation.source)}
    (directory / "agents.conf").write_bytes(subprocess.check_output(command, env=variables))
    write_nginx_main(directory, connections_max=NGINX_CONNECTIONS_MAX)
