"""Answer one MCP request. Nothing is kept between requests, so any gateway can answer the next one.

What a later request needs is in the ids that the client sends back. None of them grants anything: the token decides.

| Id | Holds |
| --- | --- |
| `taskId`, `requestState` | The task's id |
| `Mcp-Session-Id` (earlier revisions) | A random part, and whether the client can ask its user |
| The id of an elicitation (earlier revisions) | The task's id and the question's |
| The id of an event (earlier revisions) | The task's id and the call's |
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import secrets
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from typing import Any

import mcp_types as types
from aiohttp import web
from mcp_types.version import MODERN_PROTOCOL_VERSIONS
from pydantic import ValidationError

from coordinator import __version__
from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidArguments,
    InvalidRequest,
    Refused,
    TaskFinished,
    TaskNotFound,
)
from coordinator.common.runtime.shielding import shield
from coordinator.features.auth.tokens.model import Token
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, parse_reference
from coordinator.features.blobs.transfer import load_value, store_value
from coordinator.fleet.tasks.model import user_error
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.gateway.blobs import read_limited
from worker_agent.tasks.gateway.bodies import first_error
from worker_agent.tasks.gateway.chat.text import describe_question
from worker_agent.tasks.gateway.mcp import messages
from worker_agent.tasks.gateway.mcp.messages import TASKS, Json, RpcError, dump
from worker_agent.tasks.gateway.responses import count_if_unserved, describe_error, encode_event, error_headers
from worker_agent.tasks.gateway.routes import TaskRoutes, submitting, trace_context
from worker_agent.tasks.gateway.usage import usage_of

MESSAGE_BYTES_MAX = 4 << 20
"""The largest MCP request or tool result. Each is buffered and parsed whole on the worker's event loop."""
SERVER = types.Implementation(name="fleet-coordinator", version=__version__)
_FORMS = ".forms"
"""The suffix of the session id of a client that supports form elicitation, and so can ask its user questions."""
_CALL = "mcp-call"
"""The key in a task's trace context by which a cancellation finds it."""


