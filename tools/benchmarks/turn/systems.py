"""Install, start and call the systems of `tools/bench turn`. Leaving a testbed stops its system cleanly."""

from __future__ import annotations

import asyncio
import json
import os
import platform
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.ports import free_ports
from tools.benchmarks.result import OURS
from tools.benchmarks.tasks.systems import Command, Testbed
from tools.benchmarks.turn.work import CLIENTS, SLOW_USERS, SLOW_VARIABLE
from tools.dev import conda_package
from tools.dev.environment import InstallError, cache_directory, create_once, run
from tools.dev.models import environment_with

RESTATE_VERSION = "1.8.1"
RESTATE_SDK = "restate-sdk==1.5.5"
DBOS = "dbos==3.9.0"
TEMPORAL = conda_package.CondaPackage("temporalio-cli", "1.7.0", "temporal")
TEMPORAL_SDK = "temporalio==1.39.0"
GRANIAN = "granian==3.0.0"
APPS = "tools.benchmarks.turn"
NODES = 3
COPIES = 2
SHARDS = 6
START_TIMEOUT_S = 60

TurnFunction = Callable[[int, str, int | None], Awaitable[Any]]
"""Run a turn, given the node to call (any integer), the user and the steps, and return the user's count of turns.

With None for the steps, our system runs a task without steps or state.
"""
RunTask = Callable[[int, str, str, object], Awaitable[Any]]
"""Run a task on our system, given the node to call, the user, the task's name and the body, and return its result."""


class TurnError(Exception):
    """A system did not start, or a turn failed."""


async def start_ours(testbed: Testbed, http: aiohttp.ClientSession) -> TurnFunction:
    """Start our system."""
    return turns_of(await start_gateways(testbed, http))


def turns_of(run_task: RunTask) -> TurnFunction:
    """Return the turns of our system."""

    async def turn(node: int, user: str, steps: int | None) -> Any:
        name, arguments = ("bare", {}) if steps is None else ("turn", {"steps": steps})
        return await run_task(node, user, name, json.dumps(arguments))

    return turn


def launch_cluster(testbed: Testbed, package: str = APPS) -> LocalCluster:
    """Start one master, and workers that each have a gateway and a process for the package's `app`."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=SHARDS, replicas=COPIES),
            workers=tuple(replace(each, app=f"{package}.app:app") for each in config.workers),
        )

    cluster = testbed.enter_context(LocalCluster(testbed.directory, masters=1, workers=NODES, change=configure))
    testbed.callback(cluster.stop)
    cluster.start()
    cluster.wait_ready()
    client = cluster.client()
    slots = NODES * (SLOW_USERS // 2 if SLOW_VARIABLE in os.environ else CLIENTS)
    wait_until(lambda: {pool.slots for pool in client.pools.list()} == {slots}, START_TIMEOUT_S, "slots")
    return cluster


async def open_gateways(client: ClusterClient, http: aiohttp.ClientSession) -> tuple[list[str], dict[str, str]]:
    """Return each gateway's URL for tasks, and headers that all of them accept."""
    headers = {"Authorization": f"Bearer {client.tokens.create('bench')}"}
    urls = [f"http://{each.gateway_address}/v1/tasks" for each in client.tasks.catalog().instances.values()]
    for url in urls:
        await when_ready(http.get, url, headers=headers)
    return urls, headers


async def start_gateways(testbed: Testbed, http: aiohttp.ClientSession) -> RunTask:
    """Start our cluster, and call it through its gateways."""
    urls, headers = await open_gateways(launch_cluster(testbed).client(), http)

    async def run_task(node: int, user: str, name: str, body: object) -> Any:
        url = urls[node % NODES]
        task = await call(http.post, f"{url}/{name}?user={user}&attempts_max=1&wait_s=45", data=body, headers=headers)
        while task.get("state") not in ("succeeded", "failed", "cancelled", "expired"):
            task = await call(http.get, f"{url}/{task['id']}?wait_s=45", headers=headers)
        if task["state"] != "succeeded":
            raise TurnError(f"task {task['state']}: {task.get('error')}")
        return task.get("result")

    return run_task


async def launch_restate(testbed: Testbed, http: aiohttp.ClientSession, package: str) -> tuple[list[str], list[Daemon]]:
    """Start the nodes, and a process each for the package's `restate_app`. Return the URLs and the daemons."""
    server, granian = str(_install_restate()), _install_granian(RESTATE_SDK)
    app, app_url = _serve(
        testbed, granian, f"{package}.restate_app", "--interface=asgi", "--http=2", f"--workers={NODES}"
    )
    fabric, admin, ingress = (free_ports(NODES) for _ in range(3))
    nodes = []
    for number in range(NODES):
        config = testbed.directory / f"n{number}.toml"
        config.write_text(f"""
            node-name = "n{number}"
            base-dir = "{testbed.directory}"
            listen-mode = "tcp"
            bind-address = "127.0.0.1:{fabric[number]}"
            advertised-address = "http://127.0.0.1:{fabric[number]}"
            auto-provision = {json.dumps(number == 0)}
            default-num-partitions = {SHARDS}
            default-replication = {COPIES}
            disable-telemetry = true
            log-filter = "warn"
            metadata-client.addresses = {json.dumps([f"http://127.0.0.1:{port}" for port in fabric])}
            admin.bind-address = "127.0.0.1:{admin[number]}"
            ingress.bind-address = "127.0.0.1:{ingress[number]}"
        """)
        nodes.append(Command(config.with_suffix(".log"), server, f"--config-file={config}"))
        testbed.start(f"node {number}", nodes[-1])
    for node in nodes:  # Stop them together, so that no node takes over the partitions of another.
        testbed.callback(node.request_stop)
    await when_ready(http.post, f"http://127.0.0.1:{admin[0]}/deployments", app, *nodes, json={"uri": app_url})
    return [f"http://127.0.0.1:{port}" for port in ingress], [app, *nodes]


