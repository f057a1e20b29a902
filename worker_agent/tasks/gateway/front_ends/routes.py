"""The routes for AG-UI and the AI SDK. The thread is the only state, so any gateway can continue a stream."""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Any

import msgspec
from aiohttp import web

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.common.model.errors import InvalidRequest, Overloaded, RefusalReason, Refused
from coordinator.features.auth.tokens.model import Token
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk
from worker_agent.tasks.gateway.front_ends.runs import HISTORY_EVENTS, RECENT_EVENTS, FrontEndRun, Message
from worker_agent.tasks.gateway.responses import describe_error, json_response
from worker_agent.tasks.gateway.routes import TaskRoutes, submitting, trace_context
from worker_agent.tasks.gateway.threads import ThreadRoutes, parse_file, read_json

Json = dict[str, Any]
Batches = AsyncGenerator[list[Json], None]


class FrontEndRoutes:
    """Translates the protocols' requests to runs."""

    def __init__(self, tasks: TaskRoutes, threads: ThreadRoutes) -> None:
        self._tasks = tasks
        self._threads = threads
        self._ag_ui_types: Any = None

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [
            web.post("/v1/ag-ui/{task}", self._run_agent),
            web.post("/v1/ai-sdk/{task}", self._send),
            web.get("/v1/ai-sdk/{task}/{id}/stream", self._resume, allow_head=False),
            web.get("/v1/ai-sdk/{task}/{id}/messages", self._messages),
        ]

    async def _run_agent(self, request: web.Request) -> web.StreamResponse:
        calls, _, token = await self._threads.authorize(request, "SubmitTasks", schema.UserQuery)
        # The import takes 0.2 s, which neither a worker's start nor the loop that serves shards should pay.
        self._ag_ui_types = self._ag_ui_types or await asyncio.to_thread(importlib.import_module, "ag_ui.core")
        body = await read_json(request, self._ag_ui_types.RunAgentInput)
        renderer = ag_ui.Renderer(body)
        message = ag_ui.last_message(body)
        answers = ag_ui.answers(body)
        run = FrontEndRun(calls, body.thread_id)
        await run.load(RECENT_EVENTS)
        stored = run.find(message) if message else None
        position = run.page.thread.length

        # The run consists of the turns that it answers, and of its message's turn. Without a new message, it also
        # joins every unfinished turn.
        run.turns = {each.turn for each in (*run.events, *run.page.approvals) if each.id in answers}
        await run.answer(answers)
        brings_news = bool(answers)
        if message and not stored:
            stored = await _post(request, token, run, message)
            position = max(position, stored.position)
            brings_news = True
        else:
            run.turns.update(turn.id for turn in run.page.thread.turns)
        if stored:
            run.turns.add(stored.turn)
        # A client that only reconnects, or that has missed something, first gets a snapshot.
        renderer.is_stale = not brings_news or not renderer.has(run.history(position))
        return await self._stream(request, _ag_ui_events(run, renderer, position), ag_ui.error_event)

    async def _send(self, request: web.Request) -> web.StreamResponse:
        calls, _, token = await self._threads.authorize(request, "SubmitTasks", schema.UserQuery)
        body = await read_json(request, ai_sdk.ChatBody)
        subject = body.subject()
        is_repeated = body.trigger == "regenerate-message"
        run = FrontEndRun(calls, body.id)
        await run.load(HISTORY_EVENTS if body.message_id or is_repeated else RECENT_EVENTS)
        if subject.role != "user":
            if is_repeated or not any(each.approval for each in subject.parts):
                raise InvalidRequest("send a user's message or answer an approval; tools cannot run in the client")
            await run.answer(body.answers())
            return await self._reply(request, run, ai_sdk.ReplyRenderer(subject.id, subject.parts))
        message = subject.posted()
        stored = run.find(message)
        # Front ends also regenerate after a lost request or connection, which is harmless.
        if stored and is_repeated and all(each.id != stored.turn for each in run.page.thread.turns):
            raise Refused(RefusalReason.PRECONDITION, "a reply cannot be regenerated; send a new message")
        await run.answer(body.answers())
        stored = stored or await _post(request, token, run, message)
        return await self._reply(request, run, ai_sdk.ReplyRenderer(stored.turn))

    async def _resume(self, request: web.Request) -> web.StreamResponse:
        run = await self._load(request, 1)
        turns = [each for each in run.page.thread.turns if not each.taker]
        if not turns:
            return web.Response(status=204)
        turn = next((each for each in turns if not each.needs_answer), turns[-1])
        return await self._reply(request, run, ai_sdk.ReplyRenderer(turn.id))

    async def _messages(self, request: web.Request) -> web.Response:
        run = await self._load(request, HISTORY_EVENTS)
        return json_response(ai_sdk.ui_messages(run.page.thread, run.history(run.page.thread.length)))

    async def _load(self, request: web.Request, limit: int) -> FrontEndRun:
        calls, _, _ = await self._threads.authorize(request, "ReadThread", schema.UserQuery)
        run = FrontEndRun(calls, request.match_info["id"])
        await run.load(limit)
        return run

    async def _reply(self, request: web.Request, run: FrontEndRun, reply: ai_sdk.ReplyRenderer) -> web.StreamResponse:
        chunks = _ai_sdk_chunks(run, reply, await run.start_of(reply.turn))
        return await self._stream(
            request, chunks, ai_sdk.error_chunk, headers=ai_sdk.HEADERS, ending=b"data: [DONE]\n\n"
        )

    async def _stream(
        self,
        request: web.Request,
        batches: Batches,
        error_event: Callable[[str, str], Json],
        *,
        headers: dict[str, str] | None = None,
        ending: bytes = b"",
    ) -> web.StreamResponse:
        has_ended = False

        async def chunks() -> AsyncGenerator[bytes, None]:
            nonlocal has_ended
            async with aclosing(batches):
                async for batch in batches:
                    yield _encode(batch)
            has_ended = True
            yield ending

        def encode_error(error: Exception) -> bytes:
            nonlocal has_ended
            has_ended = True
            _, described = describe_error(error)
            return _encode([error_event(described.message, described.code)]) + ending

        response = await self._tasks.stream(request, "ReadThread", chunks(), encode_error, headers)
        if not has_ended:  # Both clients would take a stream that just ends for a complete reply.
            with suppress(ConnectionError):
                await response.write(encode_error(Overloaded("the gateway is stopping; reconnect to follow the turn")))
        return response


