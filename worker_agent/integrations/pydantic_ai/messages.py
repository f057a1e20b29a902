"""Convert Pydantic AI's messages to and from the JSON that a history stores. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic_ai import RunContext, ToolReturn
from pydantic_ai import messages as parts
from pydantic_core import to_jsonable_python

from worker_agent.common.conversation.files import has_files, inline_file
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, Json
from worker_agent.integrations.common.transcript import FAILED
from worker_agent.integrations.pydantic_ai.nested_files import binary_part, lift_files
from worker_agent.runtime.llm.dialect import Dialect, Role
from worker_agent.runtime.replay.entries.identity import digest

NAMES_VERSION_MIN = 3
"""A task that began before this cluster version gives a PDF no name, because its journal has digests of messages."""
_VOLATILE_FIELDS = frozenset({"timestamp", "run_id", "conversation_id", "instructions", "instruction_parts"})


def attach_files(attachments: Sequence[Json], message: parts.ModelMessage, *, keeps_names: bool) -> None:
    """Add attachments to the user's prompt in a message. See `NAMES_VERSION_MIN`."""
    files = [_user_content(each, keeps_name=keeps_names) for each in attachments]
    if not files:
        return
    for part in message.parts:
        if isinstance(part, parts.UserPromptPart) and isinstance(part.content, str):
            part.content = [part.content, *files] if part.content else files
            return


def stored_content(result: Any) -> Any:
    """Return a tool's result as the history stores it."""
    value = result.return_value if isinstance(result, ToolReturn) else result
    [request] = dump([parts.ModelRequest([parts.ToolReturnPart("", value)])])
    return request["parts"][0]["content"]


def shown_result(result: Any) -> Any:
    """Return a tool's result for `result_entry`: as JSON if it has files, and otherwise as the model reads it."""
    if isinstance(result, str):
        return result
    returned = result if isinstance(result, ToolReturn) else ToolReturn(result)
    content = with_files_of(stored_content(returned.return_value), stored_content(returned.content))
    return content if has_files(content) else parts.ToolReturnPart("", returned.return_value).model_response_str()


def with_files_of(value: Any, content: Any) -> Any:
    """Return the `return_value` of a `ToolReturn` together with the files in its `content`. All are JSON."""
    files = [each for each in content if inline_file(each)] if isinstance(content, list) else []
    if not files:
        return value
    if isinstance(value, list) and has_files(value):
        return [*value, *files]
    return files if value is None else [value, *files]


def tool_names(run: RunContext[Any], *kinds: str) -> set[str]:
    """Return the names of a run's current tools of some kinds."""
    known = run.tool_manager.tools if run.tool_manager else None
    return {name for name, tool in (known or {}).items() if tool.tool_def.kind in kinds}


def tool_results(messages: Sequence[parts.ModelMessage]) -> Json:
    """Return the results of tool calls for the transcript."""
    return {
        part.tool_call_id: shown_result(part.content) if part.outcome == "success" else FAILED
        for message in messages
        for part in message.parts
        if isinstance(part, parts.ToolReturnPart)
    }


def _user_content(part: Json, *, keeps_name: bool) -> parts.UserContent:
    if part["type"] == "text":
        return str(part["text"])
    if part["type"] == "file":
        file = parts.BinaryContent.from_data_uri(part["file"]["file_data"])
        name = part["file"].get("filename")
        if not keeps_name or not name:
            return file
        return parts.BinaryContent(file.data, media_type=file.media_type, identifier=name)
    url = part["image_url"]["url"]
    return parts.BinaryContent.from_data_uri(url) if url.startswith("data:") else parts.ImageUrl(url)


def dump(messages: Sequence[parts.ModelMessage]) -> list[Json]:
    return list(parts.ModelMessagesTypeAdapter.dump_python(list(messages), mode="json"))


def _has_reasoning(response: Json) -> bool:
    # Gemini's signatures are among the details of any part.
    return any(
        part["part_kind"] == "thinking" or "thought_signature" in (part.get("provider_details") or {})
        for part in response["parts"]
    )


def _without_reasoning(response: Json) -> Json | None:
    unsigned = {"id": None, "provider_name": None, "provider_details": None}
    kept = [part | unsigned for part in response["parts"] if part["part_kind"] in ("text", "tool-call")]
    return response | {"parts": kept} if kept else None


