"""The two kinds of load: streamed chat through the gateway, and submitted tasks that compute."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from enum import StrEnum

from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.stream.reader import Turn
from tools.benchmarks.stream.systems import System

USERS = 300
PROMPT_S = 2.0
"""The SLA of the default class. A turn must have its first token by then, and a task must have started."""


class Outcome(StrEnum):
    """What became of a request. One that is refused is not sent again."""

    IN_TIME = "in time"
    LATE = "late"
    REFUSED = "refused"
    FAILED = "failed"


Send = Callable[[], Awaitable[Outcome]]
"""Sends the next user's request, and waits for its end."""


@asynccontextmanager
async def _chat(cluster: LocalCluster, client: AsyncClusterClient) -> AsyncIterator[Send]:
    catalog = await client.tasks.catalog()
    system = await asyncio.to_thread(System.of_cluster, cluster)
    system = replace(system, urls=[f"https://{catalog.instances['w1'].gateway_address}/v1"])
    async with system.connect() as http:
        conversations = itertools.cycle(await system.sign_in(http, "user", USERS))

        async def send() -> Outcome:
            turn = Turn(next(conversations), time.monotonic(), times_every_token=False)
            await turn.run(http)
            if turn.is_refused:
                return Outcome.REFUSED
            reply = turn.parse(time.monotonic())
            if reply.failure or reply.first_token_s is None:
                return Outcome.FAILED
            return Outcome.IN_TIME if reply.first_token_s - turn.due_s <= PROMPT_S else Outcome.LATE

        yield send


@asynccontextmanager
async def _compute(cluster: LocalCluster, client: AsyncClusterClient) -> AsyncIterator[Send]:
    users = itertools.cycle(f"user{number}" for number in range(USERS))

    async def send() -> Outcome:
        try:
            handle = await client.tasks.submit("compute", user=next(users))
            task = await handle.wait()
        except CoordinatorError:
            return Outcome.FAILED
        if task.state != "succeeded":
            return Outcome.FAILED
        waited_s = (task.started_unix_ms - task.submitted_unix_ms) / 1_000
        return Outcome.IN_TIME if waited_s <= PROMPT_S else Outcome.LATE

    yield send


LOADS = {"chat": _chat, "compute": _compute}
