"""Pass a message that a channel cannot deliver on to another of the user's channels.

This is for what the app says unasked, such as a reminder. A reply would make no sense in another conversation.
"""

from __future__ import annotations

from coordinator.api.records import ThreadEvent
from coordinator.apps.threads.calls import File
from worker_agent.channels.common import RECEIVED_KEPT, received_key
from worker_agent.channels.links import linked_threads
from worker_agent.sdk.context import Context

PASSED_KEY = "channels/passed"
"""The state key of a log of forwarded messages, which prevents a cycle between channels.

Each entry has the forwarding task's id, and the channels that the message has been in.
"""
PASSED_KEPT = 200
CLAIMED_KEY = "channels/claimed"
"""The state key of a log of the events that some task has begun to forward."""


async def pass_on_once(ctx: Context, channel: str, event: ThreadEvent) -> None:
    """Call `pass_on`, unless another task has. Each part of a message can be refused, or reported as undelivered."""
    if _is_unasked(event) and await ctx.transaction("claim", _claim, ctx, f"{channel}/{event.id}"):
        await pass_on(ctx, channel, event)


async def pass_on(ctx: Context, channel: str, event: ThreadEvent) -> None:
    """Forward a proactive message, such as a reminder, to the first linked channel that has not had it."""
    if not _is_unasked(event):
        return
    # In a step, because a replay could not read what has been trimmed from the logs since.
    route = await ctx.step("find another channel", _extend_route, ctx, channel, task_id=event.turn, text=event.text)
    if not route:
        return
    await ctx.transaction("note route", _note_route, ctx, route)
    source = ctx.threads.get(channel)
    files = [File(await source.download(each), each.media_type, each.filename) for each in event.attachments]
    await ctx.threads.get(route[-1]).say(event.text, files, is_notice=event.is_notice, is_markdown=event.is_markdown)


def _is_unasked(event: ThreadEvent) -> bool:
    return event.type in ("assistant", "notice") and event.turn_position == event.position


async def _claim(ctx: Context, name: str) -> bool:
    if name in await ctx.state.tail(CLAIMED_KEY, PASSED_KEPT):
        return False
    await ctx.state.append(CLAIMED_KEY, name)
    await ctx.state.trim(CLAIMED_KEY, keep=PASSED_KEPT)
    return True


async def _extend_route(ctx: Context, channel: str, *, task_id: str, text: str) -> list[str]:
    """Return the channels that a task's message has been in and then the next one, or [] if there is none."""
    received = await ctx.state.tail(received_key(channel), RECEIVED_KEPT)
    if any(each.get("task") == task_id for each in received):
        return []  # It is the channel's own reply, such as "Stopped."
    passed = await ctx.state.tail(PASSED_KEY, PASSED_KEPT)
    route = next((each["route"] for each in passed if each["task"] == task_id), [channel])
    others = [thread for thread in await linked_threads(ctx) if thread.id not in route]
    for thread in others:
        if any(each.turn == task_id and each.text == text for each in await thread.events()):
            return []  # The app has said it in several channels itself.
    return [*route, others[0].id] if others else []


async def _note_route(ctx: Context, route: list[str]) -> None:
    await ctx.state.append(PASSED_KEY, {"task": ctx.task_id, "route": route})
    await ctx.state.trim(PASSED_KEY, keep=PASSED_KEPT)
