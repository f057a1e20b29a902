"""Register a channel's tasks, and submit them for another user."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_UNSPECIFIED, TaskTraits
from coordinator.apps.threads.model import channel_task
from coordinator.common.model.errors import QueueFull
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.features.blobs.transfer import store_value
from coordinator.fleet.tasks.payloads import to_json
from worker_agent.common.protocol.requests import Submission
from worker_agent.errors import Outage
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

POOL = "channels"
RECEIVED_KEPT = 200
"""How many of a user's latest messages in a channel are remembered, so that duplicates can be dropped."""


def received_key(channel: str) -> str:
    """Return the state key of the log of messages that a user has sent through a channel.

    Each entry has digests of a message's id and content, and the id of the `receive` task that handled it.
    """
    return f"channels/received/{channel}"


def register_task(app: App, function: Callable[..., Any], *, channel: str, action: str, priority: str = "") -> None:
    """Register a function as the task `channels.CHANNEL.ACTION`, with the traits that README.md explains."""
    name = channel_task(channel, action)
    # With cross_user, a user's token reaches only those that it lists by name.
    app.task(function, name=name, pool=POOL, priority=priority, serial=True, cross_user=True, attempts_max=20)
    traits = TaskTraits(
        has_own_line=True,
        outlasts_outages=True,
        is_refused_while_suspended=action in ("receive", "ring", "pay", "answer"),
        delivers_thread=channel if action == "deliver" else "",
    )
    app.handlers[name].definition.traits.CopyFrom(traits)


async def submit_detached(
    ctx: Context,
    name: str,
    arguments: dict[str, Any],
    *,
    user: str,
    since_ms: int | None = None,
    deadline_s: float = 0,
    thread: str = "",
    message: dict[str, Any] | None = None,
    key: str = "",
) -> str:
    """Submit a detached child once, with options that `ctx.submit` does not have. Return its id.

    Args:
        since_ms: Raise UserErased if the user has been erased since this Unix time.
        thread: Make the child a turn in this thread.
        message: For a turn, the fields of the user's message.
        key: Tells apart the caller's children that have the same name and user.
    """
    blobs = TaskBlobs(Internals(ctx).runtime, user=user, generation=since_ms)
    stored_arguments = await store_value(blobs, to_json(arguments), PAYLOAD_INLINE_BYTES_MAX)
    child = Submission(
        name=name,
        arguments=stored_arguments,
        user=user,
        priority=TASK_PRIORITY_UNSPECIFIED,
        delay_s=0,
        deadline_s=deadline_s,
        timeout_s=0,
        idempotency_key=digest([name, user, key]),
        trace_context={},
        generation=since_ms,
        is_detached=True,
        thread=thread,
        message=message,
    )
    return await Internals(ctx).submit(child)


def raise_outage_if_pool_is_full(refusal: Exception) -> None:
    """Raise Outage if a submission was refused for lack of room in its pool, so that the task is tried again.

    After any other refusal the caller drops the message. It serves many users, and one user's limit must not hold up
    the others.
    """
    if isinstance(refusal, QueueFull) and not refusal.is_user_limit:
        raise Outage(str(refusal)) from None


async def now_ms(ctx: Context) -> int:
    """Return the recorded time, in Unix milliseconds."""
    now = await ctx.now()
    return round(1000 * now.timestamp())
