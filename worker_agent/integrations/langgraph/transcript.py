"""Add a graph's conversation to the task's thread: what its nodes write to the channel `messages`.

A subgraph that is a node, and shares that channel, is shown like the top level.

Whether a model's reply is part of the conversation is known only when its node ends. So its text is streamed only if
that is likely, and is corrected at the node's end. The events are stored with the note of the node or the tool call.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple
from uuid import UUID

from langchain_core.callbacks import AsyncCallbackHandler
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.runnables.config import var_child_runnable_config
from langgraph._internal._constants import CONFIG_KEY_TASK_ID
from langgraph.channels.binop import _get_overwrite
from langgraph.constants import END, TAG_NOSTREAM
from langgraph.pregel import Pregel

from coordinator.common.runtime.variables import setting
from worker_agent.common.conversation.files import inline_file
from worker_agent.integrations.common.approvals import DENIED
from worker_agent.integrations.langgraph.inputs import as_messages
from worker_agent.sdk.adapter import TOOL_FAILED, Adapter, Events, ToolCall, message_entry, result_entry

CALL_KEY = "__tool_call"
"""The config key of the value that distinguishes a tool call from the others of its node."""
_REJECTED = "User rejected the tool call"
"""How LangChain's human-in-the-loop middleware begins a denial."""


class ThreadEventBuilder:
    """Builds the thread events of one run in one attempt."""

    def __init__(self, adapter: Adapter, graph: Any, emits_text: bool) -> None:
        self.adapter = adapter
        self.emits_text = emits_text
        self.graphs: dict[str, ShownGraph] = {}
        """The outermost graph under "", and each unfinished subgraph under the id of its node's LangGraph task."""
        self.nodes: dict[str, GraphNode] = {}
        """The nodes whose end is not recorded yet, by the id of their LangGraph task."""
        self.lock = asyncio.Lock()
        """Held from a node's last emitted text until its end is journaled, because a turn has only one draft reply."""
        self._outermost = graph

    def enter(self, task_id: str, channels: Mapping[str, Any]) -> ShownGraph | None:
        """Note that a graph starts inside a LangGraph task, or as the outermost. Return it, unless it is private."""
        if not self.graphs:
            return self.graphs.setdefault("", ShownGraph(self._outermost, channels, depth=0, may_end_run=True))
        node = self.nodes.get(task_id)
        if not node:
            return None
        parent = node.graph
        # A graph that a node's own code calls is private, because that code decides what becomes of its messages.
        subgraph = getattr(parent.compiled.nodes.get(node.name), "bound", None)
        writes_messages = isinstance(subgraph, Pregel) and "messages" in subgraph.output_channels
        if not writes_messages or "messages" not in parent.channels:
            return None
        shown = ShownGraph(subgraph, channels, depth=parent.depth + 1, may_end_run=parent.is_last(node.name))
        self.graphs[task_id] = shown
        return shown

    @property
    def calls(self) -> list[Any]:
        """The tool calls of the model's last message in each graph. A subgraph begins with its parent's messages."""
        calls: list[Any] = []
        for graph in self.graphs.values():
            latest = next((each.tool_calls for each in reversed(graph.messages) if isinstance(each, AIMessage)), [])
            calls += [each for each in latest if each not in calls]
        return calls


class ShownGraph(NamedTuple):
    """A running graph whose messages are the conversation."""

    compiled: Any
    channels: Mapping[str, Any]
    depth: int
    may_end_run: bool
    """Whether no node of an enclosing graph follows it."""

    @property
    def messages(self) -> list[Any]:
        """The value of the channel `messages`, without the writes of the nodes that are still running."""
        channel = self.channels.get("messages")
        value = channel.get() if channel and channel.is_available() else None
        return value if isinstance(value, list) else []

    def is_last(self, name: str) -> bool:
        """Return whether no node can follow this one, so that it is neither a router nor a guardrail."""
        builder = getattr(self.compiled, "builder", None)
        if not self.may_end_run or not builder or builder.branches.get(name) or builder.nodes[name].ends:
            return False
        return all(end == END for start, end in builder.edges if start == name)


