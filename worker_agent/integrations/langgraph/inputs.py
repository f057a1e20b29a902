"""Add to a graph's input what the handler does not pass: attachments, and the messages before the user's."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage, convert_to_messages

from worker_agent.sdk.adapter import Adapter

TURN_KEY = "thread_turn"
"""The key in a message's `response_metadata` for its turn's position, or NO_TURN. It is not sent to providers."""
NO_TURN = 0
"""The TURN_KEY value of messages that every turn rebuilds, from the thread's transcript or a chat client's history."""


async def with_thread_input(adapter: Adapter, input: Any) -> Any:
    """Add the turn's attachments to an input that ends with a user's message."""
    messages = _messages_of(input)
    if not messages or messages[-1].type != "human":
        return input
    *earlier, last = messages
    files = await adapter.thread_files(takes_documents=True)
    if not files:
        return input
    return input | {"messages": [*earlier, _with_files(last, files)]}


def with_client_history(adapter: Adapter, input: Any) -> Any:
    """Add a chat client's history and attachments to an input that ends with a user's message.

    As in a thread, the history precedes the input. Only the system messages at its start stay first.
    """
    messages = _messages_of(input)
    if not messages or messages[-1].type != "human":
        return input
    system = list(takewhile(lambda each: each.type == "system", messages))
    *earlier, last = messages[len(system) :]
    history = [from_chat(each.as_chat()) for each in adapter.client_history() or ()]
    if history and _outline(earlier[: len(history)]) == _outline(history):
        return input  # The handler has passed `ctx.history()`, which has the files too.
    return input | {"messages": [*system, *history, *earlier, _with_files(last, adapter.client_files())]}


def from_chat(message: dict[str, Any]) -> BaseMessage:
    """Convert a Chat Completions message to a LangChain message that is marked NO_TURN."""
    content = message["content"]
    metadata = {TURN_KEY: NO_TURN}
    if message["role"] == "tool":
        return ToolMessage(content, tool_call_id=message["tool_call_id"], response_metadata=metadata)
    if message["role"] == "user":
        blocks: Any = content if isinstance(content, str) else [*map(_content_block, content)]
        return HumanMessage(blocks, response_metadata=metadata)
    calls = [
        {"id": call["id"], "name": call["function"]["name"], "args": json.loads(call["function"]["arguments"])}
        for call in message.get("tool_calls", ())
    ]
    return AIMessage(content, tool_calls=calls, response_metadata=metadata)


def as_messages(value: Any) -> list[BaseMessage]:
    """Return the messages in a value of the channel `messages`, or none if it holds something else."""
    with suppress(ValueError, NotImplementedError):  # A graph may keep anything under this name.
        return convert_to_messages(value if isinstance(value, list) else [value])
    return []


def _outline(messages: Sequence[BaseMessage]) -> list[tuple[str, str]]:
    return [(each.type, each.text) for each in messages]


def _messages_of(input: Any) -> list[BaseMessage]:
    return as_messages(input.get("messages")) if isinstance(input, dict) else []


def _with_files(message: BaseMessage, files: Sequence[dict[str, Any]]) -> BaseMessage:
    if not files or not isinstance(message.content, str):
        return message
    text = [{"type": "text", "text": message.content}] if message.content else []
    return message.model_copy(update={"content": [*text, *map(_content_block, files)]})


def _content_block(part: dict[str, Any]) -> dict[str, Any]:
    """Convert a Chat Completions file part to a LangChain content block. LangChain accepts other parts unchanged."""
    if part["type"] != "file":
        return part
    header, _, data = part["file"]["file_data"].partition(",")
    media_type = header.removeprefix("data:").removesuffix(";base64")
    return {"type": "file", "base64": data, "mime_type": media_type, "filename": part["file"]["filename"]}
