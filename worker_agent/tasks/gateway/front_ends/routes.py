"""The routes for AG-UI and the AI SDK. The thread is the only state, so any gateway can continue a stream."""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, nullcontext, suppress
from dataclasses import replace
from typing import Any

import msgspec
from aiohttp import web

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent
from coordinator.apps.threads import model
from coordinator.apps.threads.calls import File, ThreadCalls
from coordinator.apps.threads.controls import awaits_yes_or_no, is_bare_answer
from coordinator.common.model.errors import (
    IdempotencyKeyReused,
    InvalidRequest,
    Overloaded,
    RefusalReason,
    Refused,
    TooBusy,
)
from coordinator.features.auth.tokens.model import Token
from coordinator.features.blobs.reference import Reference, parse_reference
from coordinator.features.blobs.transfer import download_value
from coordinator.fleet.tasks.model import find_definition
from worker_agent.tasks.gateway import schema
from worker_agent.tasks.gateway.blobs import read_limited
from worker_agent.tasks.gateway.bodies import FileSource
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk, intents, pages
from worker_agent.tasks.gateway.front_ends.runs import HISTORY_EVENTS, RECENT_EVENTS, FrontEndRun
from worker_agent.tasks.gateway.preview import Preview, preview_conversation
from worker_agent.tasks.gateway.responses import describe_error, error_headers, json_response
from worker_agent.tasks.gateway.routes import EVENT_STREAM, TaskRoutes, submitting, trace_context
from worker_agent.tasks.gateway.threads import (
    BODY_BYTES_MAX,
    ThreadRoutes,
    attachment_url,
    off_loop_if_large,
    parse_file,
    parse_json,
)
from worker_agent.tasks.gateway.usage import usage_of
from worker_agent.tasks.gateway.watched import Repeat, find_repeat

