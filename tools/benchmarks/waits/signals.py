"""Time a signal over HTTP, from just before it is sent until the line after the handler's wait. One at a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp

from tools.benchmarks.result import OURS
from tools.benchmarks.tasks.systems import Testbed
from tools.benchmarks.turn.systems import (
    NODES,
    TurnError,
    call,
    launch_cluster,
    launch_restate,
    open_gateways,
    when_ready,
)

APPS = "tools.benchmarks.waits"


@dataclass(frozen=True, slots=True)
class Waiter:
    """A handler that is waiting."""

    signal: Callable[[], Awaitable[Any]]
    result: Callable[[], Awaitable[Any]]

    async def time_ms(self, is_parked: bool) -> float:
        """Signal it and return the time until it continued. Raises TurnError if it was not in the expected state."""
        sent_s = time.time()
        await self.signal()
        begun_s, continued_s = await self.result()
        if (begun_s > sent_s) != is_parked:  # A parked handler runs again from the top.
            raise TurnError(f"the handler was {'still in memory' if is_parked else 'already parked'}")
        return 1_000 * float(continued_s - sent_s)


Begin = Callable[[int], Awaitable[Waiter]]
"""Start a wait, given a new number, which selects the user and the node."""


async def start_ours(testbed: Testbed, http: aiohttp.ClientSession) -> Begin:
    """Start our cluster, and call it through its gateways."""
    urls, headers = await open_gateways(launch_cluster(testbed, APPS).client(), http)

    async def begin(number: int) -> Waiter:
        url = urls[number % NODES]
        task_id = (await call(http.post, f"{url}/wait?user=user{number}", json={}, headers=headers))["id"]
        while not (await call(http.get, f"{url}/{task_id}", headers=headers)).get("awaited_signals"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

        async def result() -> Any:
            task = await call(http.get, f"{url}/{task_id}?wait_s=45", headers=headers)
            if task["state"] != "succeeded":
                raise TurnError(f"task {task['state']}: {task.get('error')}")
            return task["result"]

        return Waiter(lambda: call(http.post, f"{url}/{task_id}/signals/go", json=True, headers=headers), result)

    return begin


async def start_restate(testbed: Testbed, http: aiohttp.ClientSession) -> Begin:
    """Start the nodes and one app process."""
    urls, daemons = await launch_restate(testbed, http, APPS)
    invoke = partial(http.post, skip_auto_headers=["Content-Type"])  # A handler without input refuses that header.
    for url in urls:
        await when_ready(invoke, f"{url}/agent/ready/awakeable", *daemons)

    async def begin(number: int) -> Waiter:
        url = urls[number % NODES]
        agent, key = f"{url}/agent/user{number}", {"Idempotency-Key": "wait"}  # The key makes it keep the result.
        await call(invoke, f"{agent}/wait/send", headers=key)
        while not (name := await call(invoke, f"{agent}/awakeable")):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return Waiter(
            lambda: call(http.post, f"{url}/restate/awakeables/{name}/resolve", json=True),
            lambda: call(invoke, f"{agent}/wait", headers=key),
        )

    return begin


SYSTEMS = {OURS: start_ours, "restate": start_restate}
"""Each function raises InstallError if its system cannot be installed."""
