"""Give an agent the tools of the user's page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pydantic_ai import RunContext, ToolDefinition
from pydantic_ai import messages as parts
from pydantic_ai.toolsets import AbstractToolset, ExternalToolset

from worker_agent.integrations.common.approvals import ask_page
from worker_agent.integrations.pydantic_ai.history import turn_of
from worker_agent.sdk.adapter import ToolCall
from worker_agent.sdk.context import current_context
from worker_agent.sdk.front_end import FrontEnd

_FRONT_END_TOOLSET = "front_end"


def front_end_toolset(front_end: FrontEnd | None) -> AbstractToolset[Any]:
    """Return the tools of the user's page, for the `toolsets` of one run. A call waits until the page has run it.

    Args:
        front_end: The task's parameter of that name. Without a page, the toolset is empty.
    """
    functions = [each["function"] for each in front_end.tools] if front_end else []
    definitions = [
        ToolDefinition(name=each["name"], description=each["description"], parameters_json_schema=each["parameters"])
        for each in functions
    ]
    return ExternalToolset(definitions, id=_FRONT_END_TOOLSET)


async def front_end_results(run: RunContext[Any], calls: Sequence[parts.ToolCallPart]) -> dict[str, Any]:
    """Have the page run those of some external calls that are for its tools. Return the results by call id."""
    known = (run.tool_manager.tools if run.tool_manager else None) or {}
    names = {name for name, tool in known.items() if tool.tool_def.toolset_id == _FRONT_END_TOOLSET}
    results: dict[str, Any] = {}
    for call in calls:
        if call.tool_name in names:
            shown = ToolCall(call.tool_call_id, call.tool_name, call.args_as_json_str())
            results[shown.id] = await ask_page(current_context(), shown, turn=turn_of(run))
    return results
