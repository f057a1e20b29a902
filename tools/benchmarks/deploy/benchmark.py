"""Change a prompt with `clusterctl deploy`, and roll it back, on one master and three workers. There is no peer.

Users stream turns of `ctx.llm.chat` through all gateways meanwhile, first on an empty cluster and then beside waiting
tasks. The stand-in model repeats the prompt.

- `serving_s`: from the command's start until it has seen all three workers serve the release, and a user has had a
  whole reply to its prompt.
- `failed_requests`: turns with an error or a wrong count, or that began after the command and had the old prompt.
- `broken_streams`: turns whose stream was cut, retracted, or not the reply.
- `request_s_max`: the slowest turn. One takes a second.
- `lost`: sampled waiting tasks that do not continue on the last version.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import re
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median

import aiohttp

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster, wait_until
from tools.benchmarks.deploy import app
from tools.benchmarks.result import OURS, Emit, Params
from worker_agent.testing import StandInModel

MODULE = "deployed_app"
WORKERS = 3
WORDS = 10
USERS = 20
BATCH = 250
WOKEN = 50
TIMEOUT_S = 120


class BrokenStream(Exception):
    """A stream has begun, but has not brought the whole reply."""


@dataclass(slots=True)
class Outcomes:
    """The turns during the commands of one kind."""

    serving_times_s: list[float] = field(default_factory=list)
    times_s: list[float] = field(default_factory=list)
    failures: int = 0
    broken_streams: int = 0


class Deployment:
    """A cluster, and the app's file."""

    def __init__(self, cluster: LocalCluster, module: Path) -> None:
        self.version = 0
        self._edits = 0
        self._cluster = cluster
        self._previous_version = 0
        self._module = module
        self.write()

    def write(self) -> None:
        """Write the app with the current version."""
        source = Path(app.__file__).read_text()
        self._module.write_text(source.replace("VERSION = 0", f"VERSION = {self.version}"))

    async def deploy_edit(self) -> None:
        """Change the prompt, and deploy it."""
        self._edits += 1
        self._previous_version = self.version
        self.version = self._edits
        self.write()
        await self._run_command("deploy")

    async def roll_back(self) -> None:
        """Undo the last edit."""
        self.version = self._previous_version
        await self._run_command("releases", "rollback")

    async def _run_command(self, *words: str) -> None:
        arguments = [str(program("clusterctl")), "--config", str(self._cluster.config_path), *words]
        begun_s = time.monotonic()
        command = await asyncio.create_subprocess_exec(  # noqa: TID251 - this is not a daemon.
            *arguments, cwd=self._module.parent, stdout=asyncio.subprocess.PIPE
        )
        assert command.stdout is not None
        line = b""
        async for line in command.stdout:
            print(f"{time.monotonic() - begun_s:5.1f} s  {line.decode()}", end="", file=sys.stderr)
        if await command.wait() or f"{WORKERS} of {WORKERS}" not in line.decode():
            raise AssertionError("the deployment has failed")


