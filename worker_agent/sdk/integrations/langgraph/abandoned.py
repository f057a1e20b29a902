"""Answer the tool calls that a new message abandons at an interrupt.

LangGraph would leave them in the thread without results, and providers refuse every request that contains such a call.
"""

from __future__ import annotations

from typing import Any

from langchain_core.messages import AIMessage, ToolCall, ToolMessage, convert_to_messages
from langgraph.channels import LastValue
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

from worker_agent.sdk.integrations.langgraph.run import Run
from worker_agent.sdk.integrations.langgraph.thread import VALUE

NO_RESULT = "This tool call has no result: its turn stopped to ask a question, and was abandoned."


def with_tool_results(
    graph: Pregel[Any, Any, Any, Any], run: Run, state: StateSnapshot, input: dict[str, Any]
) -> dict[str, Any]:
    """Return `input` with results for the tool calls at the end of `state`, unless it deals with them itself."""
    completed = dict(input)
    for key, value in input.items():
        match state.values.get(key) if isinstance(state.values, dict) else None:
            case [*_, AIMessage(tool_calls=[_, *_]) as asking] if not isinstance(graph.channels[key], LastValue):
                added = value if isinstance(value, list) else [value]
                if all(each.type in ("human", "system") for each in convert_to_messages(added)):
                    completed[key] = [*(_result(run, state, call) for call in asking.tool_calls), *added]
    return completed


def _result(run: Run, state: StateSnapshot, call: ToolCall) -> ToolMessage:
    owners = tuple(f"{task.id}/{call['id']}/" for task in state.tasks)
    for row in run.thread.rows:
        if row.kind == "result" and row.id.startswith(owners):
            if isinstance(result := run.load(row.refs[VALUE]), ToolMessage):
                return result
            return ToolMessage("The tool ran, but its turn was abandoned.", tool_call_id=call["id"], name=call["name"])
    return ToolMessage(NO_RESULT, tool_call_id=call["id"], name=call["name"], status="error")
