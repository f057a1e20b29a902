"""Start `clusterctl serve` or the peer on the server's cores, and sign the users in."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from coordinator.client import AsyncClusterClient, connect_async
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.tls.certificates import ca_files
from coordinator.local.daemons import program
from coordinator.local.machine import WORKER_PORTS, Machine, new_cluster, save_config
from tools.benchmarks.overload.clients import Endpoint, HttpClient
from tools.benchmarks.overload.cores import family, pinned
from tools.benchmarks.overload.turn import Turn, User
from tools.benchmarks.stream.systems import running_peer
from tools.benchmarks.turn.benchmark import scratch
from tools.benchmarks.turn.systems import TurnError
from tools.dev.environment import ROOT

USERS = 1_500
CALLERS = 20
ENTRANCE_PORT = WORKER_PORTS["gateway"] + 50
LOG = ROOT / "build" / "overload.log"
"""What the latest `clusterctl serve` has printed."""
WAIT_S = 120.0
POLL_S = 0.25
_PERSONAL_VARIABLE = re.compile("XDG_|CLUSTER_|ANTHROPIC|.*_proxy", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Topology:
    """The processes of our cluster."""

    workers: int = 1
    instances: int = 0
    """With stateless instances, the worker has the shards and the gateway, and runs only the channel's own tasks."""
    is_pinned: bool = True
    """Otherwise the server and the harness share all cores."""


TOPOLOGIES = {
    "one-worker": Topology(),
    "three-workers": Topology(workers=3, is_pinned=False),
    "one-instance": Topology(instances=1),
    "two-instances": Topology(instances=2),
}


@dataclass(frozen=True, slots=True)
class Setup:
    """How to start the servers of a run."""

    topology: Topology
    cores: Sequence[int]
    model_url: str
    source: Path
    """The checkout whose code our cluster runs."""


@dataclass(frozen=True, slots=True)
class Installation:
    """Where our cluster has its files, and the checkout whose code it runs."""

    directory: Path
    source: Path


@dataclass(frozen=True, slots=True)
class Server:
    """A running server, and its users."""

    endpoint: Endpoint
    entrance: Endpoint
    """Where the P0 turns go. It is `endpoint` if the server has no entrance for critical work."""
    process: psutil.Process
    cores: Sequence[int]
    users: Iterator[User]
    callers: Iterator[User]
    """They send the P0 turns."""
    flooder: User
    client: AsyncClusterClient | None = None
    installation: Installation | None = None

    @property
    def cluster(self) -> AsyncClusterClient:
        """The client, which the peer lacks."""
        assert self.client is not None
        return self.client

    async def wait_until_idle(self) -> None:
        """Wait until our cluster has no work left from a scenario. Raises TurnError."""

        async def is_idle() -> bool:
            return not any(queue.ready or queue.running for queue in await self.cluster.queues.list())

        await wait_until(is_idle, "the cluster is idle")


@asynccontextmanager
async def our_server(setup: Setup) -> AsyncIterator[Server]:
    """Yield our cluster once it answers turns. Raises TurnError."""
    # The ports are fixed, so an address of its own keeps it apart from any other cluster.
    host = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}.1"
    topology = setup.topology
    with scratch() as directory, _serving(setup, directory, host) as process:

        async def is_serving() -> bool:
            if process.status() == psutil.STATUS_ZOMBIE:
                raise TurnError(f"`clusterctl serve` has exited; see {LOG}")
            return "Serving agent:app" in LOG.read_text()

        async def has_instances() -> bool:
            pools = await client.pools.list(pool="default")
            ready = [each for pool in pools for each in pool.instances if each.slots]
            return len(ready) == (topology.instances or topology.workers)

        await wait_until(is_serving, "the cluster serves")
        endpoint = Endpoint(host, WORKER_PORTS["gateway"], ca=ca_files(directory / "serve/certificates")[0])
        flooder, *users = await _sign_all_in(endpoint, (directory / "serve/token").read_text().strip())
        async with connect_async(config=directory / "serve/cluster.toml", timeout_s=WAIT_S) as client:
            await wait_until(has_instances, "every instance takes tasks")
            server = Server(
                endpoint=endpoint,
                entrance=await _find_entrance(endpoint),
                process=process,
                cores=setup.cores,
                users=itertools.cycle(users[CALLERS:]),
                callers=itertools.cycle(users[:CALLERS]),
                flooder=flooder,
                client=client,
                installation=Installation(directory / "serve", setup.source),
            )
            await wait_for_answers(server, count=3 * (topology.instances or topology.workers))
            yield server


