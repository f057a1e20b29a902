"""Keep the channels' directory in step with an import or an erasure. See worker_agent/channels/README.md."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Any

from coordinator.api.v1.state_pb2 import Mutation, ScanRequest, WriteRequest
from coordinator.apps.threads.model import channel_directory_users, channel_link_key, channel_task
from coordinator.apps.users.model import LinkOutcome
from coordinator.common.model.errors import TimedOut, VersionConflict
from coordinator.common.model.keys import PURGE_KEY
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.masters import new_request_id
from coordinator.fleet.tasks.client import AsyncTasksClient


async def reindex_links(connection: Connection, user: str, *, is_suspended: bool) -> dict[str, LinkOutcome]:
    """Have each channel route the user's address to the user, or drop the link. Return the outcomes by channel."""
    prefix = channel_link_key("")
    timeout_s = connection.masters.timeout_s
    links: Any = await connection.state_calls.call(ScanRequest(user=user, prefix=prefix, keys_only=True), timeout_s)
    outcomes: dict[str, LinkOutcome] = {}
    for link in links.items:
        channel = link.key.removeprefix(prefix)
        outcomes[channel] = await _reindex(connection, user, channel, is_suspended=is_suspended)
    return outcomes


async def _reindex(connection: Connection, user: str, channel: str, *, is_suspended: bool) -> LinkOutcome:
    tasks = connection.shared(AsyncTasksClient)
    timeout_s = connection.masters.timeout_s
    name = channel_task(channel, "reindex")
    catalog = await tasks.catalog()
    if name not in catalog.tasks:
        # If the channel were added later, the user would show as linked, and every message would be dropped.
        deletion = Mutation(key=channel_link_key(channel), delete=True)
        request = WriteRequest(user=user, mutations=[deletion], request_id=new_request_id())
        await connection.state_calls.call(request, timeout_s)
        return "no_channel"
    task = await tasks.submit(name, user=user)
    if is_suspended:
        return "pending"
    try:
        is_linked = await task.result(timeout_s)
    except TimedOut:  # The cluster is on hold, or no instance is free. The task is durable, and runs later.
        return "pending"
    return "linked" if is_linked else "taken"


async def delete_directory_entries(connection: Connection, user: str, generation: int) -> None:
    """Delete the addresses and link codes that an erasure has voided. Raises CoordinatorError.

    It searches the whole directory, because the user's own links are gone by now, and never listed the open codes.
    It does so even if the app has no channel, because the entries outlast the removal of one.
    """
    searches = [_delete_entries_of(connection, each, user, generation) for each in channel_directory_users()]
    for outcome in await asyncio.gather(*searches, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


async def _delete_entries_of(connection: Connection, directory_user: str, user: str, generation: int) -> None:
    timeout_s = connection.masters.timeout_s
    request = ScanRequest(user=directory_user)
    while True:
        page: Any = await connection.state_calls.call(request, timeout_s)
        for item in page.items:
            entry = json.loads(item.value)
            if entry["user"] == user and entry["since_ms"] < generation:
                deletion = Mutation(key=item.key, delete=True, expected_version=item.version)
                # The shard's log and free pages still have each message that it has routed from this address.
                purge = Mutation(key=PURGE_KEY, put=b"")
                write = WriteRequest(
                    user=directory_user, mutations=[deletion, purge], request_id=new_request_id(), include_hidden=True
                )
                with suppress(VersionConflict):  # The address has been linked again.
                    await connection.state_calls.call(write, timeout_s)
        if not page.next_key:
            return
        request.from_key = page.next_key
