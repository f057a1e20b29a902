"""Build an OpenAPI 3.1 document from the task catalog, with one operation per task and pipeline."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from pydantic import TypeAdapter

from coordinator import __version__
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.apps.schedules.model import Schedule
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks.model import find_definition, submittable_names
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.chat import replies
from worker_agent.tasks.gateway.chat.request import ChatRequest

Json = dict[str, Any]

_SCHEMAS = "#/components/schemas/"
_EVENT = {
    "type": "object",
    "description": "One server-sent event.",
    "required": ["event", "data"],
    "properties": {
        "event": {"enum": ["accepted", "output", "retract", "waiting", "done", "error"]},
        "id": {"type": "string", "description": "STAGE.INDEX or STAGE.INDEX.ATTEMPT, on `output` and `retract`."},
        "data": {"type": "string", "contentMediaType": "application/json"},
    },
}
_EVENTS = {"text/event-stream": {"schema": _EVENT}}


def openapi_document(catalog: Catalog, scope: Scope, webhook_paths: Sequence[str] = ()) -> Json:
    """Describe the gateway's API, with only the tasks in a token's scope."""
    bodies = TypeAdapter(
        tuple[
            schema.Accepted,
            schema.TaskList,
            schema.StepPage,
            schema.LogPage,
            schema.UserToken,
            schema.SignalAccepted,
            schema.QuestionList,
            schema.AnswerAccepted,
            schema.BlobPage,
            schema.SecretList,
            schema.PostedMessage,
            schema.Rewind,
            schema.Regeneration,
            schema.ThreadTitle,
            schema.Posted,
            schema.Error,
        ]
    )
    schemas = bodies.json_schema(ref_template=_SCHEMAS + "{model}")["$defs"]
    schedules = TypeAdapter(tuple[schema.ScheduleList, schema.ScheduleCount])
    schemas |= schedules.json_schema(ref_template=_SCHEMAS + "{model}")["$defs"]
    chat = TypeAdapter(tuple[ChatRequest, replies.ChatCompletion, replies.ModelList, replies.ChatError])
    schemas |= chat.json_schema(ref_template=_SCHEMAS + "{model}")["$defs"]
    options = [
        *_query(schema.SubmitQuery),
        _header("Idempotency-Key", "A repeat returns the same task. Other arguments are refused."),
    ]
    paths = {}
    for name in filter(scope.lists, submittable_names(catalog)):
        pipeline = catalog.pipelines.get(name)
        first = find_definition(catalog, name)
        last = catalog.tasks.get(pipeline.stages[-1].task) if pipeline else first
        arguments = _embed(schemas, f"{name}.arguments", first.arguments_schema or '{"type": "object"}')
        result = _embed(schemas, f"{name}.result", last.result_schema if last and last.result_schema else "{}")
        task = {"allOf": [_ref("Task"), {"properties": {"result": {"anyOf": [result, {"type": "null"}]}}}]}
        finished = {"description": "The finished task, or its events.", "content": _content(task) | _EVENTS}
        needs_user = scope.user is None and ((first.serial and not first.is_serial_in_thread) or scope.needs_user)
        parameters = [{**each, "required": needs_user and each["name"] == "user"} for each in options]
        operation = _operation(f"submit_{name}", (pipeline or first).description, parameters, finished)
        operation["requestBody"] = {"content": _content(arguments)}
        operation["responses"]["202"] = _response(schema.Accepted)
        paths[f"/v1/tasks/{name}"] = {"post": operation}
    paths |= _chat_paths() | _thread_paths() | {path: _webhook_path(path) for path in webhook_paths}
    paths |= _question_paths() | _front_end_paths() | (_secret_paths() if scope.tasks is None else {})
    return {
        "openapi": "3.1.0",
        "info": {"title": "Fleet Coordinator tasks", "version": __version__},
        "security": [{"token": []}],
        "paths": paths | _common_paths() | _schedule_paths() | (_blob_paths(scope) if scope.tasks is None else {}),
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    }


def _common_paths() -> Json:
    task_id = _in_path("id")
    resume = _header("Last-Event-ID", "Resume after this event.")
    task = _response(schema.Task)
    tasks = _response(schema.TaskList)
    events = {
        "description": "An `output` event per emitted value, then `done` with the task. "
        "A `retract` event lists the `ids` of earlier `output` events to discard.",
        "content": _EVENTS,
    }
    page = [task_id, *_query(schema.PageQuery)]
    steps = _response(schema.StepPage)
    lines = _response(schema.LogPage)
    limits = [{**each, "required": each["name"] == "user"} for each in _query(schema.MintQuery)]
    signal = _operation(
        "signal_task",
        "Send a value to the task's `ctx.wait_for(name)`.",
        [
            task_id,
            _in_path("name"),
            _header("Idempotency-Key", "The task takes one signal with each key. Another value is refused."),
        ],
        _response(schema.SignalAccepted),
    )
    return {
        "/v1/tokens": {"post": _operation("mint_token", "Create a user token.", limits, _response(schema.UserToken))},
        "/v1/tasks": {"get": _operation("list_tasks", "List tasks.", _query(schema.ListQuery), tasks)},
        "/v1/tasks/{id}": {"get": _operation("get_task", "Get a task.", [task_id, *_query(schema.WaitQuery)], task)},
        "/v1/tasks/{id}/cancel": {"post": _operation("cancel_task", "Ask a task to stop.", [task_id], task)},
        "/v1/tasks/{id}/signals/{name}": {
            "post": signal | {"requestBody": {"required": True, "content": _content({})}}
        },
        "/v1/tasks/{id}/steps": {"get": _operation("get_task_steps", "Get a page of its steps.", page, steps)},
        "/v1/tasks/{id}/logs": {"get": _operation("get_task_logs", "Get a page of its log.", page, lines)},
        "/v1/tasks/{id}/events": {"get": _operation("stream_task", "Stream its output.", [task_id, resume], events)},
    }


def _question_paths() -> Json:
    listing = _operation(
        "list_questions",
        "List the open questions that the token may answer.",
        _query(schema.QuestionQuery),
        _response(schema.QuestionList),
    )
    answer = _operation(
        "answer_question",
        "Answer an open question. The body is the answer, such as `true`.",
        [_in_path("id"), *_query(schema.AnswerQuery)],
        _response(schema.AnswerAccepted),
    )
    answer["requestBody"] = {"required": True, "content": _content({})}
    return {"/v1/questions": {"get": listing}, "/v1/questions/{id}/answer": {"post": answer}}


def _chat_paths() -> Json:
    name = _in_path("name")
    key = _header("Idempotency-Key", "Repeated requests with the same key and body are one turn.")
    thread = _header("X-Thread-Id", "Post only the last message, to this thread of the user.")
    chunks = {"type": "object", "description": "An event whose data is a chat.completion.chunk, an error or [DONE]."}
    reply = _response(replies.ChatCompletion)
    reply["content"]["text/event-stream"] = {"schema": chunks}
    complete = _operation(
        "create_chat_completion", "Run one turn as the token's user.", [key, thread], reply, replies.ChatError
    )
    complete["requestBody"] = {"required": True, "content": _content(_ref("ChatRequest"))}
    listing = _operation("list_models", "List the chat tasks.", [], _response(replies.ModelList), replies.ChatError)
    one = _operation("get_model", "Get a chat task.", [name], _response(replies.Model), replies.ChatError)
    return {
        "/v1/models": {"get": listing},
        "/v1/models/{name}": {"get": one},
        "/v1/chat/completions": {"post": complete},
    }


def _thread_paths() -> Json:
    thread = _in_path("id")
    approval = _in_path("approval")
    position = _in_path("position")
    index = _in_path("index")

    def operation(name: str, description: str, query: type[schema.Query], result: str, *path: Json) -> Json:
        return _operation(name, description, [*path, *_query(query)], {"description": result})

    def with_status(status: str, described: Json) -> Json:
        described["responses"][status] = described["responses"].pop("200")
        return described

    def with_body(name: str, described: Json) -> Json:
        return described | {"requestBody": {"required": True, "content": _content(_ref(name))}}

    user = schema.UserQuery
    listing = operation("list_threads", "List a user's threads.", schema.ThreadListQuery, "`threads` and `next`.")
    page = "`thread`, its `events`, and its open `approvals`."
    read = operation("read_thread", "Get a page of a thread.", schema.ThreadQuery, page, thread)
    delete = operation("delete_thread", "Delete a thread, and stop its turns.", user, "It does not exist now.", thread)
    post = _operation("post_message", "Start a turn.", [thread, *_query(user)], _response(schema.Posted))
    again = _operation("regenerate", "Answer a message again.", [thread, *_query(user)], _response(schema.Posted))
    rename = operation("rename_thread", "Change a thread's title.", user, "The thread.", thread)
    rewind = operation("rewind_thread", "Supersede a thread from a message on.", user, "The thread.", thread)
    reset = operation("reset_thread", "Start a conversation anew.", user, "The thread.", thread)
    matches = "`matches`, newest first, and `next`. Even an empty page may have a `next`."
    search = operation(
        "search_threads", "Search a thread, or all with the id `-`.", schema.SearchQuery, matches, thread
    )
    events = "A server-sent event for each event and draft of the thread."
    follow = operation("follow_thread", "Follow a thread across turns.", schema.FollowQuery, events, thread)
    answer = operation("answer_approval", "Answer an approval.", user, "The answer is durable.", thread, approval)
    answer["requestBody"] = {
        "description": "The answer, such as true or false.",
        "required": True,
        "content": _content({}),
    }
    stop = operation("stop_turns", "Cancel unfinished turns.", schema.StopQuery, "How many were `stopped`.", thread)
    download = operation("get_attachment", "Download an attachment.", user, "Its content.", thread, position, index)
    return {
        "/v1/threads": {"get": listing},
        "/v1/threads/{id}": {
            "get": read,
            "patch": with_body("ThreadTitle", rename),
            "delete": with_status("204", delete),
        },
        "/v1/threads/{id}/messages": {"post": with_status("202", with_body("PostedMessage", post))},
        "/v1/threads/{id}/regenerate": {"post": with_status("202", with_body("Regeneration", again))},
        "/v1/threads/{id}/rewind": {"post": with_body("Rewind", rewind)},
        "/v1/threads/{id}/reset": {"post": reset},
        "/v1/threads/{id}/search": {"get": search},
        "/v1/threads/{id}/events": {"get": follow},
        "/v1/threads/{id}/approvals/{approval}": {"post": with_status("204", answer)},
        "/v1/threads/{id}/stop": {"post": stop},
        "/v1/threads/{id}/attachments/{position}/{index}": {"get": download},
    }


def _front_end_paths() -> Json:
    task = _in_path("task")
    thread = _in_path("id")
    events = {"description": "The protocol's events.", "content": {"text/event-stream": {}}}
    user = _query(schema.UserQuery)
    body = {"requestBody": {"required": True, "content": _content({"type": "object"})}}
    run = _operation("run_ag_ui", "Run or join a turn, given AG-UI's `RunAgentInput`.", [task, *user], events)
    send = _operation("send_ai_sdk", "Run a turn for the AI SDK's `useChat`.", [task, *user], events)
    resume = _operation("resume_ai_sdk", "Stream an unfinished turn from its start.", [task, thread, *user], events)
    resume["responses"]["204"] = {"description": "All turns have ended."}
    messages = {"description": "The AI SDK's `UIMessage[]`.", "content": _content({"type": "array"})}
    read = _operation("read_ai_sdk", "Get a thread's latest messages.", [task, thread, *user], messages)
    return {
        "/v1/ag-ui/{task}": {"post": run | body},
        "/v1/ai-sdk/{task}": {"post": send | body},
        "/v1/ai-sdk/{task}/{id}/stream": {"get": resume},
        "/v1/ai-sdk/{task}/{id}/messages": {"get": read},
    }


def _webhook_path(path: str) -> Json:
    description = "A webhook of this gateway's app. The sender's signature takes the place of a token."
    operation = _operation(f"webhook{path}", description, [], {"description": "The app's reply."})
    operation["responses"]["204"] = {"description": "The task is durable, or the app has ignored the event."}
    return {"post": operation | {"security": [], "requestBody": {"content": {"*/*": {}}}}}


def _schedule_paths() -> Json:
    name = _in_path("name")
    user = _query(schema.UserQuery)
    count = _response(schema.ScheduleCount)
    one = _response(Schedule)
    options = [{**each, "required": each["name"] == "task"} for each in _query(schema.ScheduleQuery)]
    put = _operation("put_schedule", "Create or replace a schedule.", [name, *options], one)
    named = [name, *user]
    return {
        "/v1/schedules": {
            "get": _operation("list_schedules", "List a user's schedules.", user, _response(schema.ScheduleList)),
            "delete": _operation("delete_schedules", "Delete all of a user's schedules.", user, count),
        },
        "/v1/schedules/{name}": {
            "put": put | {"requestBody": {"content": _content({"type": "object"})}},
            "get": _operation("get_schedule", "Get a schedule with its last run.", named, one),
            "delete": _operation("delete_schedule", "Delete a schedule.", named, count),
        },
        "/v1/schedules/{name}/pause": {"post": _operation("pause_schedule", "Start no more runs.", named, count)},
        "/v1/schedules/{name}/resume": {"post": _operation("resume_schedule", "Undo a pause.", named, count)},
    }


def _blob_paths(scope: Scope) -> Json:
    def query(kind: type[schema.Query]) -> list[Json]:
        return [{**each, "required": scope.user is None and each["name"] == "user"} for each in _query(kind)]

    one = [_in_path("name"), *query(schema.BlobQuery)]
    content: Json = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
    put = _operation(
        "put_blob", "Upload a blob. The name changes once all of it has arrived.", one, _response(schema.Blob)
    )
    get = _operation("get_blob", "Download a blob.", one, {"description": "Its content.", "content": content})
    delete = _operation("delete_blob", "Delete a blob.", one, {"description": "It does not exist now."})
    delete["responses"]["204"] = delete["responses"].pop("200")
    listing = _operation("list_blobs", "List a user's blobs.", query(schema.BlobListQuery), _response(schema.BlobPage))
    return {
        "/v1/blobs": {"get": listing},
        "/v1/blobs/{name}": {"put": put | {"requestBody": {"content": content}}, "get": get, "delete": delete},
    }


def _secret_paths() -> Json:
    user = _query(schema.UserQuery)
    one = [_in_path("name"), *user]
    listing = _operation("list_secrets", "List a user's secrets, without values.", user, _response(schema.SecretList))
    put = _operation("set_secret", "Create or replace a secret.", one, {"description": "It is durable."})
    put["requestBody"] = {"required": True, "content": {"text/plain": {"schema": {"type": "string"}}}}
    delete = _operation("delete_secret", "Delete a secret.", one, {"description": "It does not exist now."})
    for each in (put, delete):
        each["responses"]["204"] = each["responses"].pop("200")
    return {"/v1/secrets": {"get": listing}, "/v1/secrets/{name}": {"put": put, "delete": delete}}


def _embed(schemas: Json, name: str, text: str) -> Json:
    """Add a standalone JSON Schema to `schemas` and return a reference to it.

    Its definitions become components too. They are prefixed, because two tasks may use one name for different types.
    """

    def relocate(node: Json) -> Json:
        target = node.get("$ref")
        if isinstance(target, str) and target.startswith("#"):
            node["$ref"] = _SCHEMAS + name + target.replace("#/$defs/", "#.", 1)[1:]
        return node

    schemas[name] = root = json.loads(text, object_hook=relocate)
    if isinstance(root, dict):
        schemas.update({f"{name}.{key}": value for key, value in root.pop("$defs", {}).items()})
    return _ref(name)


def _operation(name: str, description: str, parameters: list[Json], success: Json, error: type = schema.Error) -> Json:
    responses = {"200": success, "default": _response(error)}
    # The HTTP server itself refuses a malformed request, or one with a line of over 8 KiB.
    responses["default"]["content"]["text/plain"] = {}
    return {"operationId": name, "description": description, "parameters": parameters, "responses": responses}


def _query(query: type[schema.Query]) -> list[Json]:
    fields = query.model_json_schema()["properties"]
    return [{"name": name, "in": "query", "schema": field} for name, field in fields.items()]


def _in_path(name: str) -> Json:
    return {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}


def _header(name: str, description: str) -> Json:
    return {"name": name, "in": "header", "description": description, "schema": {"type": "string"}}


def _response(body: type) -> Json:
    return {"description": body.__doc__, "content": _content(_ref(body.__name__))}


def _content(body: Json) -> Json:
    return {"application/json": {"schema": body}}


def _ref(name: str) -> Json:
    return {"$ref": _SCHEMAS + name}