@asynccontextmanager
async def peer_server(setup: Setup) -> AsyncIterator[Server]:
    """Yield the peer once it answers turns. Raises TurnError."""
    with ExitStack() as stack:
        with pinned(setup.cores):
            peer = stack.enter_context(running_peer(setup.model_url))
        port = urlsplit(peer.urls[0]).port
        assert port is not None
        anyone = User("anyone", secret="unused")
        endpoint = Endpoint("127.0.0.1", port, ca=peer.ca)
        server = Server(
            endpoint=endpoint,
            entrance=endpoint,
            process=peer.roots[0],
            cores=setup.cores,
            users=itertools.repeat(anyone),
            callers=itertools.repeat(anyone),
            flooder=anyone,
        )
        await wait_for_answers(server, count=3)
        yield server


def prepare_app(directory: Path, *, source: Path, model_url: str) -> dict[str, str]:
    """Copy the app to app/agent.py in a directory, and return the variables for the daemons that run it."""
    for name in ("app", "home", "t"):
        (directory / name).mkdir()
    shutil.copy(Path(__file__).with_name("app.py"), directory / "app/agent.py")
    variables = {name: value for name, value in os.environ.items() if not _PERSONAL_VARIABLE.match(name)}
    return variables | {
        "HOME": str(directory / "home"),
        "TMPDIR": str(directory / "t"),
        "PYTHONPATH": str(source),
        "OPENAI_BASE_URL": model_url,
        "OPENAI_API_KEY": "unused",
    }


@contextmanager
def _serving(setup: Setup, directory: Path, host: str) -> Iterator[psutil.Process]:
    """Run `clusterctl serve`. It is killed at the end, so that no backlog delays the stop."""
    variables = prepare_app(directory, source=setup.source, model_url=setup.model_url)
    if setup.topology.instances:
        _configure_instances(directory / "serve", host, setup.topology.instances)
    command = [str(program("clusterctl")), "serve", "--app", "agent:app", "--dir", str(directory / "serve")]
    command += ["--host", host, "--workers", str(setup.topology.workers)]
    LOG.parent.mkdir(exist_ok=True)
    with LOG.open("w") as log, pinned(setup.cores):
        child = subprocess.Popen(
            command,
            cwd=directory / "app",
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    root = psutil.Process(child.pid)
    try:
        yield root
    finally:
        processes = family(root)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        child.wait()
        psutil.wait_procs(processes, timeout=1)


def _configure_instances(directory: Path, host: str, count: int) -> None:
    machine = Machine(directory, "1")
    machine.create()
    config = machine.at_host(new_cluster(), host)
    workers = tuple(replace(each, pools=("channels",)) for each in config.workers)
    pool = PoolScalingSettings("default", instances_min=count, instances_max=count)
    save_config(directory, replace(config, workers=workers, scaling=ScalingSettings((pool,))))


async def _find_entrance(endpoint: Endpoint) -> Endpoint:
    """Return the entrance of a worker that takes tasks, or its ordinary port if its code is too old to have one."""
    try:
        _, writer = await asyncio.open_connection(endpoint.host, ENTRANCE_PORT)
    except ConnectionRefusedError:
        print(f"nothing listens on port {ENTRANCE_PORT}, so P0 uses the ordinary port", file=sys.stderr)
        return endpoint
    writer.close()
    return endpoint._replace(port=ENTRANCE_PORT)


async def _sign_all_in(endpoint: Endpoint, service_token: str) -> list[User]:
    with closing(HttpClient(endpoint)) as http:
        return [await sign_in(http, f"u{number}", service_token) for number in range(1 + CALLERS + USERS)]


async def sign_in(http: HttpClient, name: str, service_token: str) -> User:
    """Create a user's token. Raises TurnError."""
    response = await http.post(f"/v1/tokens?user={name}&ttl_s=86400", secret=service_token)
    minted = json.loads(response.body)
    if "token" not in minted:
        raise TurnError(f"cannot sign {name} in: {minted}")
    return User(name, minted["token"])


async def wait_for_answers(server: Server, *, count: int) -> None:
    """Have the handler processes of both classes load what their first model call needs."""
    clients = {
        "ask": HttpClient(server.endpoint, keeps_connections=False),
        "urgent": HttpClient(server.entrance, keeps_connections=False),
    }

    async def answers() -> bool:
        tasks = list(clients) * count
        turns = [Turn(next(server.callers), time.monotonic(), task=task, tokens=5) for task in tasks]
        await asyncio.gather(*(clients[turn.task].run(turn) for turn in turns))
        return all(turn.is_answered for turn in turns)

    await wait_until(answers, "the server answers turns")


async def wait_until(condition: Callable[[], Awaitable[bool]], what: str, *, log: Path = LOG) -> None:
    """Poll a condition. Raises TurnError, which points to `log`."""
    try:
        async with asyncio.timeout(WAIT_S):
            while not await condition():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise TurnError(f"timed out after {WAIT_S:g} s waiting until {what}; see {log}") from None