async def _post(request: web.Request, token: Token, run: FrontEndRun, message: Message) -> ThreadEvent:
    """Post a message, and return its turn and position."""
    task = request.match_info["task"]
    options = TaskSubmission(trace_context=trace_context(request))
    files = [await parse_file(*each) for each in message.files]
    with submitting(request, token, run.calls.user, task):
        outcome = await run.calls.post(task, run.thread, message.text, files, message_id=message.id, options=options)
    await run.load(RECENT_EVENTS)
    return ThreadEvent(turn=outcome.id, position=outcome.thread_position)


async def _ag_ui_events(run: FrontEndRun, renderer: ag_ui.Renderer, position: int) -> Batches:
    yield [renderer.start()]
    if renderer.is_stale:
        await run.load(HISTORY_EVENTS)
    while True:  # Each change that needs a snapshot starts the stream again from the end of that snapshot.
        if renderer.is_stale:
            yield renderer.snapshot(run.history(position))
        async with aclosing(run.follow(position)) as updates:
            async for events in updates:
                yield renderer.render(events)
                if renderer.is_stale:
                    break
            else:
                break
        await run.load(HISTORY_EVENTS)
        position = run.page.thread.length
    yield renderer.finish(run.approvals(), run.end())


async def _ai_sdk_chunks(run: FrontEndRun, reply: ai_sdk.ReplyRenderer, position: int) -> Batches:
    while True:
        run.turns = {reply.turn}
        async with aclosing(run.follow(position)) as updates:
            async for events in updates:
                yield reply.render(events)
        replier = run.replier(reply.turn)
        if replier == reply.turn:
            break
        # Another turn has taken the message, so its reply is the one to stream.
        reply = ai_sdk.ReplyRenderer(replier)
        position = await run.start_of(replier)
    yield reply.finish(None if run.approvals() else run.end())


def _encode(events: list[Json]) -> bytes:
    return b"".join([b"data: %s\n\n" % msgspec.json.encode(each) for each in events])
