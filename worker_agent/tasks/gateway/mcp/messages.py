"""Convert between tasks and MCP's messages. Pure.

Revision 2026-07-28 has its version and the client's capabilities in every request, and tasks as an extension, for which
`mcp_types` has no classes. The earlier revisions begin with `initialize`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import mcp_types as types
from mcp_types.version import HANDSHAKE_PROTOCOL_VERSIONS, MODERN_PROTOCOL_VERSIONS
from pydantic import BaseModel

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.fleet.tasks.model import FINAL_STATES, user_error
from coordinator.fleet.tasks.waits import new_answer
from worker_agent.tasks.gateway.chat.text import describe_question
from worker_agent.tasks.gateway.mcp import forms

Json = dict[str, Any]
TASKS = "io.modelcontextprotocol/tasks"
HANDSHAKE_VERSIONS = HANDSHAKE_PROTOCOL_VERSIONS[1:]
"""The supported MCP revisions that begin with `initialize`. The oldest is left out: it has no streamable HTTP."""
POLL_INTERVAL_MS = 1_000
_NAME_PARAMETERS = {"tools/call": "name", **dict.fromkeys(("tasks/get", "tasks/update", "tasks/cancel"), "taskId")}
_HTTP_STATUS = {
    types.HEADER_MISMATCH: 400,
    types.MISSING_REQUIRED_CLIENT_CAPABILITY: 400,
    types.UNSUPPORTED_PROTOCOL_VERSION: 400,
}


class RpcError(Exception):
    """A JSON-RPC error, with the HTTP status that it is sent with."""

    def __init__(self, code: int, message: str, data: Json | None = None, status: int = 200) -> None:
        self.body = dump(types.ErrorData(code=code, message=message, data=data))
        self.status = _HTTP_STATUS.get(code, status)


def dump(model: BaseModel) -> Json:
    """Return a message as it is sent."""
    return model.model_dump(mode="json", by_alias=True, exclude_none=True)


def read_envelope(request: types.JSONRPCRequest, headers: Mapping[str, str]) -> types.ClientCapabilities | None:
    """Return the capabilities in a request, or None if it is of an earlier revision. Raises RpcError."""
    params, version = request.params or {}, headers.get("Mcp-Protocol-Version")
    meta = params["_meta"] if isinstance(params.get("_meta"), dict) else {}
    if types.PROTOCOL_VERSION_META_KEY not in meta and version in (None, *HANDSHAKE_VERSIONS):
        return None
    for key in (types.PROTOCOL_VERSION_META_KEY, types.CLIENT_CAPABILITIES_META_KEY):
        if key not in meta:
            raise RpcError(types.INVALID_PARAMS, f"params._meta has no {key!r}; add it", status=400)
    mirrored = {
        "Mcp-Protocol-Version": meta[types.PROTOCOL_VERSION_META_KEY],
        "Mcp-Method": request.method,
        "Mcp-Name": params.get(_NAME_PARAMETERS.get(request.method, "")),
    }
    for name, value in mirrored.items():
        if (value is not None or name != "Mcp-Name") and headers.get(name, "").strip() != value:
            raise RpcError(types.HEADER_MISMATCH, f"header {name} differs from the body; set it to {value!r:.100}")
    if version not in MODERN_PROTOCOL_VERSIONS:
        data = {"supported": list(MODERN_PROTOCOL_VERSIONS), "requested": version}
        raise RpcError(types.UNSUPPORTED_PROTOCOL_VERSION, f"unsupported protocol version {version!r:.100}", data)
    return types.ClientCapabilities.model_validate(meta[types.CLIENT_CAPABILITIES_META_KEY])


def has_forms(capabilities: types.ClientCapabilities) -> bool:
    """Return whether a client supports form elicitation, which is implied if its capability names no mode."""
    modes = capabilities.elicitation
    return modes is not None and (modes.form is not None or modes.url is None)


def tool(definition: TaskDefinition) -> types.Tool:
    """Return the MCP tool definition for a task."""
    returned = json.loads(definition.result_schema or "{}")
    is_structured = returned.get("type") == "object" and not _returns_content(definition)
    arguments = json.loads(definition.arguments_schema or "{}")
    if definition.chat:
        arguments.pop("patternProperties", None)  # It is for a chat client's history, and some providers refuse it.
    return types.Tool(
        name=definition.name,
        description=definition.description or definition.name,
        input_schema={"type": "object", **arguments},
        output_schema=returned if is_structured else None,
    )


def _returns_content(definition: TaskDefinition) -> bool:
    return bool(json.loads(definition.result_schema or "{}").get("title") == "CallToolResult")


def tool_result(definition: TaskDefinition, result: str) -> Json:
    """Convert a task's JSON result to an MCP `CallToolResult`."""
    if _returns_content(definition):
        return dump(types.CallToolResult.model_validate_json(result))
    value = json.loads(result)
    converted = dump(
        types.CallToolResult(content=[types.TextContent(text=value if isinstance(value, str) else result)])
    )
    return converted | ({"structuredContent": value} if isinstance(value, dict) else {})


