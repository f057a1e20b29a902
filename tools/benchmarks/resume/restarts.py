"""Restart a worker gracefully while users take turns through the gRPC client or the HTTP gateways.

Each turn has one attempt, so a restart must not use one up. The HTTP users behave like a proxy: they probe /health
every second, and try another gateway only if a connection is refused. They repeat no request that was sent.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

import aiohttp

from coordinator.client.client import TIMEOUT_S
from coordinator.common.model.errors import CoordinatorError
from tools.benchmarks.resume.fleet import Fleet

Path = Literal["grpc", "http"]
PATHS: tuple[Path, ...] = ("grpc", "http")
"""gRPC is first, because a gateway that has been probed delays its worker's exit, which would hide races."""
USERS = 12
THINK_S = 0.1
PROBE_S = 1.0
SETTLE_S = 2.0


@dataclass(slots=True)
class Outcomes:
    """The requests during one restart."""

    times_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class Gateways:
    """Sends each turn to one of the healthy gateways."""

    def __init__(self, fleet: Fleet, http: aiohttp.ClientSession) -> None:
        self._http = http
        self._urls = [f"http://{each.gateway_address}" for each in fleet.cluster.config.workers]
        self._healthy = set(self._urls)

    async def keep_probing(self) -> None:
        """Follow the gateways' health until cancelled."""
        while True:
            await asyncio.gather(asyncio.sleep(PROBE_S), *map(self._probe, self._urls))

    async def _probe(self, url: str) -> None:
        try:
            async with self._http.get(f"{url}/health", raise_for_status=True):
                self._healthy.add(url)
        except aiohttp.ClientError:
            self._healthy.discard(url)

    async def turn(self, user: str) -> object:
        """Run a turn, and return its result, or the response if it has none."""
        query = {"user": user, "attempts_max": "1", "wait_s": "45"}
        for url in sorted(self._urls, key=lambda url: (url not in self._healthy, random.random())):
            with suppress(aiohttp.ClientConnectorError):
                async with self._http.post(f"{url}/v1/tasks/turn", params=query, json={}) as response:
                    body = await response.json()
                    return body.get("result", f"{response.status} from {url}: {body}")
        return "no gateway accepted a connection"


async def restart_under_load(fleet: Fleet, worker_id: str, path: Path, timeout_s: float = TIMEOUT_S) -> Outcomes:
    """Restart a worker. A turn fails if it has no result within `timeout_s`, or has the wrong count."""
    outcomes, is_over = Outcomes(), False

    async def grpc_turn(user: str) -> object:
        return await (await fleet.client.tasks.submit("turn", user=user, attempts_max=1)).result()

    async def take_turns(turn: Callable[[str], Awaitable[object]]) -> None:
        user, counts = uuid.uuid4().hex, itertools.count(1)
        while not is_over:
            begun_s = time.monotonic()
            try:
                result = await asyncio.wait_for(turn(user), timeout_s)
            except (CoordinatorError, TimeoutError, aiohttp.ClientError) as error:
                result = error
            outcomes.times_s.append(time.monotonic() - begun_s)
            if result != (expected := next(counts)):
                outcomes.failures.append(f"{time.strftime('%T')}: turn {expected} of {user} gave {result!r}")
                user, counts = uuid.uuid4().hex, itertools.count(1)
            await asyncio.sleep(THINK_S)

    headers = {"Authorization": f"Bearer {await fleet.client.tokens.create(uuid.uuid4().hex)}"}
    async with aiohttp.ClientSession(headers=headers) as http, asyncio.TaskGroup() as group:
        gateways = Gateways(fleet, http)
        probing = group.create_task(gateways.keep_probing() if path == "http" else asyncio.sleep(0))
        for _ in range(USERS):
            group.create_task(take_turns(gateways.turn if path == "http" else grpc_turn))
        await asyncio.sleep(SETTLE_S)
        if await asyncio.to_thread(fleet.cluster.stop, [worker_id]):
            raise AssertionError(f"{worker_id} did not stop in time")
        await fleet.recover()
        await asyncio.sleep(SETTLE_S)
        is_over = True
        probing.cancel()
    return outcomes