def run(emit: Emit, waiting_tasks: int = 10_000, rounds: int = 5) -> None:
    """Deploy and roll back under load, without and with waiting tasks."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=f"{MODULE}:app") for each in config.workers)
        return replace(config, workers=workers)

    with (
        StandInModel(default=lambda request: "word " * (WORDS - 2) + request.prompt, word_delay_s=1 / WORDS) as model,
        tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory,
        LocalCluster(Path(directory, "cluster"), masters=1, workers=WORKERS, change=configure) as cluster,
    ):
        os.environ.update({name: value for name, value in model.environment.items() if name.startswith("OPENAI")})
        sources = Path(directory, "app")
        sources.mkdir()
        deployment = Deployment(cluster, sources / f"{MODULE}.py")
        with contextlib.chdir(sources):
            cluster.start()
        cluster.wait_ready(TIMEOUT_S)
        client = cluster.client(timeout_s=TIMEOUT_S)
        wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "a worker takes tasks")
        asyncio.run(deployment.deploy_edit())  # The first rollback needs a release to return to.

        asyncio.run(measure(emit, client, deployment, rounds=rounds, waiting_tasks=0))
        task_ids = add_waiting_tasks(client, waiting_tasks)
        asyncio.run(measure(emit, client, deployment, rounds=rounds, waiting_tasks=waiting_tasks))

        woken = [client.tasks.handle(task_id) for task_id in random.sample(task_ids, WOKEN)]
        for task in woken:
            task.signal("go")
        lost = sum(task.result(TIMEOUT_S) != deployment.version for task in woken)
        emit(OURS, "lost", lost, f"of {WOKEN}", {"waiting tasks": waiting_tasks})
        cluster.stop()


def run_default(emit: Emit) -> None:
    """Deploy and roll back once in each case."""
    run(emit, rounds=1)


def run_quick(emit: Emit) -> None:
    """Deploy and roll back once in each case, with few waiting tasks."""
    run(emit, waiting_tasks=BATCH, rounds=1)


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


async def measure(
    emit: Emit, client: ClusterClient, deployment: Deployment, *, rounds: int, waiting_tasks: int
) -> None:
    """Deploy and roll back several times."""
    urls = [f"http://{each.gateway_address}/v1/tasks/turn" for each in client.tasks.catalog().instances.values()]
    headers = {"Authorization": f"Bearer {client.tokens.create(uuid.uuid4().hex)}", "Accept": "text/event-stream"}
    commands = {"deployment": deployment.deploy_edit, "rollback": deployment.roll_back}
    outcomes_by_kind = {kind: Outcomes() for kind in commands}
    async with aiohttp.ClientSession(headers=headers) as http:
        for kind in [*commands] * rounds:
            outcomes = outcomes_by_kind[kind]
            users = Users(http, outcomes)
            async with asyncio.TaskGroup() as group:
                for number in range(USERS):
                    group.create_task(users.take_turns(urls[number % len(urls)]))
                await users.wait_for(deployment.version)
                begun_s = time.monotonic()
                await commands[kind]()
                users.final_version = deployment.version
                await users.wait_for(deployment.version)
                outcomes.serving_times_s.append(time.monotonic() - begun_s)

    for kind, outcomes in outcomes_by_kind.items():
        params: Params = {"command": kind, "waiting tasks": waiting_tasks}
        emit(OURS, "serving_s", median(outcomes.serving_times_s), "s", params, outcomes.serving_times_s)
        emit(OURS, "requests", len(outcomes.times_s), "requests", params)
        emit(OURS, "failed_requests", outcomes.failures, "requests", params)
        emit(OURS, "broken_streams", outcomes.broken_streams, "requests", params)
        emit(OURS, "request_s_max", max(outcomes.times_s), "s", params)


class Users:
    """The load during one command."""

    def __init__(self, http: aiohttp.ClientSession, outcomes: Outcomes) -> None:
        self.final_version: int | None = None
        """Once it is set, each user takes one more turn, which must have this version."""
        self._http = http
        self._outcomes = outcomes
        self._seen_versions = defaultdict[int, asyncio.Event](asyncio.Event)

    async def wait_for(self, version: int) -> None:
        """Wait until a user has had a reply to this version of the prompt."""
        await asyncio.wait_for(self._seen_versions[version].wait(), TIMEOUT_S)

    async def take_turns(self, url: str) -> None:
        """Be one user. After a failure, be a new one, because the old one's count is unknown."""
        user = uuid.uuid4().hex
        turns = 0
        required_version = None
        while required_version is None:
            required_version = self.final_version
            begun_s = time.monotonic()
            turns += 1
            try:
                version = await self._stream_turn(url, user, turns)
                self._seen_versions[version].set()
                if required_version not in (None, version):
                    raise ValueError(f"prompt {version} still serves")
            except (BrokenStream, aiohttp.ClientError, TimeoutError, ValueError) as error:
                print(f"FAILED: turn {turns} of {user}: {error!r}", file=sys.stderr)
                if isinstance(error, BrokenStream | aiohttp.ClientPayloadError):
                    self._outcomes.broken_streams += 1
                else:
                    self._outcomes.failures += 1
                user = uuid.uuid4().hex
                turns = 0
            self._outcomes.times_s.append(time.monotonic() - begun_s)

    async def _stream_turn(self, url: str, user: str, expected_turns: int) -> int:
        """Return the version of the prompt. Raises BrokenStream, or ValueError if the result is wrong."""
        query = {"user": user, "attempts_max": "1"}
        async with self._http.post(url, params=query, json={}, raise_for_status=True) as response:
            text = await response.text()
        data_by_event = defaultdict(list)
        for event, data in re.findall(r"^event: (\w+)\n(?:id: .*\n)?data: (.*)", text, re.MULTILINE):
            data_by_event[event].append(json.loads(data))
        if not data_by_event["done"] or data_by_event["retract"]:
            raise BrokenStream(text)
        result = data_by_event["done"][0].get("result")
        if not result:
            raise ValueError(f"the turn has failed: {text}")
        turns, reply = result
        if "".join(data_by_event["output"]) != reply:
            raise BrokenStream(text)
        if turns != expected_turns:
            raise ValueError(f"the count is {turns}")
        return int(reply.split()[-1])
