"""Deploy an edit with `clusterctl reload` on one master and one worker with default settings. There is no peer.

Users stream turns through the gateway during each reload, first on an empty cluster and then beside waiting tasks.

- `reload_s`: the whole command, including its start. The target is 30 s with 10,000 waiting tasks.
- `failed_requests`: turns with an error, a broken or retracted stream, or a wrong count. The target is none.
- `request_s_max`: the slowest turn. One takes a second.
- `lost`: sampled waiting tasks that do not continue on the last version.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import sys
import tempfile
import time
import uuid
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median

import aiohttp

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.dev.daemons import program
from coordinator.dev.local_cluster import LocalCluster, wait_until
from tools.benchmarks.reload import app
from tools.benchmarks.result import OURS, Emit

MODULE = "reloaded_app"
USERS = 20
BATCH = 250
WOKEN = 50
TIMEOUT_S = 120


@dataclass(slots=True)
class Outcomes:
    """The turns during some reloads."""

    times_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    newest_version: int = 0


class Deployment:
    """A cluster, and the app's file."""

    def __init__(self, cluster: LocalCluster, module: Path) -> None:
        self.version = 0
        self._cluster = cluster
        self._module = module
        self.write()

    def write(self) -> None:
        """Write the app with the current version."""
        source = Path(app.__file__).read_text()
        self._module.write_text(source.replace("VERSION = 0", f"VERSION = {self.version}"))

    async def deploy_edit(self) -> float:
        """Change the app, and return how long the command took to reload it."""
        self.version += 1
        self.write()
        begun_s = time.monotonic()
        arguments = ["--config", str(self._cluster.config_path), "reload"]
        command = await asyncio.create_subprocess_exec(program("clusterctl"), *arguments, stdout=sys.stderr)
        if await command.wait():
            raise AssertionError("the reload has failed")
        return time.monotonic() - begun_s


def run(emit: Emit, waiting_tasks: int = 10_000, reloads: int = 5) -> None:
    """Reload under load, without and with waiting tasks."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=f"{MODULE}:app") for each in config.workers)
        return replace(config, placement=replace(config.placement, replicas=1), workers=workers)

    with (
        tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory,
        LocalCluster(Path(directory, "cluster"), masters=1, workers=1, change=configure) as cluster,
    ):
        sources = Path(directory, "app")
        sources.mkdir()
        deployment = Deployment(cluster, sources / f"{MODULE}.py")
        with contextlib.chdir(sources):
            cluster.start()
        cluster.wait_ready(TIMEOUT_S)
        client = cluster.client(timeout_s=TIMEOUT_S)
        wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "the worker takes tasks")

        asyncio.run(measure_reloads(emit, client, deployment, reloads=reloads, waiting_tasks=0))
        task_ids = add_waiting_tasks(client, waiting_tasks)
        asyncio.run(measure_reloads(emit, client, deployment, reloads=reloads, waiting_tasks=waiting_tasks))

        woken = [client.tasks.handle(task_id) for task_id in random.sample(task_ids, WOKEN)]
        for task in woken:
            task.signal("go")
        lost = sum(task.result(TIMEOUT_S) != deployment.version for task in woken)
        emit(OURS, "lost", lost, f"of {WOKEN}", {"waiting tasks": waiting_tasks})
        cluster.stop()


def run_quick(emit: Emit) -> None:
    """Reload once in each case, with few waiting tasks."""
    run(emit, waiting_tasks=BATCH, reloads=1)


def add_waiting_tasks(client: ClusterClient, count: int) -> list[str]:
    """Return the ids of this many new tasks, once all have left memory."""
    task_ids: list[str] = []

    def count_parked() -> int:
        return sum(queue.delayed for queue in client.queues.list())

    while len(task_ids) < count:
        users = [uuid.uuid4().hex for _ in range(BATCH)]
        for handle in client.tasks.submit_many({"name": "wait", "user": user} for user in users):
            if isinstance(handle, CoordinatorError):
                raise handle
            task_ids.append(handle.id)
        wait_until(lambda: count_parked() >= len(task_ids) - 4 * BATCH, TIMEOUT_S, "the tasks begin to wait")
    wait_until(lambda: count_parked() == count, TIMEOUT_S, "all tasks are parked")
    return task_ids


async def measure_reloads(
    emit: Emit, client: ClusterClient, deployment: Deployment, *, reloads: int, waiting_tasks: int
) -> None:
    """Reload several times, each after the users have seen the previous version."""
    outcomes = Outcomes()
    is_over = asyncio.Event()
    reload_times_s = []
    url = f"http://{client.tasks.catalog().instances['w1'].gateway_address}"
    headers = {"Authorization": f"Bearer {client.tokens.create(uuid.uuid4().hex)}", "Accept": "text/event-stream"}

    async def wait_for_version() -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while not outcomes.times_s or outcomes.newest_version < deployment.version:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async with aiohttp.ClientSession(url, headers=headers) as http, asyncio.TaskGroup() as group:
        for _ in range(USERS):
            group.create_task(take_turns(http, outcomes, is_over))
        await wait_for_version()
        for _ in range(reloads):
            reload_times_s.append(await deployment.deploy_edit())
            await wait_for_version()
        is_over.set()

    params = {"waiting tasks": waiting_tasks}
    emit(OURS, "reload_s", median(reload_times_s), "s", params, reload_times_s)
    emit(OURS, "requests", len(outcomes.times_s), "requests", params)
    emit(OURS, "failed_requests", len(outcomes.failures), "requests", params)
    emit(OURS, "request_s_max", max(outcomes.times_s), "s", params)
    for failure in outcomes.failures:
        print(f"FAILED: {params}: {failure}", file=sys.stderr)


async def take_turns(http: aiohttp.ClientSession, outcomes: Outcomes, is_over: asyncio.Event) -> None:
    """Be one user. After a failure, be a new one, because the old one's count is unknown."""
    user = uuid.uuid4().hex
    turns = 0
    while not is_over.is_set():
        begun_s = time.monotonic()
        turns += 1
        try:
            version = await stream_turn(http, user, turns)
            outcomes.newest_version = max(outcomes.newest_version, version)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            outcomes.failures.append(f"turn {turns} of {user}: {error!r}")
            user = uuid.uuid4().hex
            turns = 0
        outcomes.times_s.append(time.monotonic() - begun_s)


async def stream_turn(http: aiohttp.ClientSession, user: str, expected_turns: int) -> int:
    """Return the version that has answered. Raises ValueError if the stream or the result is wrong."""
    query = {"user": user, "attempts_max": "1"}
    async with http.post("/v1/tasks/turn", params=query, json={}, raise_for_status=True) as response:
        text = await response.text()
    lines = text.splitlines()
    is_whole = lines.count("event: output") == app.PIECES and "event: done" in lines
    if not is_whole or "event: retract" in lines:
        raise ValueError(f"the stream is broken: {text}")
    last_data = [line for line in lines if line.startswith("data: ")][-1]
    turns, version = json.loads(last_data.removeprefix("data: "))["result"]
    if turns != expected_turns:
        raise ValueError(f"the count is {turns}")
    return int(version)
