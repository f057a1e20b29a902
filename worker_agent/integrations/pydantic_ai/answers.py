"""Say how the answer of each kind of callback is stored and restored. No I/O."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from pydantic_ai import ModelRetry, RunContext, ToolDefinition

from worker_agent.errors import NonDeterministic
from worker_agent.integrations.common.callbacks import Answer, Arguments, Kind, yes_or_no

_DECIDING_FIELDS = ("name", "kind", "sequential", "durable", "defer_loading")
"""The fields of a tool's definition that decide how a call runs. The others are left to each deployment."""


class Rejection(NamedTuple):
    """An error that makes the model try its output again."""

    error: Exception


def _place(run: RunContext[Any], *_: object) -> object:
    return [run.run_step, run.tool_call_id]


def _split_tools(result: Any, arguments: Arguments) -> Answer | None:
    given = {each.name: each for each in arguments[1]}
    if not isinstance(result, list) or any(each.name not in given for each in result):
        return None  # Pydantic AI refuses it.
    return _answer_of({each.name: each for each in result}, given)


def _join_tools(answer: Answer, arguments: Arguments) -> list[ToolDefinition]:
    """Leave out a tool that a deployment has added since, because the callback might have hidden it."""
    given = {each.name: each for each in arguments[1]}
    prepared = answer.value or {}
    tools = []
    for name, changes in answer.decision.items():
        if name in given:
            fields = {field: getattr(given[name], field) for field in _DECIDING_FIELDS}
            tools.append(replace(prepared.get(name, given[name]), **(fields | changes)))
    return tools


def _split_tool(result: ToolDefinition | None, arguments: Arguments) -> Answer:
    [given] = arguments[1]
    return _answer_of({given.name: result} if result else {}, {given.name: given})


def _join_tool(answer: Answer, arguments: Arguments) -> ToolDefinition | None:
    return next(iter(_join_tools(answer, arguments)), None)


def _answer_of(prepared: dict[str, ToolDefinition], given: dict[str, ToolDefinition]) -> Answer:
    """Return the offered tools with the changes to their deciding fields. The value is the edited definitions."""
    decision = {}
    for name, tool in prepared.items():
        changed = [field for field in _DECIDING_FIELDS if getattr(tool, field) != getattr(given[name], field)]
        decision[name] = {field: getattr(tool, field) for field in changed}
    edited = {name: tool for name, tool in prepared.items() if tool != given[name]}
    return Answer(decision, edited or None)


def _split_output(result: Any, arguments: Arguments) -> Answer:
    if isinstance(result, Rejection):
        is_plain = type(result.error) is ModelRetry
        return Answer({"retry": str(result.error)}, None if is_plain else result.error)
    if result is arguments[1]:
        return Answer("unchanged")
    return Answer("replaced", [result])  # The list tells an output of None from no output.


def _join_output(answer: Answer, arguments: Arguments) -> Any:
    if isinstance(answer.decision, dict):
        has_error = isinstance(answer.value, Exception)
        return Rejection(answer.value if has_error else ModelRetry(answer.decision["retry"]))
    if answer.decision == "unchanged":
        return arguments[1]
    if not isinstance(answer.value, list):
        raise NonDeterministic(
            "an output validator or an output function has returned an object that cannot be stored, and does not "
            "return it in the replay; return a value that a step can store, or read its data in current_context().step"
        )
    return answer.value[0]


APPROVAL = yes_or_no(lambda run, tool, _arguments: [_place(run), tool.name])
TOOLS = Kind(question=_place, split=_split_tools, join=_join_tools, stores_value=False)
TOOL = Kind(question=_place, split=_split_tool, join=_join_tool, stores_value=False)
OUTPUT = Kind(question=_place, split=_split_output, join=_join_output)
