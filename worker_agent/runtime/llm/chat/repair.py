"""Tell a model what is wrong with the JSON in its reply, in the form that an agent of Pydantic AI uses. Pure."""

from __future__ import annotations

import re
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_ai.messages import ModelRequestPart, RetryFeedbackPart, RetryInfo, ToolReturnPart

from worker_agent.common.model_errors import ModelError
from worker_agent.runtime.llm.chat.request import ChatRequest, parse_reply
from worker_agent.runtime.llm.messages import Reply

_ARGUMENTS = TypeAdapter(dict[str, Any])
_ANY_JSON: TypeAdapter[Any] = TypeAdapter(Any)
_OPENING_FENCE = re.compile(r"```(?:json)?", re.IGNORECASE)


def without_code_fence(text: str) -> str:
    """Return the JSON of a model that has formatted it as Markdown, perhaps with prose around it.

    Several blocks give invalid JSON, so the model is asked again. The first one might be only an example.
    """
    opening = _OPENING_FENCE.search(text)
    is_bare_json = text.lstrip().startswith(("{", "[", '"'))  # Its strings may hold fences.
    if not opening or is_bare_json:
        return text
    block = text[opening.end() :].rsplit("```", maxsplit=1)[0]
    return block.strip()


def feedback(request: ChatRequest, reply: Reply) -> list[ModelRequestPart]:
    """Return what to answer so that the model corrects its reply, or nothing if the reply is valid."""
    if reply.tool_calls:
        return _feedback_on_calls(reply.tool_calls)
    if request.json_format is None:
        return []
    validate = request.reply_class.model_validate_json if request.reply_class else _ANY_JSON.validate_json
    try:
        validate(reply.text)
    except ValidationError as error:
        problems = error.errors(include_url=False, include_context=False)
        return [RetryFeedbackPart(problems, retry=RetryInfo("validation_error"))]
    return []


def invalid_reply_error(request: ChatRequest, reply: Reply) -> ModelError:
    """Return the exception for a reply that stays invalid."""
    if reply.tool_calls:
        return ModelError(f"{reply.model} keeps calling a tool with arguments that are not a JSON object")
    try:
        parse_reply(request.reply_class, reply)
    except ModelError as error:
        return error
    return ModelError(f"the reply of {reply.model} is not valid JSON; its finish reason is {reply.finish_reason!r}")


def _feedback_on_calls(calls: list[dict[str, Any]]) -> list[ModelRequestPart]:
    problems = [_problem(call["function"]["arguments"]) for call in calls]
    if not any(problems):
        return []
    results: list[ModelRequestPart] = []
    for call, problem in zip(calls, problems, strict=True):
        text = f"{problem or 'Another call was invalid'}. No tool was run, so make all of these calls again."
        results.append(ToolReturnPart(call["function"]["name"], text, call["id"], outcome="retried"))
    return results


def _problem(arguments: str) -> str:
    try:
        _ARGUMENTS.validate_json(arguments)
    except ValidationError as error:
        return error.errors()[0]["msg"]
    return ""