class GraphNode(AsyncCallbackHandler):
    """One running node of a shown graph. It is also a callback handler that receives the model's tokens."""

    run_inline = True

    def __init__(self, transcript: ThreadEventBuilder, graph: ShownGraph, task: Any) -> None:
        self.graph = graph
        self.name: str = task.name
        self.answered: set[str] = set()
        """The ids of the tool calls whose results have been added to the thread."""
        self.added: list[BaseMessage] = []
        self._transcript = transcript
        self._task = task
        self._loop = asyncio.get_running_loop()
        self._live_call: UUID | None = None
        self._streamed: list[str] = []
        self._hidden: set[str | None] = set()
        """The ids of the replies that are tagged not to be streamed."""
        transcript.nodes[task.id] = self
        callbacks = task.config.get("callbacks")
        if transcript.emits_text and callbacks:
            callbacks.add_handler(self)

    def tap_output_aiter(self, run_id: UUID, output: Any) -> Any:
        """Return the output unchanged. Chat models stream only if a callback has this method and `tap_output_iter`."""
        return output

    tap_output_iter = tap_output_aiter

    async def on_chat_model_start(self, serialized: Any, messages: Any, *, run_id: UUID, **call: Any) -> None:
        """Stream a call that continues the conversation, if it has tools or is in the last node."""
        metadata = call.get("metadata") or {}
        options = (call.get("invocation_params") or {}) | (call.get("options") or {})
        is_alone = len(self._transcript.nodes) == self.graph.depth + 1  # The others are the subgraphs around it.
        if not is_alone or TAG_NOSTREAM in (call.get("tags") or ()):
            return
        is_in_node = metadata.get("langgraph_checkpoint_ns") == self._task.config["metadata"]["langgraph_checkpoint_ns"]
        if not is_in_node or "lc_tool_call_id" in metadata:  # It is in a subgraph or a tool.
            return
        if options.get("ls_structured_output_format") or options.get("response_format"):
            return
        if not options.get("tools") and not self.graph.is_last(self.name):
            return
        prompt_end = [each.text for each in messages[0][-1:]]
        conversation_end = [each.text for each in as_messages(self.graph.messages[-1:])]
        if prompt_end == conversation_end:
            self._live_call = run_id

    async def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **_: Any) -> None:
        """Emit a piece of the reply that `on_chat_model_start` has chosen to stream."""
        if run_id != self._live_call or not chunk:
            return
        emitting = self._emit(chunk.message)
        if asyncio.get_running_loop() is self._loop:
            await emitting
        else:  # A plain node runs its callbacks on a loop of its own.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(emitting, self._loop))

    async def on_llm_end(self, response: Any, *, tags: Sequence[str] | None = None, **_: Any) -> None:
        """Remember a reply that must not be shown."""
        if TAG_NOSTREAM in (tags or ()):
            self._hidden.update(each.message.id for each in response.generations[0] if hasattr(each, "message"))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Wrap the node's code. Then collect the new messages from its writes, before LangGraph applies them."""
        try:
            yield
        except Exception:  # The node starts again from its beginning, also after an interrupt.
            self.retract()
            del self._transcript.nodes[self._task.id]
            raise
        writes = [(name, _get_overwrite(value)[1] or value) for name, value in self._task.writes]
        if any(name == "structured_response" and value is not None for name, value in writes):
            return
        subgraph = self._transcript.graphs.get(self._task.id)  # Its own nodes have shown its messages.
        shown = [*self.graph.messages, *(subgraph.messages if subgraph else ())]
        old = {getattr(each, "id", None) or id(each) for each in shown}
        for value in (value for name, value in writes if name == "messages"):
            values = value if isinstance(value, list) else [value]
            self.added += as_messages([each for each in values if (getattr(each, "id", None) or id(each)) not in old])

    async def show(self) -> Events:
        """Correct the streamed text so that it matches the node's new messages, and return their thread events."""
        replies = [each for each in self.added if isinstance(each, AIMessage)]
        visible = [each for each in replies if each.id not in self._hidden and self._transcript.emits_text]
        if not visible or "".join(self._streamed) != "".join(each.text for each in visible):
            self.retract()
            for index, each in enumerate(visible):
                await self._emit(each, "\n\n" if index and any(self._streamed) else "")
        calls = [call for each in replies for call in each.tool_calls]
        results = [entry for each in self.added for entry in self.result(each, calls)]
        self._transcript.graphs.pop(self._task.id, None)
        return [message_entry([*map(shown_call, calls)]), *results] if replies else results

    def result(self, message: Any, calls: Sequence[Any] = ()) -> Events:
        """Return the thread event for a tool's result, unless it was added already or its call is not in the thread."""
        if not isinstance(message, ToolMessage) or message.tool_call_id in self.answered:
            return []
        call_id = message.tool_call_id
        if all(each["id"] != call_id for each in (*calls, *self._transcript.calls)):
            return []
        self.answered.add(call_id)
        if message.status == "error":
            is_denied = message.text.startswith((DENIED, _REJECTED))
            return [result_entry(call_id, DENIED if is_denied else TOOL_FAILED, is_error=True)]
        return [result_entry(call_id, _shown_result(message))]

    def retract(self) -> None:
        """Retract the node's text, including that of an earlier attempt."""
        self._streamed.clear()
        with self._own_part():
            self._transcript.adapter.retract_output()

    async def _emit(self, message: BaseMessage, separator: str = "") -> None:
        blocks: Any = message.content_blocks
        reasoning = "".join(each.get("reasoning", "") for each in blocks if each["type"] == "reasoning")
        text = separator + message.text if message.text else ""
        self._streamed.append(text)
        with self._own_part():
            await self._transcript.adapter.emit_reply(text, reasoning)

    def _own_part(self) -> AbstractContextManager[None]:
        """Record the block's output in a separate scope, so it can be retracted without what the node's code emits."""
        config: Any = {"configurable": {CONFIG_KEY_TASK_ID: self._task.id, CALL_KEY: "text"}}
        return setting(var_child_runnable_config, config)


def _shown_result(message: ToolMessage) -> object:
    """Return the texts and the files of a tool's result, without its other blocks."""
    blocks = message.content if isinstance(message.content, list) else []
    if not any(map(inline_file, blocks)):
        return message.text
    return [each for each in blocks if isinstance(each, str) or each.get("type") == "text" or inline_file(each)]


def shown_call(call: Any) -> ToolCall:
    """Convert a tool call of LangChain."""
    return ToolCall(call["id"] or "", call["name"], json.dumps(call["args"], ensure_ascii=False, default=str))