async def start_restate(testbed: Testbed, http: aiohttp.ClientSession) -> TurnFunction:
    """Start Restate, and call it through its nodes."""
    urls, daemons = await launch_restate(testbed, http, APPS)
    for url in urls:
        await when_ready(http.post, f"{url}/agent/ready/turn", *daemons, json={"steps": 0})

    async def turn(node: int, user: str, steps: int | None) -> Any:
        return await call(http.post, f"{urls[node % NODES]}/agent/{user}/turn", json={"steps": steps})

    return turn


async def start_dbos(testbed: Testbed, http: aiohttp.ClientSession) -> TurnFunction:
    """Start one PostgreSQL server, which syncs its only copy, and one app process."""
    granian = _install_granian(DBOS)
    os.environ["TURN_BENCH_DATABASE"] = testbed.start_postgres().replace("postgresql:", "postgresql+psycopg:")
    app, url = _serve(testbed, granian, f"{APPS}.dbos_app", "--interface=asginl")
    await when_ready(http.post, f"{url}/ready", app, json={"steps": 0})

    async def turn(node: int, user: str, steps: int | None) -> Any:
        return await call(http.post, f"{url}/{user}", json={"steps": steps})

    return turn


async def start_temporal(testbed: Testbed, http: aiohttp.ClientSession) -> TurnFunction:
    """Start Temporal's development server, which syncs its only copy to SQLite, and one app process."""
    binary, granian = conda_package.install(TEMPORAL), _install_granian(TEMPORAL_SDK)
    port, http_port, metrics_port = free_ports(3)
    options = ["--headless", "--ip=127.0.0.1", f"--port={port}", f"--http-port={http_port}"]
    options += [f"--metrics-port={metrics_port}", f"--db-filename={testbed.directory / 'temporal.sqlite'}"]
    options += ["--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=FULL"]
    # By default the server reads its own queue 20 times a second, which would delay every step.
    options += ["--dynamic-config-value=history.transferProcessorMaxPollRPS=10000"]
    options += ["--dynamic-config-value=system.enableActivityEagerExecution=true"]
    server = Command(testbed.directory / "temporal.log", str(binary), "server", "start-dev", *options)
    testbed.start("server", server)
    await when_ready(http.get, f"http://127.0.0.1:{http_port}/api/v1/namespaces/default", server)
    os.environ["TURN_BENCH_TEMPORAL"] = f"127.0.0.1:{port}"
    app, url = _serve(testbed, granian, f"{APPS}.temporal_app", "--interface=asginl")
    await when_ready(http.post, f"{url}/ready", app, server, json={"steps": 0})

    async def turn(node: int, user: str, steps: int | None) -> Any:
        return await call(http.post, f"{url}/{user}", json={"steps": steps})

    return turn


SYSTEMS = {OURS: start_ours, "restate": start_restate, "dbos": start_dbos, "temporal": start_temporal}
"""Each function raises InstallError if its system cannot be installed."""


def _install_restate() -> Path:
    """Return the server, from its makers' npm package."""
    if shutil.which("npm") is None:
        raise InstallError("npm not found; install it to download the Restate server")
    machine = {"x86_64": "x64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    package = f"@restatedev/restate-server-{sys.platform}-{machine}"
    directory = cache_directory() / f"restate-server-{RESTATE_VERSION}"
    command = [
        "npm",
        "install",
        "--ignore-scripts",
        "--no-audit",
        f"--prefix={directory}",
        f"{package}@{RESTATE_VERSION}",
    ]
    create_once(directory, lambda: run(command, "installing Restate"))
    return directory / "node_modules" / package / "bin" / "restate-server"


def _install_granian(library: str) -> Path:
    """Return the HTTP server of an environment that has a peer's library."""
    return environment_with(f"{library}-{GRANIAN}".replace("==", "-"), library, GRANIAN).with_name("granian")


def _serve(testbed: Testbed, granian: Path, module: str, *options: str) -> tuple[Daemon, str]:
    """Start a peer's app, and return its process and URL."""
    (port,) = free_ports(1)
    arguments = (*options, f"--port={port}", "--workers-kill-timeout=1", f"{module}:app")
    testbed.start("app", app := Command(testbed.directory / "app.log", str(granian), *arguments))
    return app, f"http://127.0.0.1:{port}"


async def call(method: Callable[..., Any], url: str, **options: Any) -> Any:
    """Send a request and return the JSON response. Raises TurnError."""
    try:
        async with method(url, **options) as response:
            body = await response.text()
    except aiohttp.ClientError as error:
        raise TurnError(f"{url}: {error}") from None
    if not response.ok:
        raise TurnError(f"{url}: status {response.status}: {body[:300]}")
    return json.loads(body or "null")


async def when_ready(method: Callable[..., Any], url: str, *daemons: Daemon, **options: Any) -> None:
    """Repeat a request until it succeeds. Raises TurnError if one of the daemons exits, or after START_TIMEOUT_S."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            await call(method, url, **options)
            return
        except TurnError:
            if exited := next((each for each in daemons if each.process_id is None), None):
                raise TurnError(f"{exited.id} exited: {exited.log.read_text()[-1000:]}") from None
            if time.monotonic() > deadline_s:
                raise
        await asyncio.sleep(0.1)
