"""Keep a graph's channel `messages` in line with the history of the task's thread.

When a turn gives the graph new input, each message of the turn before it is marked with that turn's position. The
channel is then replaced with what `ThreadWindow.arrange` keeps. The graph's other channels stay as they are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Any
from uuid import uuid4

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langgraph.channels import BinaryOperatorAggregate, DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.types import Overwrite

from worker_agent.common.conversation.history import LEFT_OUT
from worker_agent.integrations.common.window import ThreadWindow
from worker_agent.integrations.langgraph.inputs import NO_TURN, TURN_KEY, from_chat
from worker_agent.integrations.langgraph.thread import Row, ThreadIndex
from worker_agent.runtime.llm.dialect import Dialect, Role
from worker_agent.runtime.llm.silence import reply_for_silence
from worker_agent.sdk.adapter import Adapter

_DEEP_AGENTS_SUMMARY = "_summarization_event"
"""The channel in which Deep Agents keeps a summary of its own, with an index into `messages`."""
_REASONING_TYPES = ("reasoning", "thinking", "redacted_thinking")
_ROLES: dict[str, Role] = {"system": "system", "human": "user", "tool": "tool"}


def _has_reasoning(message: BaseMessage) -> bool:
    block_types = [each.get("type") for each in message.content if isinstance(each, dict)]
    return "reasoning" in message.additional_kwargs or any(each in _REASONING_TYPES for each in block_types)


def _without_reasoning(message: BaseMessage) -> BaseMessage | None:
    calls = message.tool_calls if isinstance(message, AIMessage) else []
    if not message.text and not calls:
        return None
    metadata = {key: value for key, value in message.response_metadata.items() if key == TURN_KEY}
    return AIMessage(str(message.text), tool_calls=calls, name=message.name, response_metadata=metadata)


def _contents(message: BaseMessage) -> list[Any]:
    calls: list[Any] = [*message.tool_calls, *message.invalid_tool_calls] if isinstance(message, AIMessage) else []
    return [message.content, *(call["args"] for call in calls)]


def _edit_content(message: BaseMessage, edit: Callable[[Any], Any]) -> BaseMessage:
    return message.model_copy(update={"content": edit(message.content)})


DIALECT = Dialect[BaseMessage](
    from_chat=lambda messages: [*map(from_chat, messages)],
    text_part=lambda text: {"type": "text", "text": text},
    has_calls=lambda message: isinstance(message, AIMessage) and bool(message.tool_calls),
    results=lambda messages: {each.tool_call_id: each.content for each in messages if isinstance(each, ToolMessage)},
    role=lambda message: _ROLES.get(message.type, "assistant"),
    contents=_contents,
    edit_content=_edit_content,
    has_reasoning=_has_reasoning,
    without_reasoning=_without_reasoning,
)


def arrange(
    window: ThreadWindow[BaseMessage],
    thread: ThreadIndex,
    checkpoint: Row | None,
    channels: Mapping[str, Any],
    *,
    notes: Mapping[int, str],
) -> set[str]:
    """Replace the messages loaded from `checkpoint` with those that the thread's history keeps.

    Return the names of the channels that have changed. `notes` are for `ThreadWindow.arrange`.
    """
    channel = channels.get("messages")
    if not isinstance(channel, BinaryOperatorAggregate | DeltaChannel | TranscriptChannel):
        return set()
    old = channel.get() if channel.is_available() else []
    if not isinstance(old, list) or not all(isinstance(each, BaseMessage) for each in old):
        return set()

    system = list(takewhile(lambda each: each.type == "system", old))
    if checkpoint:
        last_turn = thread.turn_of(checkpoint)
        stored = _by_turn(old[len(system) :], last_turn.turn_position if last_turn else window.own_position)
    else:
        stored = {}
    # Turns that were left out are gone from the state. So the note stays, until another summary covers them.
    rebuilt = [each.content for each in old if each.response_metadata.get(TURN_KEY) == NO_TURN]
    is_cut = LEFT_OUT in rebuilt and window.history.summary in ("", *rebuilt)
    new = [*system, *window.arrange(stored, notes=notes, is_cut=is_cut)]
    if not old and not new:
        return set()
    for message in new:
        message.id = message.id or str(uuid4())
    channel.update([Overwrite(new)])

    has_moved = [each.content for each in old] != [each.content for each in new[: len(old)]]
    if has_moved and _DEEP_AGENTS_SUMMARY in channels:
        channels[_DEEP_AGENTS_SUMMARY].update([None])
        return {"messages", _DEEP_AGENTS_SUMMARY}
    return {"messages"}


async def end_silence(adapter: Adapter, state: Any) -> None:
    """Give a fixed text to a graph's final reply if the model has said nothing. See `reply_for_silence`."""
    if not adapter.is_in_conversation or not isinstance(state, dict) or state.get("structured_response") is not None:
        return
    messages = state.get("messages")
    if not isinstance(messages, list) or not messages or not all(isinstance(each, BaseMessage) for each in messages):
        return
    if not DIALECT.is_blank_reply(messages[-1]):
        return
    turn = messages[DIALECT.turn_starts(messages)[-1] :]
    text = reply_for_silence(call["name"] for each in turn if isinstance(each, AIMessage) for call in each.tool_calls)
    messages[-1] = _edit_content(messages[-1], lambda _: text)
    if adapter.ctx.thread:
        await adapter.emit_reply(text)


def _by_turn(messages: Sequence[BaseMessage], last_position: int) -> dict[int, list[BaseMessage]]:
    """Group messages by the position of their turn, leaving out those that are marked NO_TURN.

    The messages after the last one that is marked with a position belong to the turn at `last_position`.
    """
    positions = [each.response_metadata.get(TURN_KEY) for each in messages]
    marked = [index for index, position in enumerate(positions) if position]
    # A node may have put a message among earlier ones, such as a missing result. It then goes with its neighbours.
    current = positions[marked[0]] if marked else last_position
    turns = defaultdict[int, list[BaseMessage]](list)
    for index, (message, position) in enumerate(zip(messages, positions, strict=True)):
        if position == NO_TURN:
            continue
        if marked and index > marked[-1]:
            current = last_position
        current = position or current
        assert current is not None
        turns[current].append(message if position else _marked(message, current))
    return turns


def _marked(message: BaseMessage, position: int) -> BaseMessage:
    return message.model_copy(update={"response_metadata": message.response_metadata | {TURN_KEY: position}})
