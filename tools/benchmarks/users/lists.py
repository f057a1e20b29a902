"""Time the lists and the dashboard's pages that cover all users."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import aiohttp

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.common.model.errors import CoordinatorError
from coordinator.ui.security import SESSION_HEADER
from tools.benchmarks.result import OURS, Emit, Params
from tools.benchmarks.users.fleet import Fleet

PAGES = ("/tasks", "/", "/workers", "/users", "/users?by=spending")


async def time_lists(emit: Emit, fleet: Fleet, params: Params) -> None:
    """Emit `list_ms` for each list."""
    client = fleet.client

    async def list_tasks(*states: str, name: str = "") -> bool:
        page = await client.tasks.list(states=states, name=name)
        return not page.silent_shards

    async def list_queues() -> bool:
        return bool(await client.queues.list())

    lists: dict[str, Callable[[], Awaitable[bool]]] = {
        "tasks": list_tasks,
        "waiting tasks": partial(list_tasks, "waiting"),
        "dead letters": partial(list_tasks, "failed"),
        "tasks of a rare name": partial(list_tasks, name="chat"),
        "queues": list_queues,
    }
    for name, read in lists.items():
        await _time(emit, read, {**params, "list": name})


async def time_pages(emit: Emit, fleet: Fleet, params: Params) -> None:
    """Emit `list_ms` for the first load of each page, from a new dashboard."""
    async with AsyncExitStack() as stack:
        address = await asyncio.to_thread(stack.enter_context, running_dashboard(fleet.cluster))
        url = f"http://{address}"
        http = await stack.enter_async_context(aiohttp.ClientSession(url, raise_for_status=True))
        token = await fleet.client.tokens.create("bench", role="operator")
        async with http.post("/login", data={"token": token}, headers={"Origin": url}) as response:
            headers = {SESSION_HEADER: (await response.json())["session"]}

        async def load(path: str) -> bool:
            async with http.get(path, headers=headers) as response:
                return 'class="stale"' not in await response.text()

        for path in PAGES:
            await _time(emit, partial(load, path), {**params, "list": f"page {path}"})


async def _time(emit: Emit, read: Callable[[], Awaitable[bool]], params: Params) -> None:
    """Time a read, which returns whether its answer was complete."""
    begun_s = time.perf_counter()
    try:
        is_complete = await read()
    except CoordinatorError:
        is_complete = False
    emit(OURS, "list_ms", 1_000 * (time.perf_counter() - begun_s), "ms", params)
    if not is_complete:
        emit(OURS, "incomplete", 1, "lists", params)
