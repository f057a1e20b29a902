"""The /v1/threads routes, and what the chat protocols share: the caller's threads and large bodies."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing
from typing import Any
from urllib.parse import quote

import msgspec
from aiohttp import web
from pydantic import BaseModel, ValidationError

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent, ThreadMatch, ThreadRewind
from coordinator.apps.threads import model
from coordinator.apps.threads.calls import File, ThreadCalls
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.features.auth.tokens.model import Token
from coordinator.features.blobs.reference import parse_reference
from coordinator.fleet.tasks.history import decode_value
from coordinator.fleet.tasks.model import parse_on_busy
from coordinator.fleet.tasks.waits import SIGNAL_BYTES_MAX, parse_value
from worker_agent.tasks.gateway import blobs, schema
from worker_agent.tasks.gateway.blobs import read_limited
from worker_agent.tasks.gateway.bodies import first_error
from worker_agent.tasks.gateway.preview import preview_post
from worker_agent.tasks.gateway.responses import json_response
from worker_agent.tasks.gateway.routes import (
    TaskRoutes,
    audited,
    parse_query,
    submitting,
    trace_context,
)

BODY_BYTES_MAX = 3 * model.ATTACHMENT_BYTES_MAX // 2
"""The largest request body that may hold attachments. It allows for base64, which makes them a third larger."""
ALL_THREADS = "-"
"""The thread id that makes a search cover all of a user's threads. No real thread can have it."""
PARSED_HERE_BYTES = 64 << 10
"""The largest body that is parsed on the event loop, which also serves shards. Larger ones use a thread pool."""