def _from_chat(messages: Sequence[Json], *, keeps_names: bool = True) -> list[Json]:
    converted: list[Json] = []
    tool_names: dict[str, str] = {}
    for message in messages:
        content = message["content"]
        if message["role"] == "assistant":
            said = [{"part_kind": "text", "content": content}] if content else []
            for call in message.get("tool_calls", ()):
                tool_names[call["id"]] = call["function"]["name"]
                named = {"tool_name": call["function"]["name"], "tool_call_id": call["id"]}
                said.append({"part_kind": "tool-call", "args": call["function"]["arguments"], **named})
            converted.append({"kind": "response", "parts": said})
        elif message["role"] == "tool":
            named = {"tool_name": tool_names[message["tool_call_id"]], "tool_call_id": message["tool_call_id"]}
            converted.append({"kind": "request", "parts": [{"part_kind": "tool-return", "content": content, **named}]})
        elif isinstance(content, str):
            converted.append({"kind": "request", "parts": [{"part_kind": "user-prompt", "content": content}]})
        else:
            items = [_user_content(each, keeps_name=keeps_names) for each in content]
            converted += dump([parts.ModelRequest([parts.UserPromptPart(items)])])
    return converted


def _results(messages: Sequence[Json]) -> Json:
    given = [part for message in messages if message["kind"] == "request" for part in message["parts"]]
    return {part["tool_call_id"]: part["content"] for part in given if part.get("tool_name") and "content" in part}


def answer_calls(messages: list[Json], results: Json) -> list[Json]:
    """Return a request that gives each unanswered tool call its entry in `results`, or else OUTCOME_UNKNOWN.

    The list is empty if all calls are answered. This implements `Format.answer`.
    """
    calls: dict[str, Json] = {}
    for part in (part for message in messages for part in message["parts"]):
        if part["part_kind"] == "tool-call":
            calls[part["tool_call_id"]] = part
        else:
            calls.pop(part.get("tool_call_id"), None)
    # Reuse the last message's time, so that the prompt is stable and providers can cache it.
    fields = {"part_kind": "tool-return", "timestamp": messages[-1]["timestamp"]} if calls else {}
    answers = []
    for key, call in calls.items():
        content = _with_binary_files(results.get(key, OUTCOME_UNKNOWN))
        answers.append(fields | {"tool_name": call["tool_name"], "tool_call_id": key, "content": content})
    return [{"kind": "request", "parts": answers}] if answers else []


def _with_binary_files(content: Any) -> Any:
    """Replace the data URLs in a result that was stored apart from its message. Pydantic AI would load them as text."""
    if isinstance(content, list):
        return [_with_binary_files(each) for each in content]
    file = inline_file(content)
    if not file or "url" not in content or "kind" not in content:
        return content
    return binary_part(file)


def _role(message: Json) -> Role:
    if message["kind"] == "response":
        return "assistant"
    kinds = {part["part_kind"] for part in message["parts"]}
    if kinds & {"tool-return", "retry-prompt"}:
        return "tool"
    return "user" if "user-prompt" in kinds else "system"


def _content_of(part: Json, *, lifts_files: bool) -> Any:
    """Return a part's content as the model gets it, so that a nested file is neither counted nor cut as a text."""
    content = part.get("content")
    return lift_files(content) if lifts_files and part["part_kind"] == "tool-return" else content


def _contents(message: Json, *, lifts_files: bool = True) -> list[Any]:
    read = [part for part in message["parts"] if part["part_kind"] != "system-prompt"]
    return [_content_of(part, lifts_files=lifts_files) or part.get("args") for part in read]


def _edit_content(message: Json, edit: Callable[[Any], Any], *, lifts_files: bool = True) -> Json:
    def edited(part: Json) -> Json:
        # The result of a tool with a `tool_kind` has a fixed shape.
        is_free = part["part_kind"] in ("user-prompt", "tool-return") and not part.get("tool_kind")
        if not is_free:
            return part
        content = _content_of(part, lifts_files=lifts_files)
        new_content = edit(content)
        return part if new_content == content else part | {"content": new_content}

    return message | {"parts": [*map(edited, message["parts"])]}


DIALECT = Dialect[Json](
    from_chat=_from_chat,
    text_part=str,
    has_calls=lambda message: any(part["part_kind"] == "tool-call" for part in message["parts"]),
    results=_results,
    role=_role,
    contents=_contents,
    edit_content=_edit_content,
    has_reasoning=_has_reasoning,
    without_reasoning=_without_reasoning,
)
EARLIER_DIALECT = replace(
    DIALECT,
    from_chat=partial(_from_chat, keeps_names=False),
    contents=partial(_contents, lifts_files=False),
    edit_content=partial(_edit_content, lifts_files=False),
)
"""For a task that began before `NAMES_VERSION_MIN`, whose history must keep its digest."""


def stable_digest(value: object) -> str:
    def strip(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: strip(each) for key, each in value.items() if key not in _VOLATILE_FIELDS}
        return list(map(strip, value)) if isinstance(value, list) else value

    return digest(strip(to_jsonable_python(value, bytes_mode="base64", fallback=lambda each: type(each).__name__)))