def tool_error(message: str) -> Json:
    """Return a result that tells the model what went wrong."""
    return dump(types.CallToolResult(content=[types.TextContent(text=message)], is_error=True))


def task_status(task: task_pb2.TaskInfo, may_ask: bool) -> Json:
    """Describe a task, except for the `result` of a completed one."""
    code, message = user_error(task)
    status: Json = {"status": "completed"}
    if task.questions and may_ask:
        status = {"status": "input_required", "inputRequests": {each.id: elicitation(each) for each in task.questions}}
    elif task.state not in FINAL_STATES:
        status = {"status": "working"}
        message = "\n".join(describe_question(task.id, each) for each in task.questions)
    elif task.state == task_pb2.TASK_STATE_CANCELLED:
        status = {"status": "cancelled"}
    elif code in ("internal_error", "expired"):
        status = {"status": "failed", "error": RpcError(types.INTERNAL_ERROR, message).body}
    changes_ms = [task.submitted_unix_ms, task.finished_unix_ms, *(each.started_unix_ms for each in task.attempts)]
    return {
        "taskId": task.id,
        **status,
        **({"statusMessage": message} if message else {}),
        "createdAt": datetime.fromtimestamp(task.submitted_unix_ms / 1000, UTC).isoformat(),
        "lastUpdatedAt": datetime.fromtimestamp(max(changes_ms) / 1000, UTC).isoformat(),
        "ttlMs": None,  # It counts from the creation, but a task is kept for a time after its end.
        "pollIntervalMs": POLL_INTERVAL_MS,
    }


def elicitation(question: task_pb2.TaskQuestion) -> Json:
    """Return the request that asks the user a question."""
    fields: Json = {"answer": {"type": "string", "title": "Answer", "description": "Leave this empty to approve."}}
    form = {"type": "object", "properties": fields}
    if question.expects.refuses_yes:
        form = forms.form_for(question.expects.schema)
    elif question.HasField("expects") and not question.expects.takes_reason:
        fields.clear()
    if len(question.signals) > 1:
        fields["signal"] = {"type": "string", "title": "Choice", "enum": list(question.signals)}
        form["required"] = ["signal"]
    message = question.prompt or f"The task waits for {' or '.join(question.signals)}."
    return dump(types.ElicitRequest(params=types.ElicitRequestFormParams(message=message, requested_schema=form)))


def answer(question: task_pb2.TaskQuestion, result: types.ElicitResult) -> task_pb2.TaskSignal:
    """Return the signal for the user's answer. Only a form that is accepted as it is gives True."""
    fields = {name: value for name, value in (result.content or {}).items() if value not in ("", None)}
    is_accepted = result.action == "accept"
    must_choose = is_accepted and len(question.signals) > 1
    name = fields.pop("signal", "" if must_choose else question.signals[0])
    if not isinstance(name, str) or name not in question.signals:
        raise RpcError(types.INVALID_PARAMS, f"invalid signal {name!r:.100}; choose one that the form lists")
    value: object
    if not is_accepted:
        value = False
    elif question.expects.refuses_yes:
        value = forms.read_form(question.expects.schema, fields)
    elif not fields:
        value = True
    elif fields.keys() == {"answer"}:
        value = fields["answer"]
    else:
        value = fields
    return new_answer(name, value, question.id)
