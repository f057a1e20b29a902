"""The spending and limits of all users, or one user's threads, tasks, spending, limits and state."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from coordinator.api.v1.state_pb2 import Item, LogRange, ReadRequest, ScanRequest
from coordinator.apps.threads.formatting import activity
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import InvalidRequest, TaskNotFound
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key
from coordinator.common.model.logs import LOG_MARKER
from coordinator.features.blobs.reference import parse_reference
from coordinator.fleet.quotas.cli.commands import TOP_COUNTERS
from coordinator.fleet.quotas.model import RANKED, check_choice
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.pages.quotas import read_quotas
from coordinator.ui.pages.usage import chosen_days, read_usage
from coordinator.ui.routing import Context, PageRoute, View, gather

KEYS_READ = 15
ENTRIES_READ = 20
TASKS_READ = 50
THREADS_READ = 10
PREVIEW_BYTES = 200
ENTRY_BYTES_MAX = 2_000
VALUE_BYTES_MAX = 50_000
RANKINGS = (*RANKED, "spending")
"""The tabs of the table of users: today's use of each resource, and the spending in the chosen period."""
SPENDING_REFRESH_S = 60.0
"""It is long because this ranking reads a sum for every user."""


class Preview(NamedTuple):
    """The first bytes of a value in a user's state, as text, and the value's full size."""

    text: str
    size_bytes: int

    @classmethod
    def of(cls, value: bytes, bytes_max: int) -> Preview:
        """Return a preview of the first `bytes_max` bytes. A large value stored by reference is not downloaded."""
        if reference := parse_reference(value):
            return cls("(too large to show; use clusterctl state get)", reference.size_bytes)
        return cls(value[:bytes_max].decode(errors="replace") + "..." * (len(value) > bytes_max), len(value))


class Key(NamedTuple):
    """A key of a user's state, with a preview of its value or, if it holds a log, the number of entries."""

    name: str
    value: Preview | None = None
    length: int = 0


class Entries(NamedTuple):
    """A page of a state log's entries, from position `start`. The whole log spans `first` up to `end`."""

    values: list[Preview]
    start: int
    first: int
    end: int


async def _keys(cluster: AsyncClusterClient, user: str, from_key: str) -> tuple[list[Key], str]:
    """Return a page of keys, and the first key of the next."""

    async def describe(item: Item) -> Key:
        if item.value == LOG_MARKER:
            return Key(item.key, length=await cluster.state.length(user, item.key))
        return Key(item.key, Preview.of(item.value, PREVIEW_BYTES))

    page = await cluster.internal.send_state(ScanRequest(user=user, from_key=from_key, limit=KEYS_READ))
    return await asyncio.gather(*map(describe, page.items)), page.next_key


async def _contents(cluster: AsyncClusterClient, user: str, key: str, start: int | None) -> Preview | Entries:
    """Return a value, or a log's entries from `start`, by default its last ones."""
    wanted = LogRange(start=start or 0, last=ENTRIES_READ if start is None else None, limit=ENTRIES_READ)
    response = await cluster.internal.send_state(ReadRequest(user=user, keys=[key], log=wanted))
    if response.items:
        return Preview.of(response.items[0].value, VALUE_BYTES_MAX)
    log = response.log
    return Entries([Preview.of(each, ENTRY_BYTES_MAX) for each in log.values], log.start, log.first, log.end)


async def _errors(cluster: AsyncClusterClient, task_ids: tuple[str, ...]) -> dict[str, str]:
    errors = {}
    for task_id in task_ids:
        with suppress(TaskNotFound):
            errors[task_id] = (await cluster.task_router.get(task_id)).error
    return errors


async def _users(view: View) -> Context:
    user = view.text("id")
    if user:
        check_key(user, "user")
        if user.startswith(SYSTEM_PREFIX):
            raise InvalidRequest(f"user {user[:40]!r} starts with a reserved prefix; use another name")
    first_cards = _read_user(view, user) if user else _read_top_users(view)
    context: Context = {"user": user}
    for part in await asyncio.gather(first_cards, read_usage(view, user), read_quotas(view, user)):
        context |= part
    return context


async def _read_top_users(view: View) -> Context:
    quotas = view.cluster.quotas
    by = view.text("by") or "tokens"
    check_choice("ranking", by, RANKINGS)
    context: Context = {"by": by, "rankings": RANKINGS, "counters": TOP_COUNTERS}
    if by == "spending":
        since, until = chosen_days(view)
        totals = await view.read(quotas.history, "user", since=since, until=until, interval_s=SPENDING_REFRESH_S)
        return context | {"top": totals}
    return context | {"top": await view.read(quotas.top, by=by)}


async def _read_user(view: View, user: str) -> Context:
    cluster = view.cluster
    key = view.text("key")
    start = view.number("start", int) if view.text("start") else None
    slowly = {"interval_s": SLOW_REFRESH_S}
    context = await gather(
        about=view.read_as("StateService/DescribeUser", cluster.state.describe_user, user),
        located=view.read(cluster.shards.locate, (user,), interval_s=SLOW_REFRESH_S),
        keys=view.read_as("StateService/Scan", _keys, cluster, user, view.text("from"), **slowly),
        tasks=view.read(cluster.tasks.list, user=user, limit=TASKS_READ, interval_s=SLOW_REFRESH_S / 2),
        schedules=view.read_as("ScheduleService/ListSchedules", cluster.schedules.list, user=user, **slowly),
        connections=view.read_as("TaskService/ListConnections", cluster.connections.list, user=user, **slowly),
        threads=view.read_as("TaskService/ReadThread", cluster.threads.list, user=user, limit=THREADS_READ),
    )
    tasks = context["tasks"].tasks if context["tasks"] else ()
    failed = tuple(each.id for each in tasks if each.state == "failed")
    context["errors"] = await view.read_as("TaskService/GetTask", _errors, cluster, failed, **slowly) or {}
    if key:
        context["contents"] = await view.read_as("StateService/Read", _contents, cluster, user, key, start, **slowly)
    return context | {"activity": activity, "page_size": ENTRIES_READ}


# The id is in the query, because a browser would rewrite a path that ends with the user "..".
PAGES = [PageRoute("/users", "TaskService/ListTasks", "users.html", _users)]
