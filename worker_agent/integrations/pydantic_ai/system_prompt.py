"""Give each run the system prompt of the running code.

Pydantic AI puts an agent's system prompt into a conversation's first message, where no deployment would reach it. So
the parts that come from the agent are marked. A history does not store them, and each run replaces those that it is
given. Any other system message is the application's data, and stays.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from pydantic_ai import ModelRequestNode, RunContext
from pydantic_ai import messages as parts
from pydantic_ai.models import Model

_MARK = "is_agent_system_prompt"
"""A key in the `metadata` of a part, which no model sees."""


async def renew_system_prompt(run: RunContext[Any], node: ModelRequestNode[Any, Any]) -> None:
    """Begin a run's messages with the agent's current system prompt. `node` has the run's first request."""
    request = node.request
    if not run.messages and not node.is_resuming_without_prompt:  # Pydantic AI has just added it.
        request.parts = [_marked(each) if isinstance(each, parts.SystemPromptPart) else each for each in request.parts]
        return
    if not run.agent:
        return
    resolved = await run.agent.system_prompt_parts(
        deps=run.deps, model=cast(Model, run.model), message_history=run.messages, prompt=run.prompt, usage=run.usage
    )
    system = [_marked(each) for each in resolved]
    request.parts = [each for each in request.parts if not _is_from_agent(each)]
    run.messages[:] = without_system_prompt(run.messages)
    if not system:
        return
    if not run.messages:
        request.parts = [*system, *request.parts]
    elif isinstance(run.messages[0], parts.ModelRequest):
        run.messages[0] = replace(run.messages[0], parts=[*system, *run.messages[0].parts])
    else:  # The conversation begins with a greeting.
        run.messages.insert(0, parts.ModelRequest(system))


def without_system_prompt(messages: Sequence[parts.ModelMessage]) -> list[parts.ModelMessage]:
    """Return the messages without an agent's system prompt. Those that are passed in are not changed."""
    kept: list[parts.ModelMessage] = []
    for message in messages:
        if isinstance(message, parts.ModelResponse) or not any(map(_is_from_agent, message.parts)):
            kept.append(message)
            continue
        other_parts = [each for each in message.parts if not _is_from_agent(each)]
        if other_parts:
            kept.append(replace(message, parts=other_parts))
    return kept


def _marked(part: parts.SystemPromptPart) -> parts.SystemPromptPart:
    return replace(part, metadata={**(part.metadata or {}), _MARK: True})


def _is_from_agent(part: parts.ModelRequestPart) -> bool:
    if not isinstance(part, parts.SystemPromptPart):
        return False
    # Pydantic AI itself adds a part when a dynamic prompt with on_change="append" has a new value.
    return part.dynamic_ref is not None or _MARK in (part.metadata or {})