Json = dict[str, Any]
Batches = AsyncGenerator[list[Json]]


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
        data = await read_limited(request, BODY_BYTES_MAX)
        preview = await off_loop_if_large(preview_conversation, data)
        async with AsyncExitStack() as stack:
            try:
                calls = await stack.enter_async_context(_permit_turn(request, token, calls, preview))
            except TooBusy as error:
                assert preview
                return _ag_ui_busy(ag_ui.start_event(preview.thread, preview.run_id), error)
            body = await parse_json(data, self._ag_ui_types.RunAgentInput)
            del data, preview
            events = await self._begin_run(request, token, calls, body)
        return events if isinstance(events, web.Response) else await self._stream(request, events, ag_ui.error_event)

    async def _begin_run(
        self, request: web.Request, token: Token, calls: ThreadCalls, body: Any
    ) -> Batches | web.Response:
        """Do what an AG-UI request asks for. Return the events to stream, or the response that refuses its turn."""
        renderer = ag_ui.Renderer(body)
        run = FrontEndRun(calls, body.thread_id, usage_of(request))
        await run.load(RECENT_EVENTS)
        copy = ag_ui.read_copy(body, run.page.thread)
        intent = await _decide(run, copy, find_repeat(request)) if copy else intents.Join(None)

        # The run consists of the turns that it answers, and of its message's turn. Without a new message, it also
        # joins every unfinished turn.
        has_new_message = not isinstance(intent, intents.Join)
        answers: dict[str, object] = {}
        if isinstance(intent, intents.Join | intents.Append):
            answers = ag_ui.answers(body, has_new_message=has_new_message)
            run.turns = {each.turn for each in (*run.events, *run.page.approvals) if each.id in answers}
            await run.answer(answers)
            run.turns |= await run.give_results(ag_ui.tool_results(body))
        position = run.page.thread.length
        try:
            outcome = await _carry_out(request, token, run, intent, copy=copy, page=lambda: ag_ui.page(body))
        except TooBusy as error:
            return _ag_ui_busy(renderer.start(), error)
        if isinstance(outcome, intents.Refuse):
            return _ag_ui_refusal(run, renderer, outcome)
        if outcome.stored:
            run.turns.add(outcome.stored.turn)
            position = max(position, outcome.stored.position)
        if copy and is_bare_answer(copy.message.text):  # The client has dropped its interrupts to send this.
            run.turns.update(each.turn for each in run.page.approvals if awaits_yes_or_no(each))
        if not has_new_message:
            run.turns.update(turn.id for turn in run.unfinished())

        # A client that only reconnects, or that has missed something, first gets a snapshot.
        brings_news = has_new_message or bool(answers)
        renderer.is_stale = not brings_news or not renderer.has(run.history(position), has_earlier=run.has_earlier)
        return _ag_ui_events(run, renderer, position)

    async def _send(self, request: web.Request) -> web.StreamResponse:
        calls, _, token = await self._threads.authorize(request, "SubmitTasks", schema.UserQuery)
        data = await read_limited(request, BODY_BYTES_MAX)
        preview = await off_loop_if_large(preview_conversation, data)
        try:
            async with _permit_turn(request, token, calls, preview) as calls:
                body = await parse_json(data, ai_sdk.ChatBody)
                del data, preview
                subject = body.subject()
                run = FrontEndRun(calls, body.id, usage_of(request))
                outcome = await _send_message(request, token, run, body) if subject.role == "user" else None
        except TooBusy as error:  # `useChat` shows the body as it is.
            return web.Response(status=429, text=str(error), headers=error_headers(error, 429))
        if outcome is None:
            if body.trigger == "regenerate-message":
                return _ai_sdk_refusal(intents.CANNOT_REGENERATE)
            return await self._continue(request, run, subject)
        if isinstance(outcome, intents.Refuse):
            return _ai_sdk_refusal(outcome.text)
        assert outcome.stored
        headers = {ai_sdk.POSITION_HEADER: str(outcome.stored.position)}
        return await self._reply(request, run, ai_sdk.ReplyRenderer(outcome.stored.turn), headers)

    async def _continue(self, request: web.Request, run: FrontEndRun, reply: ai_sdk.UIMessage) -> web.StreamResponse:
        """Pass on the answers and the results in a reply, and stream the rest of it."""
        if not any(each.tool_call_id for each in reply.parts):
            raise InvalidRequest("send a user's message, an answer to an approval, or the result of a tool")
        await run.load(HISTORY_EVENTS)
        await run.answer(reply.answers())
        await run.give_results(reply.tool_results())
        return await self._reply(request, run, ai_sdk.ReplyRenderer(reply.id, reply.parts))

    async def _resume(self, request: web.Request) -> web.StreamResponse:
        run = await self._load(request, 1)
        turns = [each for each in run.unfinished() if not each.taker]
        if not turns:
            return web.Response(status=204)
        turn = next((each for each in turns if not each.needs_answer), turns[-1])
        return await self._reply(request, run, ai_sdk.ReplyRenderer(turn.id))

    async def _messages(self, request: web.Request) -> web.Response:
        run = await self._load(request, HISTORY_EVENTS)
        thread = run.page.thread
        messages = ai_sdk.ui_messages(thread, run.history(thread.length))
        return json_response(messages, headers={ai_sdk.POSITION_HEADER: str(thread.length)})

    async def _load(self, request: web.Request, limit: int) -> FrontEndRun:
        calls, _, _ = await self._threads.authorize(request, "ReadThread", schema.UserQuery)
        run = FrontEndRun(calls, request.match_info["id"], usage_of(request))
        await run.load(limit)
        return run

    async def _reply(
        self, request: web.Request, run: FrontEndRun, reply: ai_sdk.ReplyRenderer, headers: dict[str, str] | None = None
    ) -> web.StreamResponse:
        position = await run.start_of(reply.turn)
        if not position:
            return _ai_sdk_refusal(intents.STALE)
        chunks = _ai_sdk_chunks(run, reply, position)
        headers = ai_sdk.HEADERS | (headers or {})
        return await self._stream(request, chunks, ai_sdk.error_chunk, headers=headers, ending=b"data: [DONE]\n\n")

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

        async def chunks() -> AsyncGenerator[bytes]:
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
                stopping = Overloaded("the gateway is stopping; reconnect to follow the turn")
                await usage_of(request).send(response, encode_error(stopping))
        return response