class Exchange:
    """One authorized HTTP request."""

    def __init__(self, request: web.Request, token: Token, router: TaskRouter, user: str, tasks: TaskRoutes) -> None:
        self._request = request
        self._token = token
        self._router = router
        self._user = user
        self._tasks = tasks
        self._id: str | int | None = None
        self._session = request.headers.get("Mcp-Session-Id", "")
        self._may_ask = self._session.endswith(_FORMS)
        """Whether the client can ask its user."""
        self._is_modern = False
        """Whether the client uses an MCP revision without `initialize`, and states its capabilities in each request."""
        self._has_tasks = False
        """Whether the client supports MCP's tasks extension."""
        self._is_under_way = False
        """Whether the stream of a call has begun, and has not had the result yet."""

    async def respond(self) -> web.StreamResponse:
        """Return the response. An error is a JSON-RPC error, except for a refusal of the token."""
        started_s = asyncio.get_running_loop().time()
        try:
            if self._request.method == "GET":
                return await self._resume(self._request.headers.get("Last-Event-ID", ""))
            message = _parse(await read_limited(self._request, MESSAGE_BYTES_MAX))
            match message:
                case types.JSONRPCRequest():
                    self._id = message.id
                    response = await self._dispatch(message)
                    return web.json_response(self._result(response)) if isinstance(response, dict) else response
                case types.JSONRPCResponse(id=str(asked)):
                    task_id, _, question_id = asked.partition(" ")
                    await self._answer(await self._router.get(task_id), {question_id: message.result})
                case types.JSONRPCNotification(method="notifications/cancelled", params={"requestId": call_id}):
                    await self._cancel_call(call_id)
            return web.Response(status=202)
        except ConnectionError, Forbidden:
            raise
        except Exception as error:
            problem = _rpc_error(error)
            if isinstance(error, CoordinatorError):
                status, _ = describe_error(error)
                count_if_unserved(self._request, status, started_s)
                if status == 429:  # Clients and proxies back off by the status, and not by the body.
                    return web.json_response(self._error(problem), status=429, headers=error_headers(error, 429))
            status = problem.status if self._id is not None else max(problem.status, 400)
            return web.json_response(self._error(problem), status=status)

    async def _dispatch(self, message: types.JSONRPCRequest) -> Json | web.StreamResponse:
        params = message.params or {}
        capabilities = messages.read_envelope(message, self._request.headers)
        if capabilities is not None:
            self._is_modern = True
            self._may_ask = messages.has_forms(capabilities)
            self._has_tasks = TASKS in (capabilities.extensions or {})
        match message.method:
            case "server/discover" if self._is_modern:
                offered = types.ServerCapabilities(tools=types.ToolsCapability(), extensions={TASKS: {}})
                return dump(types.DiscoverResult(supported_versions=[*MODERN_PROTOCOL_VERSIONS], capabilities=offered))
            case "initialize" if not self._is_modern:
                return self._initialize(types.InitializeRequestParams.model_validate(params))
            case "ping" if not self._is_modern:
                return {}
            case "tools/list":
                catalog = await self._router.catalog.get()
                tasks = sorted(catalog.tasks.items())
                tools = [messages.tool(each) for name, each in tasks if each.mcp and self._token.scope.lists(name)]
                return dump(types.ListToolsResult(tools=tools))
            case "tools/call":
                return await self._call(types.CallToolRequestParams.model_validate(params))
            case "tasks/get" | "tasks/update" | "tasks/cancel" if self._is_modern:
                self._require_tasks()
                return await self._use_task(message.method, params)
        problem = f"unknown method {message.method[:100]!r}; this server has only tools"
        raise RpcError(types.METHOD_NOT_FOUND, problem, status=404 if self._is_modern else 200)

    def _initialize(self, params: types.InitializeRequestParams) -> web.Response:
        versions = messages.HANDSHAKE_VERSIONS
        offered = types.ServerCapabilities(tools=types.ToolsCapability())
        version = params.protocol_version if params.protocol_version in versions else versions[-1]
        result = types.InitializeResult(protocol_version=version, capabilities=offered, server_info=SERVER)
        session = secrets.token_hex(16)
        if messages.has_forms(params.capabilities):
            session += _FORMS
        return web.json_response(self._result(dump(result)), headers={"Mcp-Session-Id": session})

    def _require_tasks(self) -> None:
        if not self._has_tasks:
            data: Json = {"requiredCapabilities": {"extensions": {TASKS: {}}}}
            raise RpcError(types.MISSING_REQUIRED_CLIENT_CAPABILITY, f"this needs a client with {TASKS}", data)

    async def _use_task(self, method: str, params: Json) -> Json:
        task = await self._router.get(types.GetTaskRequestParams.model_validate(params).task_id)
        if method == "tasks/get":
            status = messages.task_status(task, self._may_ask)
            if status["status"] == "completed":
                status["result"] = await self._outcome(task)
            return status
        if method == "tasks/cancel":
            await self._router.cancel(task.id)
            return {}
        answers = params.get("inputResponses")
        if not isinstance(answers, dict):
            raise InvalidRequest("inputResponses is missing; send an object with the keys of inputRequests")
        await self._answer(task, answers)
        return {}

    async def _call(self, params: types.CallToolRequestParams) -> Json | web.StreamResponse:
        catalog = await self._router.catalog.get(lambda each: params.name in each.tasks)
        definition = catalog.tasks.get(params.name)
        if not (definition and definition.mcp and self._token.scope.lists(params.name)):
            raise InvalidRequest(f"unknown tool {params.name[:100]!r}; see tools/list")
        if definition.mcp == "task":
            self._require_tasks()
        if params.request_state:  # The client repeats a call, with the answers that it was asked for.
            task_id = params.request_state
            task = await self._router.get(task_id)
            if task.name != params.name:
                raise InvalidRequest("requestState belongs to another tool; send the one that this call has returned")
            await self._answer(task, params.input_responses or {})
        else:
            try:
                task_id = await self._submit(params)
            except InvalidArguments as error:
                return messages.tool_error(str(error))  # The model can correct them.
        # A call that has had to ask the user is no longer quick.
        if self._has_tasks and (definition.mcp != "quick" or params.request_state):
            created = messages.task_status(await self._router.get(task_id), self._may_ask)
            created = {name: value for name, value in created.items() if name not in ("inputRequests", "error")}
            return created | {"resultType": "task", "status": "working"}  # The client then gets the details.
        return await self._stream(task_id, (params.meta or {}).get("progress_token"))

    async def _submit(self, params: types.CallToolRequestParams) -> str:
        submission = task_pb2.TaskSubmission(
            name=params.name, user=self._user, is_interactive=True, trace_context=trace_context(self._request)
        )
        arguments = json.dumps(params.arguments or {}, ensure_ascii=False)
        key = self._request.headers.get("Idempotency-Key")
        if key:  # A proxy adds one, so that it may repeat the request.
            submission.idempotency_key = f"mcp/{_digest(key, self._session, self._id, arguments)}"
            submission.has_proxy_key = self._tasks.has_proxy_key(self._request)
        if self._session:
            submission.trace_context[_CALL] = _digest(self._session, self._id)
        self._router = self._router.following(wants_output=True)
        with submitting(self._request, self._token, self._user, params.name):
            async with self._router.permit_turn(submission) as router:
                submission.arguments = await store_value(router.blobs(self._user), arguments, PAYLOAD_INLINE_BYTES_MAX)
                return (await router.submit(submission)).id

    async def _answer(self, task: task_pb2.TaskInfo, answers: Mapping[str, object]) -> None:
        """Send the answers to the questions that are still open. A late one must not answer the next wait."""
        asked = [each for each in task.questions if each.id in answers]
        signals = [messages.answer(each, types.ElicitResult.model_validate(answers[each.id])) for each in asked]
        for question, signal in zip(asked, signals, strict=True):
            with suppress(TaskFinished, Refused):
                if question.expects.refuses_no and signal.value == "false":  # Or the user would be asked for ever.
                    await self._router.cancel(task.id)
                else:
                    await self._router.signal(task.id, signal)

    async def _cancel_call(self, call_id: object) -> None:
        states = [task_pb2.TASK_STATE_WAITING, task_pb2.TASK_STATE_RUNNING]
        page = await self._router.list_tasks(task_pb2.ListTasksRequest(user=self._user, states=states))
        for listed in page.tasks:
            if listed.parent_id:
                continue
            task = await self._router.get(listed.id)  # A list has no trace contexts.
            if task.trace_context.get(_CALL) == _digest(self._session, call_id):
                await self._router.cancel(listed.id)
                return

    async def _resume(self, event_id: str) -> web.StreamResponse:
        if not event_id:  # The client offers to listen, but the server never speaks first.
            return web.Response(status=405, headers={"Allow": "POST"})
        task_id, _, call_id = event_id.partition(" ")
        task = await self._router.get(task_id)
        self._id = types.CancelledNotificationParams.model_validate_json(f'{{"requestId":{call_id}}}').request_id
        return await self._stream(task.id, None)

    async def _stream(self, task_id: str, progress_token: str | int | None) -> web.StreamResponse:
        try:
            return await self._tasks.stream(
                self._request,
                "StreamTask",
                self._events(task_id, progress_token),
                lambda error: _event(self._error(_rpc_error(error))),
            )
        finally:
            # In revision 2026-07-28, a client cancels a call by closing its connection. Before the stream has begun,
            # it may be a proxy that closes, to repeat the request elsewhere.
            transport = self._request.transport
            is_closed = transport is None or transport.is_closing()
            if self._is_modern and is_closed and self._is_under_way:
                with suppress(CoordinatorError):
                    await shield(self._router.cancel(task_id))

    async def _events(self, task_id: str, progress_token: str | int | None) -> AsyncGenerator[bytes]:
        self._is_under_way = True
        # Clients before 2025-11-25 fail on an event without data.
        if self._request.headers.get("Mcp-Protocol-Version") == messages.HANDSHAKE_VERSIONS[-1]:
            yield encode_event("message", "", f"{task_id} {json.dumps(self._id)}")
        progress_numbers = itertools.count(1)
        asked: set[str] = set()
        async with aclosing(self._router.stream(task_id)) as updates:
            async for update in updates:
                questions = [each for each in update.questions if each.id not in asked]
                asked.update(each.id for each in questions)
                if progress_token is not None:
                    for note in self._notes(task_id, update, questions):
                        progress = {
                            "progressToken": progress_token,
                            "progress": next(progress_numbers),
                            "message": note,
                        }
                        yield _event({"jsonrpc": "2.0", "method": "notifications/progress", "params": progress})
                if not questions or not self._may_ask:
                    continue
                requests = {each.id: messages.elicitation(each) for each in questions}
                if self._is_modern:  # The call ends here, and the client repeats it with the answers.
                    result = {"resultType": "input_required", "inputRequests": requests, "requestState": task_id}
                    break
                for question_id, request in requests.items():
                    yield _event({"jsonrpc": "2.0", "id": f"{task_id} {question_id}", **request})
            else:
                result = await self._outcome(update.task)
        self._is_under_way = False
        yield _event(self._result(result))

    def _notes(self, task_id: str, update: task_pb2.TaskUpdate, questions: list[task_pb2.TaskQuestion]) -> list[str]:
        """Return the progress messages for an update. A client that cannot ask its user is told how to answer."""
        notes = [_text(each.value) for each in update.output if each.value]
        notes.append(update.notice)
        if not self._may_ask:
            notes += [describe_question(task_id, each) for each in questions]
        return [note for note in notes if note]

    async def _outcome(self, task: task_pb2.TaskInfo) -> Json:
        """Return the tool's result for a task that has ended. A model reads it, so it never has an exception's text."""
        if task.state != task_pb2.TASK_STATE_SUCCEEDED:
            code, message = user_error(task)
            return messages.tool_error(f"{code}: {message}")
        large = parse_reference(task.result)
        if large and large.size_bytes > MESSAGE_BYTES_MAX:
            return messages.tool_error(f"the result exceeds {MESSAGE_BYTES_MAX} bytes; get it from /v1/tasks/{task.id}")
        if large:
            await usage_of(self._request).reserve_memory(large.size_bytes)
        catalog = await self._router.catalog.get()
        definition = catalog.tasks.get(task.name) or TaskDefinition()
        result = await load_value(self._router.blobs(task.user), task.result or "null")
        return messages.tool_result(definition, result)

    def _result(self, result: Json) -> Json:
        if self._is_modern:
            meta = {**result.get("_meta", {}), types.SERVER_INFO_META_KEY: dump(SERVER)}
            result = {"resultType": "complete", **result, "_meta": meta}
        return {"jsonrpc": "2.0", "id": self._id, "result": result}

    def _error(self, error: RpcError) -> Json:
        return {"jsonrpc": "2.0", "id": self._id, "error": error.body}


def _parse(body: bytes) -> types.JSONRPCMessage:
    try:
        return types.jsonrpc_message_adapter.validate_json(body)
    except ValidationError as error:
        code = types.PARSE_ERROR if error.errors()[0]["type"] == "json_invalid" else types.INVALID_REQUEST
        raise RpcError(code, "the body is not one JSON-RPC message; send each in a request of its own") from None


def _rpc_error(error: Exception) -> RpcError:
    if isinstance(error, RpcError):
        return error
    if isinstance(error, ValidationError):
        name, problem = first_error(error, 8)
        return RpcError(types.INVALID_PARAMS, f"invalid {name or 'parameters'}: {problem}")
    code = types.INVALID_PARAMS if isinstance(error, InvalidRequest | TaskNotFound) else types.INTERNAL_ERROR
    described = describe_error(error)[1]
    return RpcError(code, described.message, {"code": described.code})


def _event(message: Json) -> bytes:
    return encode_event("message", json.dumps(message))


def _text(value: str) -> str:
    return json.loads(value) if value.startswith('"') else value


def _digest(*parts: Any) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]
