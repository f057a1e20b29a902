"""Keep a conversation in the user's state, behind the SDK's session interface."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import agents
from agents import Agent, TResponseInputItem
from pydantic_core import to_jsonable_python

from worker_agent.errors import PermanentError
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, Format, Json, MessageLog, TurnLog
from worker_agent.integrations.openai_agents.runner_call import RunnerCall
from worker_agent.runtime.llm.dialect import Dialect, Role
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.context import Context

_AGENT_KEY_PREFIX = "agent after "


class StateSession(agents.SessionABC):
    """A conversation in the user's state.

    Args:
        ctx: The handler's context.
        key: The state key.
        resume: Start a turn with the agent that the last one handed off to.
    """

    def __init__(self, ctx: Context, key: str = "history", *, resume: bool = True) -> None:
        self.session_id = digest([ctx.user, key])
        self._log = MessageLog(ctx, key, Format("call_id", "output", _answer_calls, DIALECT))
        self._resume = resume
        self._run: RunnerCall | None = None
        self._stored: list[Any] = []
        """During a turn: the conversation as it was at the start."""

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the last `limit` items, or all, oldest first."""
        items = [*self._stored, *self._run.added] if self._run else (await self._log.read()).messages
        if limit is None and self.session_settings:
            limit = self.session_settings.limit
        return items if limit is None or limit < 0 else items[max(0, len(items) - limit) :]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Add items to the end."""
        if self._run:
            self._run.added += to_jsonable_python(items)
        elif items:
            await TurnLog(self._log).save(to_jsonable_python(items), is_end=True)

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it, or None if there is none. During a turn, only its own items count."""
        items: list[Any] = self._run.added if self._run else (await self._log.read()).messages
        if items and not self._run:
            await self._log.pop()
        return items.pop() if items else None

    async def clear_session(self) -> None:
        """Delete the conversation, including a turn that is running."""
        await self._log.clear()

    async def _begin(self, current: RunnerCall, agent: Agent[Any], items: list[Json]) -> Agent[Any]:
        """Start a turn with its input. Return the agent that answers."""
        if self._run:
            raise PermanentError("two runs use one StateSession at the same time; give each its own")
        self._run = current
        conversation = await self._log.read()
        self._stored = conversation.messages
        current.source = conversation.source
        state = conversation.state
        current.turn = TurnLog(self._log, digest(items), base=state)
        if self._resume:
            key = _AGENT_KEY_PREFIX + agent.name
            first = _find_agent(agent, state.get(key))

            def changes() -> Json:
                """Return the agent with which the next turn starts, if any turn has handed off."""
                last = current.agent or first
                return {} if first is agent and last is agent else {key: last.name}

            current.turn.state = changes
            current.agent = first
        await current.turn.save(items)
        return current.agent or agent


def results_of(items: Any) -> Json:
    """Return the results of the tool calls among some items, by their ids."""
    return {each["call_id"]: each["output"] for each in items if each.get("type") == "function_call_output"}


def with_files(text: str, files: list[Json]) -> Json:
    """Return a user's message with attachments, which are content parts of Chat Completions."""
    content: list[Json] = [{"type": "input_text", "text": text}] if text else []
    for file in files:
        if "text" in file:
            content.append({"type": "input_text", "text": file["text"]})
        elif "file" in file:
            content.append({"type": "input_file", **file["file"]})
        else:
            content.append({"type": "input_image", "image_url": file["image_url"]["url"], "detail": "auto"})
    return {"role": "user", "content": content}


def _from_chat(messages: Sequence[Json]) -> list[Json]:
    items: list[Json] = []
    for message in messages:
        content = message["content"]
        if message["role"] == "tool":
            items.append({"type": "function_call_output", "call_id": message["tool_call_id"], "output": content})
        elif isinstance(content, list):
            items.append(with_files("", content))
        elif content:
            items.append({"role": message["role"], "content": content})
        calls = message.get("tool_calls", ())
        items += [{"type": "function_call", "call_id": call["id"], **call["function"]} for call in calls]
    return items


def _find_agent(first: Agent[Any], name: str | None) -> Agent[Any]:
    """Return the agent of this name that handoffs lead to, or else the first."""
    found = [first]
    for agent in found:  # The list grows on the way.
        if agent.name == name:
            return agent
        for handoff in agent.handoffs:
            target = handoff if isinstance(handoff, Agent) else handoff._agent_ref and handoff._agent_ref()
            if isinstance(target, Agent) and all(target is not old for old in found):
                found.append(target)
    return first


def _answer_calls(items: list[Json], results: Json) -> list[Json]:
    """Return an output item for each unanswered tool call, with its entry in `results` or else OUTCOME_UNKNOWN."""
    answered = results_of(items)
    call_ids = [each["call_id"] for each in items if each.get("type") == "function_call"]
    return [
        {"type": "function_call_output", "call_id": call_id, "output": results.get(call_id, OUTCOME_UNKNOWN)}
        for call_id in call_ids
        if call_id not in answered
    ]


def _role(item: Json) -> Role:
    if item.get("role") in ("system", "developer"):
        return "system"
    if item.get("role") == "user":
        return "user"
    return "tool" if item.get("type") == "function_call_output" else "assistant"


def _edit_content(item: Json, edit: Callable[[Any], Any]) -> Json:
    field = "output" if "output" in item else "content"
    return item | {field: edit(item[field])}


def _without_reasoning(item: Json) -> Json | None:
    is_kept = item.get("role") == "assistant" or "call_id" in item  # The calls of hosted tools have no such id.
    return {key: value for key, value in item.items() if key != "id"} if is_kept else None


DIALECT = Dialect[Json](
    from_chat=_from_chat,
    text_part=lambda text: {"type": "input_text", "text": text},
    has_calls=lambda item: item.get("type") == "function_call",
    results=results_of,
    role=_role,
    contents=lambda item: [item[field] for field in ("content", "output", "arguments") if field in item],
    edit_content=_edit_content,
    has_reasoning=lambda item: item.get("type") == "reasoning",
    without_reasoning=_without_reasoning,
)