class ThreadRoutes:
    """Translates HTTP requests to thread calls."""

    def __init__(self, tasks: TaskRoutes) -> None:
        self._tasks = tasks

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [
            web.get("/v1/threads", self._list),
            web.get("/v1/threads/{id}", self._read),
            web.patch("/v1/threads/{id}", self._rename),
            web.delete("/v1/threads/{id}", self._delete),
            web.get("/v1/threads/{id}/search", self._search),
            web.post("/v1/threads/{id}/regenerate", self._regenerate),
            web.post("/v1/threads/{id}/rewind", self._rewind),
            web.post("/v1/threads/{id}/reset", self._reset),
            web.post("/v1/threads/{id}/messages", self._post),
            web.get("/v1/threads/{id}/events", self._follow, allow_head=False),
            web.post("/v1/threads/{id}/approvals/{approval}", self._answer),
            web.post("/v1/threads/{id}/stop", self._stop),
            web.get("/v1/threads/{id}/attachments/{position:[0-9]{1,9}}/{index:[0-9]{1,2}}", self._download),
        ]

    async def authorize[Query: schema.UserQuery](
        self, request: web.Request, method: str, kind: type[Query]
    ) -> tuple[ThreadCalls, Query, Token]:
        """Return the threads of the token's user, or of the query's `user`, with the query and the token."""
        token, router = await self._tasks.authorize(request, method)
        query = parse_query(request, kind)
        user = query.user or token.scope.user
        if not user:
            raise InvalidRequest("query parameter 'user' is missing; add it, or use a user's token")
        with audited(request, method, token):
            token.scope.check(user)
        return ThreadCalls(router, user, takes_plain_json=True), query, token

    async def _list(self, request: web.Request) -> web.Response:
        calls, query, _ = await self.authorize(request, "ListThreads", schema.ThreadListQuery)
        page = await calls.list(query.start, query.limit)
        return json_response({"threads": list(map(_thread_json, page.threads)), "next": page.next})

    async def _read(self, request: web.Request) -> web.Response:
        calls, query, _ = await self.authorize(request, "ReadThread", schema.ThreadQuery)
        thread = request.match_info["id"]
        page = await calls.read(thread, after=query.after, before=query.before, limit=query.limit, view=query.view)
        body = {
            "thread": _thread_json(page.thread),
            "events": [event_json(thread, each) for each in page.events],
            "approvals": [event_json(thread, each) for each in page.approvals],
            "has_more": page.has_more,
        }
        if page.summary.position:
            body["summary"] = event_json(thread, page.summary)
        return json_response(body)

    async def _search(self, request: web.Request) -> web.Response:
        calls, query, _ = await self.authorize(request, "SearchThreads", schema.SearchQuery)
        thread = "" if request.match_info["id"] == ALL_THREADS else request.match_info["id"]
        page = await calls.search(query.q, thread=thread, start=query.start, limit=query.limit)
        return json_response({"matches": list(map(_match_json, page.matches)), "next": page.next})

    async def _rename(self, request: web.Request) -> web.Response:
        calls, _, _ = await self.authorize(request, "UpdateThread", schema.UserQuery)
        body = await read_json(request, schema.ThreadTitle)
        thread = await calls.set_title(request.match_info["id"], body.title)
        return json_response(_thread_json(thread))

    async def _rewind(self, request: web.Request) -> web.Response:
        calls, _, _ = await self.authorize(request, "UpdateThread", schema.UserQuery)
        body = await read_json(request, schema.Rewind)
        thread = await calls.rewind(request.match_info["id"], model.new_rewind(body.position, body.seen))
        return json_response(_thread_json(thread))

    async def _reset(self, request: web.Request) -> web.Response:
        calls, _, _ = await self.authorize(request, "UpdateThread", schema.UserQuery)
        thread = await calls.rewind(request.match_info["id"], ThreadRewind(is_reset=True))
        return json_response(_thread_json(thread))

    async def _regenerate(self, request: web.Request) -> web.Response:
        calls, _, token = await self.authorize(request, "SubmitTasks", schema.UserQuery)
        body = await read_json(request, schema.Regeneration)
        rewind = model.new_rewind(body.position, body.seen)
        options = TaskSubmission(trace_context=trace_context(request))
        thread = request.match_info["id"]
        with submitting(request, token, calls.user, body.task):
            key = f"regenerate/{body.position}"  # Repeating the request returns the same turn.
            async with calls.permit_turn(body.task, thread, text="", message_id=key) as calls:
                outcome = await calls.regenerate(body.task, thread, rewind, arguments=body.arguments, options=options)
        return json_response(schema.Posted(outcome.id, outcome.thread_position, outcome.is_duplicate), 202)

    async def _delete(self, request: web.Request) -> web.Response:
        calls, _, _ = await self.authorize(request, "DeleteThread", schema.UserQuery)
        await calls.delete(request.match_info["id"])
        return web.Response(status=204)

    async def _post(self, request: web.Request) -> web.Response:
        calls, _, token = await self.authorize(request, "SubmitTasks", schema.UserQuery)
        thread = request.match_info["id"]
        header_key = request.headers.get("Idempotency-Key", "")
        data = await read_limited(request, BODY_BYTES_MAX)
        preview = await off_loop_if_large(preview_post, data)
        async with AsyncExitStack() as stack:
            if preview and token.scope.lists(preview.task):
                permit = calls.permit_turn(
                    preview.task, thread, text=preview.text, message_id=preview.message_id or header_key
                )
                calls = await stack.enter_async_context(permit)
            body = await parse_json(data, schema.PostedMessage)
            del data, preview
            files = [await _parse_posted_file(each) for each in body.attachments]
            options = TaskSubmission(on_busy=parse_on_busy(body.on_busy or ""), trace_context=trace_context(request))
            options.has_proxy_key = not body.id and self._tasks.has_proxy_key(request)
            rewind = model.new_rewind(body.replaces, body.seen) if body.replaces else None
            with submitting(request, token, calls.user, body.task):
                outcome = await calls.post(
                    body.task,
                    thread,
                    body.text,
                    files,
                    message_id=body.id or header_key,
                    arguments=body.arguments,
                    options=options,
                    rewind=rewind,
                )
        return json_response(schema.Posted(outcome.id, outcome.thread_position, outcome.is_duplicate), 202)

    async def _follow(self, request: web.Request) -> web.StreamResponse:
        calls, query, _ = await self.authorize(request, "ReadThread", schema.FollowQuery)
        thread = request.match_info["id"]
        last_id = request.headers.get("Last-Event-ID", "")
        if last_id and not (last_id.isascii() and last_id.isdigit() and len(last_id) < 10):
            raise InvalidRequest(f"invalid Last-Event-ID {last_id[:100]!r}; use the id of the last event received")
        updates = calls.follow(thread, int(last_id) if last_id else query.after)

        async def chunks() -> AsyncGenerator[bytes]:
            yield b": connected\n\n"
            async with aclosing(updates):
                async for update in updates:
                    yield b"".join([_encode(thread, each) for each in update.events])

        return await self._tasks.stream(request, "ReadThread", chunks())

    async def _answer(self, request: web.Request) -> web.Response:
        calls, _, _ = await self.authorize(request, "SignalTask", schema.UserQuery)
        value = parse_value(await read_limited(request, SIGNAL_BYTES_MAX))
        await calls.answer(request.match_info["id"], request.match_info["approval"], value)
        return web.Response(status=204)

    async def _stop(self, request: web.Request) -> web.Response:
        calls, query, _ = await self.authorize(request, "CancelTask", schema.StopQuery)
        return json_response({"stopped": await calls.stop(request.match_info["id"], query.turn)})

    async def _download(self, request: web.Request) -> web.StreamResponse:
        calls, _, _ = await self.authorize(request, "ReadThread", schema.UserQuery)
        position = int(request.match_info["position"])
        index = int(request.match_info["index"])
        page = await calls.read(request.match_info["id"], after=max(0, position - 1), before=position + 1)
        attachments = [each for event in page.events for each in event.attachments]
        reference = parse_reference(attachments[index].reference) if index < len(attachments) else None
        if reference is None:
            raise Refused(RefusalReason.NOT_FOUND, f"event {position} has no stored attachment {index}; use its `url`")
        attachment = attachments[index]
        filename = quote(attachment.filename[:200] or "file", "")
        # The user chose the type, so a browser must never run the file as a page of this origin.
        headers = {
            "Content-Type": attachment.media_type,
            "Content-Disposition": f"attachment; filename*=UTF-8''{filename}",
            "Content-Security-Policy": "sandbox",
            "X-Content-Type-Options": "nosniff",
        }
        return await blobs.respond(request, calls.router.blobs(calls.user), [reference], headers)


