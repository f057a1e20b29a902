"""Say how the answer of each kind of callback is stored and restored. No I/O."""

from __future__ import annotations

from typing import Any

import agents
from agents import GuardrailFunctionOutput, HandoffInputData, RetryDecision, ToolGuardrailFunctionOutput
from agents.run_error_handlers import RunErrorHandlerResult

from worker_agent.integrations.common.callbacks import Answer, Arguments, Kind, yes_or_no


def _split_guardrail(result: Any, _: Arguments) -> Answer | None:
    if type(result) is not GuardrailFunctionOutput:
        return None
    return Answer(bool(result.tripwire_triggered), result.output_info)


def _split_tool_guardrail(result: Any, _: Arguments) -> Answer | None:
    if type(result) is not ToolGuardrailFunctionOutput:
        return None
    return Answer(result.behavior, result.output_info)


def _split_tool_use(result: Any, arguments: Arguments) -> Answer | None:
    """Keep a tool's own output by its index, because the SDK recognizes it by its identity."""
    if not isinstance(result, agents.ToolsToFinalOutputResult):
        return None
    is_final = bool(result.is_final_output)
    for index, each in enumerate(arguments[1]):
        if each.output is result.final_output:
            return Answer([is_final, index])
    return Answer([is_final, None], result.final_output)


def _join_tool_use(answer: Answer, arguments: Arguments) -> agents.ToolsToFinalOutputResult:
    is_final, index = answer.decision
    output = answer.value if index is None else arguments[1][index].output
    return agents.ToolsToFinalOutputResult(is_final, output)


def _split_error_handler(result: Any, _: Arguments) -> Answer:
    if isinstance(result, RunErrorHandlerResult):
        return Answer({"include_in_history": result.include_in_history}, result.final_output)
    return Answer(None, result)


def _join_error_handler(answer: Answer, _: Arguments) -> Any:
    return RunErrorHandlerResult(answer.value, **answer.decision) if answer.decision else answer.value


def _split_retry(result: Any, _: Arguments) -> Answer:
    return Answer(dict(vars(result)) if isinstance(result, RetryDecision) else bool(result))


def _join_retry(answer: Answer, _: Arguments) -> Any:
    if isinstance(answer.decision, bool):
        return answer.decision
    decision = RetryDecision(retry=False)
    vars(decision).update(answer.decision)  # The constructor does not take the SDK's own flags.
    return decision


_ITEM_FIELDS = ("input_history", "pre_handoff_items", "new_items", "input_items")


def _handoff_items(data: HandoffInputData) -> list[Any]:
    history = () if isinstance(data.input_history, str) else data.input_history
    return [*history, *data.pre_handoff_items, *data.new_items]


def _handoff_question(data: HandoffInputData) -> object:
    return [data.input_history, [each.raw_item for each in (*data.pre_handoff_items, *data.new_items)]]


def _split_handoff_input(result: Any, arguments: Arguments) -> Answer | None:
    """Keep each item that the filter has passed on by its index. A new `RunItem` holds an agent, so it has no JSON."""
    if not isinstance(result, HandoffInputData) or getattr(result, "_nested_history_owned_items", None):
        return None
    indexes = {id(each): index for index, each in enumerate(_handoff_items(arguments[0]))}
    fields: dict[str, Any] = {}
    for name in _ITEM_FIELDS:
        items = getattr(result, name)
        if items is None or isinstance(items, str):
            fields[name] = items
        elif all(id(each) in indexes or isinstance(each, dict) for each in items):
            fields[name] = [indexes.get(id(each), each) for each in items]
        else:
            return None
    return Answer(fields)


def _join_handoff_input(answer: Answer, arguments: Arguments) -> HandoffInputData:
    data: HandoffInputData = arguments[0]
    given = _handoff_items(data)
    fields = dict(answer.decision)
    for name, items in answer.decision.items():
        if isinstance(items, list):
            fields[name] = tuple(given[each] if isinstance(each, int) else each for each in items)
    return data.clone(**fields)


NEEDS_APPROVAL = yes_or_no(lambda _run, arguments, call_id: [arguments, call_id])
IS_ENABLED = yes_or_no(lambda _run, agent: agent.name)
TOOL_FILTER = yes_or_no(lambda context, tool: [context.agent.name, tool.name], is_no_on_error=True)
HOSTED_APPROVAL = Kind(
    question=lambda request: request.data,
    split=lambda result, _: Answer(result),
    join=lambda answer, _: answer.decision,
)
GUARDRAIL = Kind(
    question=lambda _run, agent, checked: [agent.name, checked],
    split=_split_guardrail,
    join=lambda answer, _: GuardrailFunctionOutput(answer.value, answer.decision),
    stops_run=bool,
)
TOOL_GUARDRAIL = Kind(
    question=lambda data: [data.context.tool_call_id, data.context.tool_arguments, getattr(data, "output", None)],
    split=_split_tool_guardrail,
    join=lambda answer, _: ToolGuardrailFunctionOutput(answer.value, answer.decision),
    stops_run=lambda behavior: behavior["type"] == "raise_exception",
)
TOOL_USE = Kind(
    question=lambda _run, results: [[each.tool.name, each.output] for each in results],
    split=_split_tool_use,
    join=_join_tool_use,
)
HANDOFF_FILTER = Kind(question=_handoff_question, split=_split_handoff_input, join=_join_handoff_input)
ERROR_HANDLER = Kind(
    question=lambda failure: failure.run_data.last_agent.name,
    split=_split_error_handler,
    join=_join_error_handler,
)
RETRY_POLICY = Kind(
    question=lambda context: [context.attempt, str(context.error)],
    split=_split_retry,
    join=_join_retry,
)
