"""Make the channel links of an imported user work. See worker_agent/channels/README.md."""

from __future__ import annotations

from typing import Any

from coordinator.api.v1.state_pb2 import Mutation, ScanRequest, WriteRequest
from coordinator.common.model.errors import TimedOut
from coordinator.common.rpc.connection import Connection
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.tasks.client import AsyncTasksClient
from coordinator.features.threads.model import channel_link_key, channel_task
from coordinator.features.users.model import LinkOutcome


async def reindex_links(connection: Connection, user: str) -> dict[str, LinkOutcome]:
    """Have each channel route the user's address to the user, or drop the link. Return the outcomes by channel."""
    prefix = channel_link_key("")
    timeout_s = connection.masters.timeout_s
    links: Any = await connection.state_calls.call(ScanRequest(user=user, prefix=prefix, keys_only=True), timeout_s)
    outcomes: dict[str, LinkOutcome] = {}
    for link in links.items:
        channel = link.key.removeprefix(prefix)
        outcomes[channel] = await _reindex(connection, user, channel)
    return outcomes


async def _reindex(connection: Connection, user: str, channel: str) -> LinkOutcome:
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
    try:
        is_linked = await task.result(timeout_s)
    except TimedOut:  # The cluster is on hold, or no instance is free. The task is durable, and runs later.
        return "pending"
    return "linked" if is_linked else "taken"