def _permit_turn(
    request: web.Request, token: Token, calls: ThreadCalls, preview: Preview | None
) -> AbstractAsyncContextManager[ThreadCalls]:
    """Return the context that throttles a user's message before the request is parsed and its thread is read."""
    task = request.match_info["task"]
    if preview is None or not token.scope.lists(task):
        return nullcontext(calls)
    return calls.permit_turn(task, preview.thread, text=preview.text, message_id=preview.message_id)


async def _send_message(
    request: web.Request, token: Token, run: FrontEndRun, body: ai_sdk.ChatBody
) -> intents.Join | intents.Refuse:
    """Carry out a request of the AI SDK whose subject is the user's message."""
    # The client also sends an answer that it has held back. That one loses against this message, which may say no.
    await run.load(RECENT_EVENTS)
    copy = body.read_copy()
    intent = await _decide(run, copy, find_repeat(request))
    return await _carry_out(request, token, run, intent, copy=copy, page=body.page)


async def _decide(run: FrontEndRun, copy: intents.Copy, repeat: Repeat | None) -> intents.Intent:
    """Return what a request means, given a run that has loaded the recent events."""
    if run.has_earlier and not intents.is_next_message(copy, run.events):
        await run.load(HISTORY_EVENTS)
    stored = next((each for each in run.events if each.type == "user" and each.id == copy.message.id), None)
    if stored and not await _has_same_files(run, stored, copy.message.files):
        copy = replace(copy, has_other_files=True)
    if stored and repeat and stored.unix_ms > repeat.since_unix_ms:
        copy = replace(copy, is_repeat_of_stored=True)
    return intents.decide(copy, run.page.thread, run.events, has_earlier=run.has_earlier)


async def _has_same_files(run: FrontEndRun, stored: ThreadEvent, files: Sequence[FileSource]) -> bool:
    """Return whether a client's files are the attachments of a stored message."""
    if len(files) != len(stored.attachments):
        return False
    for index, file in enumerate(files):
        if file.source == attachment_url(run.thread, stored, index):
            continue
        reference = parse_reference(stored.attachments[index].reference)
        [(content, _, _)] = await _read_files(run, [file])
        if reference is None or reference.size_bytes != len(content):
            return False
        if content != await _download(run, reference):
            return False
    return True


async def _carry_out(
    request: web.Request,
    token: Token,
    run: FrontEndRun,
    intent: intents.Intent,
    *,
    copy: intents.Copy | None,
    page: Callable[[], Json],
) -> intents.Join | intents.Refuse:
    """Start the turn that an intent asks for, if any. Return the turn to follow, or the refusal to send."""
    if isinstance(intent, intents.Join | intents.Refuse):
        return intent
    assert copy
    task = request.match_info["task"]
    options = TaskSubmission(trace_context=trace_context(request))
    rewind = None
    if not isinstance(intent, intents.Append):  # The owner refuses it if a message has arrived since the decision.
        rewind = model.new_rewind(intent.position, run.page.thread.length)
    try:
        with submitting(request, token, run.calls.user, task):
            arguments = {pages.PARAMETER: page()} if await _takes_page(run, task) else None
            if rewind and isinstance(intent, intents.Regenerate):
                outcome = await run.calls.regenerate(task, run.thread, rewind, arguments=arguments, options=options)
            else:
                files = await _read_files(run, copy.message.files)
                outcome = await run.calls.post(
                    task,
                    run.thread,
                    copy.message.text,
                    files,
                    message_id=copy.message.id,
                    arguments=arguments,
                    options=options,
                    rewind=rewind,
                )
    except IdempotencyKeyReused:  # Another tab has sent its version of this message first.
        return intents.Refuse(intents.STALE)
    except Refused as error:
        if rewind and error.reason is RefusalReason.PRECONDITION:
            return intents.Refuse(intents.STALE)
        raise
    await run.load(RECENT_EVENTS)
    if outcome.is_duplicate and not await run.start_of(outcome.id):  # Another tab has edited this message away.
        return intents.Refuse(intents.STALE)
    return intents.Join(ThreadEvent(turn=outcome.id, position=outcome.thread_position))