async def read_json[Body: BaseModel](request: web.Request, kind: type[Body]) -> Body:
    """Return a body that may hold attachments. Raises PayloadTooLarge or InvalidRequest."""
    return await parse_json(await read_limited(request, BODY_BYTES_MAX), kind)


async def parse_json[Body: BaseModel](body: bytes, kind: type[Body]) -> Body:
    """Validate a body from `read_limited`. Raises InvalidRequest."""
    try:
        return await off_loop_if_large(kind.model_validate_json, body)
    except ValidationError as error:
        name, problem = first_error(error, 4)
        raise InvalidRequest(f"invalid {name or 'request body'}: {problem}") from None


async def _parse_posted_file(file: schema.PostedFile) -> File:
    return await parse_file(file.url or file.data, file.media_type, file.filename)


async def parse_file(source: str, media_type: str, filename: str = "") -> File:
    """Return the attachment for an HTTP address, a data URL, or base64. Raises InvalidRequest."""
    if source.startswith(("https://", "http://")):
        return File(source, media_type or "application/octet-stream", filename)
    if source.startswith("data:"):
        header, _, source = source.partition(",")
        media_type = media_type or header.removeprefix("data:").partition(";")[0]
        if not header.endswith(";base64"):
            raise InvalidRequest(f"the data URL of attachment {filename[:100]!r} is not in base64; encode it so")
    try:
        content = await off_loop_if_large(lambda text: base64.b64decode(text, validate=True), source)
    except ValueError:
        raise InvalidRequest(f"attachment {filename[:100]!r} is neither base64 nor an HTTP address") from None
    return File(content, media_type or "application/octet-stream", filename)


async def off_loop_if_large[T](function: Callable[[Any], T], data: bytes | str) -> T:
    """Return `function(data)`, from a thread if the data is large."""
    return await asyncio.to_thread(function, data) if len(data) > PARSED_HERE_BYTES else function(data)


def attachment_url(thread: str, event: ThreadEvent, index: int) -> str:
    """Return where an event's attachment is: its own address, or a path on the gateway that needs the token."""
    return event.attachments[index].url or f"/v1/threads/{thread}/attachments/{event.position}/{index}"


def event_json(thread: str, event: ThreadEvent) -> dict[str, Any]:
    """Convert a thread event to its JSON form in the HTTP API, without the fields that are not set."""
    fields: dict[str, Any] = {
        field.name: list(value) if field.is_repeated else value for field, value in event.ListFields()
    }
    fields.pop("verdict", None)  # A front end shows what the user wrote.
    fields.pop("argument_names", None)
    if event.tool_calls:
        fields["tool_calls"] = [
            {"id": each.id, "name": each.name, "arguments": each.arguments} for each in event.tool_calls
        ]
    if event.attachments:
        fields["attachments"] = [
            {"media_type": each.media_type, "filename": each.filename, "url": attachment_url(thread, event, index)}
            for index, each in enumerate(event.attachments)
        ]
    if event.HasField("covers"):
        fields["covers"] = {"start": event.covers.start, "end": event.covers.end, "kept": list(event.covers.kept)}
    if event.HasField("expects"):
        fields["expects"] = {field.name: value for field, value in event.expects.ListFields()}
        fields["expects"]["schema"] = json.loads(event.expects.schema or "{}")
    if event.HasField("usage"):
        fields["usage"] = {field.name: value for field, value in event.usage.ListFields()}
    if event.value:
        fields["value"] = decode_value(event.value)
    return fields


def _encode(thread: str, event: ThreadEvent) -> bytes:
    data = msgspec.json.encode(event_json(thread, event))
    return b"id: %d\ndata: %s\n\n" % (event.position, data) if event.position else b"data: %s\n\n" % data


def _thread_json(thread: Thread) -> dict[str, Any]:
    turns = [
        {"id": turn.id, "position": turn.position, "has_started": turn.has_started, "needs_answer": turn.needs_answer}
        for turn in thread.turns
    ]
    return {
        "id": thread.id,
        "title": thread.title,
        "task": thread.task,
        "created_unix_ms": thread.created_unix_ms,
        "updated_unix_ms": thread.updated_unix_ms,
        "length": thread.length,
        "has_resident": thread.has_resident,
        "turns": turns,
    }


def _match_json(match: ThreadMatch) -> dict[str, Any]:
    return {field.name: getattr(match, field.name) for field in match.DESCRIPTOR.fields}