async def _takes_page(run: FrontEndRun, task: str) -> bool:
    catalog = await run.calls.router.catalog.get(lambda each: task in each.tasks)
    arguments_schema = json.loads(find_definition(catalog, task).arguments_schema or "{}")
    return pages.PARAMETER in arguments_schema.get("properties", {})


async def _read_files(run: FrontEndRun, files: Sequence[FileSource]) -> list[File]:
    """Return the attachments to post. After a reload, an edited message has the paths of its stored attachments."""
    if not files:
        return []
    stored: dict[str, tuple[Attachment, Reference]] = {}
    for event in run.events:
        for index, attachment in enumerate(event.attachments):
            reference = parse_reference(attachment.reference)
            if reference:
                stored[attachment_url(run.thread, event, index)] = (attachment, reference)
    # A few bytes name a large file, so the limits apply before any is read.
    sizes_bytes = [stored[each.source][1].size_bytes if each.source in stored else 0 for each in files]
    model.check_attachment_sizes(sizes_bytes)
    await run.usage.reserve_memory(sum(sizes_bytes))
    found = []
    for file in files:
        if file.source in stored:
            attachment, reference = stored[file.source]
            found.append(File(await _download(run, reference), attachment.media_type, attachment.filename))
        else:
            found.append(await parse_file(*file))
    return found


async def _download(run: FrontEndRun, reference: Reference) -> bytes:
    await run.usage.charge(reference.size_bytes)
    return await download_value(run.calls.router.blobs(run.calls.user), reference)


def _ai_sdk_refusal(text: str) -> web.Response:
    """Return a 409 response in plain text, because `useChat` displays an error's body verbatim."""
    return web.Response(status=409, text=text)


async def _ag_ui_refusal(run: FrontEndRun, renderer: ag_ui.Renderer, refusal: intents.Refuse) -> Batches:
    """Bring the client up to date, and fail the run. The client would show an HTTP error's status and JSON."""
    yield [renderer.start()]
    await run.load(HISTORY_EVENTS)
    renderer.position = run.page.thread.length
    yield renderer.snapshot(run.history(renderer.position), keeps_unsent=True)
    yield [*renderer.mark(run.page.thread), ag_ui.error_event(refusal.text, "not_sent")]


def _ag_ui_busy(start: Json, error: TooBusy) -> web.Response:
    """Return a run that fails at once. It has no snapshot, which would add to the overload."""
    code = "not_sent" if error.DEFINITE else "TooBusy"
    return web.Response(body=_encode([start, ag_ui.error_event(str(error), code)]), content_type=EVENT_STREAM)


async def _ag_ui_events(run: FrontEndRun, renderer: ag_ui.Renderer, position: int) -> Batches:
    yield [renderer.start()]
    if renderer.is_stale:
        await run.load(HISTORY_EVENTS)
    while True:  # Each change that needs a snapshot starts the stream again from the end of that snapshot.
        if renderer.is_stale:
            yield renderer.snapshot(run.history(position))
        renderer.position = position
        yield renderer.mark(run.page.thread)
        async with aclosing(run.follow(position)) as updates:
            async for events in updates:
                yield renderer.render(events)
                if renderer.is_stale:
                    break
            else:
                break
        await run.load(HISTORY_EVENTS)
        position = run.page.thread.length
    yield [*renderer.mark(run.page.thread), *renderer.finish(run.approvals(), run.end())]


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
        if not position:
            raise Refused(RefusalReason.PRECONDITION, ai_sdk.REPLY_CHANGED)
    yield reply.finish(run.approvals(), run.end())


def _encode(events: list[Json]) -> bytes:
    return b"".join([b"data: %s\n\n" % msgspec.json.encode(each) for each in events])
