"""The /v1/tasks routes, and what all routes share: authorizing a request, parsing its query, and streaming.

Each route requires the same role as the TaskService method that it stands for.

The gateway holds no task state, so any instance can answer any request or resume any stream. It forwards the
caller's token, and the task's owner enforces its scope. The checks here only make refusals quick.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import Any

from aiohttp import web
from pydantic import ValidationError

from coordinator.api.v1 import task_pb2
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.common.model.clock import check_period
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    Unauthenticated,
    UnknownTask,
    Unreachable,
)
from coordinator.common.model.findings import describe_silent
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.background import start_eagerly
from coordinator.common.runtime.http.listener import admit_caller, hold_refusal
from coordinator.common.tls import audit
from coordinator.features.auth.tokens.model import Token, check_may_sign
from coordinator.features.auth.tokens.user_tokens import mint_user_token
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX, parse_reference
from coordinator.fleet.tasks.edge.model import PROXY_KEY_PREFIX
from coordinator.fleet.tasks.history import LogLine, Step
from coordinator.fleet.tasks.model import KEPT_KEYS_VERSION, parse_on_busy, parse_priority
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.fleet.tasks.waits import SIGNAL_BYTES_MAX, new_signal, parse_value
from worker_agent.tasks.gateway import blobs, schema
from worker_agent.tasks.gateway.openapi import openapi_document
from worker_agent.tasks.gateway.responses import describe_error, encode_event, encode_output, json_response
from worker_agent.tasks.gateway.usage import Shares, Usage, UserUsage, usage_of
from worker_agent.tasks.gateway.watched import follows_silence, remaining_s

KEEPALIVE_S = 2.0
"""Interval at which a stream sends a comment, and checks its token again. It is half of `SILENCE_S_MAX`."""
EVENT_STREAM = "text/event-stream"
TRACE_HEADERS = ("traceparent", "tracestate", "baggage")
OPENAPI_WORK_VALUES = 20_000
"""Generating the OpenAPI document takes as long as parsing this many JSON values."""
_PROXY_KEY = re.compile(rf"{PROXY_KEY_PREFIX}[0-9a-f-]{{32,36}}")
"""A request id of nginx, or a UUID of HAProxy. A caller's own key may happen to have the prefix too."""
_PARSED_OPTIONS = ("wait_s", "priority", "on_busy")


def _error_event(error: Exception) -> bytes:
    return encode_event("error", schema.encode(describe_error(error)[1]))


class TaskRoutes:
    """Translates HTTP requests to router calls. The other groups of routes use its public methods."""

    def __init__(
        self,
        router: TaskRouter,
        verifier: TokenVerifier,
        webhook_paths: Sequence[str] = (),
        cluster_version: Callable[[], int] = lambda: CLUSTER_VERSION,
    ) -> None:
        self._cluster_version = cluster_version
        self._webhook_paths = webhook_paths
        self._unrestricted_router = router
        self._verifier = verifier
        self._shares = Shares()
        self._released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waits: set[asyncio.Timeout] = set()

    def table(self) -> list[web.RouteDef]:
        """Return the routes to register."""
        return [
            web.get("/v1/openapi.json", self._openapi),
            web.post("/v1/tokens", self._mint),
            web.get("/v1/tasks", self._list),
            web.post("/v1/tasks/{name}", self._submit),
            web.get("/v1/tasks/{id}", self._get),
            web.post("/v1/tasks/{id}/cancel", self._cancel),
            web.post("/v1/tasks/{id}/signals/{name}", self._signal),
            web.get("/v1/tasks/{id}/steps", self._steps),
            web.get("/v1/tasks/{id}/logs", self._logs),
            web.get("/v1/tasks/{id}/events", self._events, allow_head=False),
        ]

    def has_proxy_key(self, request: web.Request) -> bool:
        """Return the value of `TaskSubmission.has_proxy_key` for a task that takes a request's Idempotency-Key."""
        is_from_proxy = bool(_PROXY_KEY.fullmatch(request.headers.get("Idempotency-Key", "")))
        return is_from_proxy and self._cluster_version() >= KEPT_KEYS_VERSION

    def release_waiters(self) -> None:
        """End all waits and streams early, for shutdown. Their callers continue on another instance."""
        self._released.cancel()
        for timeout in self._waits:
            if not timeout.expired():
                timeout.reschedule(0)

    async def _openapi(self, request: web.Request) -> web.Response:
        token, router = await self.authorize(request, "ListTasks")
        await usage_of(request).charge(0, OPENAPI_WORK_VALUES)
        return json_response(openapi_document(await router.catalog.get(), token.scope, self._webhook_paths))

    async def _mint(self, request: web.Request) -> web.Response:
        token, _ = await self.authorize(request, "SubmitTasks")
        query = parse_query(request, schema.MintQuery)
        if request.body_exists:  # Ignoring limits that were sent in the body would issue too wide a token.
            raise InvalidRequest("this request takes no body; pass the options as query parameters")
        tasks = query.tasks.split(",") if query.tasks is not None else None
        wanted = Scope.parse(query.user, tasks, query.priority_max)
        with audited(request, "MintToken", token):
            check_may_sign(token)
            for name in sorted(wanted.tasks or [""]):
                token.scope.check(query.user, name, wanted.priority_max)
        minted = mint_user_token(
            bearer_secret(request),
            query.user,
            tasks=wanted.tasks,
            priority_max=wanted.priority_max,
            allow_schedules=query.allow_schedules,
            ttl_s=query.ttl_s,
        )
        return json_response(schema.UserToken(minted))

    async def _list(self, request: web.Request) -> web.Response:
        token, router = await self.authorize(request, "ListTasks")
        query = parse_query(request, schema.ListQuery)
        if query.user:
            with audited(request, "ListTasks", token):
                token.scope.check(query.user)
        states = [task_pb2.TaskState.Value(f"TASK_STATE_{query.state.upper()}")] if query.state else []
        filters = task_pb2.ListTasksRequest(states=states, **query.model_dump(exclude={"state", "since", "until"}))
        filters.user = query.user or token.scope.user or ""  # One user's tasks need only one shard.
        filters.since_unix_ms = _filter_ms(query.since)
        filters.until_unix_ms = _filter_ms(query.until)
        check_period(filters.since_unix_ms, filters.until_unix_ms)
        page = await router.list_tasks(filters, needs_all=True)
        if page.silent_shards:
            raise Unreachable(
                f"cannot list all tasks: {describe_silent(page.silent_shards)}; try again, or name a user"
            )
        return json_response(schema.TaskList([schema.Task.from_proto(task) for task in page.tasks], page.is_truncated))

    async def _submit(self, request: web.Request) -> web.StreamResponse:
        token, router = await self.authorize(request, "SubmitTasks")
        query = parse_query(request, schema.SubmitQuery)
        query.user = query.user or token.scope.user or ""
        is_streamed = EVENT_STREAM in request.headers.get("Accept", "")
        if is_streamed or query.wait_s > 0:
            router = router.following(wants_output=is_streamed)
        with submitting(request, token, query.user, request.match_info["name"]):
            submission = _parse_submission(request, query)
            submission.has_proxy_key = self.has_proxy_key(request)
            submission.is_interactive = is_streamed or query.wait_s > 0
            # A small body is read first. A response before its end would cost the caller its connection.
            is_refused_early = submission.is_interactive and _may_need_upload(request)
            async with router.permit_turn(submission) if is_refused_early else nullcontext(router) as permitted:
                submission.arguments = await blobs.read_arguments(request, router.blobs(query.user))
                outcome = await permitted.submit(submission)
        usage_of(request).release_memory()
        accepted = schema.Accepted(outcome.id, outcome.is_duplicate)
        if is_streamed:
            return await self._stream(request, router, outcome.id, encode_event("accepted", schema.encode(accepted)))
        # The task exists now. An error response would make the caller submit it again.
        with suppress(CoordinatorError):
            task = await self.wait(router, outcome.id, remaining_s(request, query.wait_s))
            if task:
                return await _respond(request, router, schema.Task.from_proto(task))
        return json_response(accepted, 202, {"Location": f"/v1/tasks/{outcome.id}"})

    async def _get(self, request: web.Request) -> web.StreamResponse:
        _, router = await self.authorize(request, "GetTask")
        task_id = request.match_info["id"]
        query = parse_query(request, schema.WaitQuery)
        if query.wait_s:
            usage_of(request).release_memory()
        task = await self.wait(router, task_id, remaining_s(request, query.wait_s)) or await router.get(task_id)
        return await _respond(request, router, schema.Task.from_proto(task))

    async def _cancel(self, request: web.Request) -> web.StreamResponse:
        _, router = await self.authorize(request, "CancelTask")
        task = await router.cancel(request.match_info["id"])
        return await _respond(request, router, schema.Task.from_proto(task))

    async def _signal(self, request: web.Request) -> web.Response:
        _, router = await self.authorize(request, "SignalTask")
        parse_query(request, schema.Query)
        task_id = request.match_info["id"]
        name = request.match_info["name"]
        value = parse_value(await blobs.read_limited(request, SIGNAL_BYTES_MAX))
        await router.signal(task_id, new_signal(name, value, request.headers.get("Idempotency-Key", "")))
        return json_response(schema.SignalAccepted(task_id, name))

    async def _steps(self, request: web.Request) -> web.StreamResponse:
        _, router = await self.authorize(request, "ReadJournal")
        stage, entries, end = await self._read_page(request, router, "steps")
        steps = [schema.step_with_placeholder(Step.from_entry(stage, entry)) for entry in entries]
        return await _respond(request, router, schema.StepPage(steps, end))

    async def _logs(self, request: web.Request) -> web.Response:
        _, router = await self.authorize(request, "ReadJournal")
        stage, entries, end = await self._read_page(request, router, "lines")
        return json_response(schema.LogPage([LogLine.from_entry(stage, entry) for entry in entries], end))

    async def _read_page(
        self, request: web.Request, router: TaskRouter, log: str
    ) -> tuple[int, list[task_pb2.JournalEntry], str]:
        """Return the stage, entries and end position of the requested page."""
        after = parse_query(request, schema.PageQuery).after
        stage, index = map(int, after.split("."))
        async with aclosing(router.journal(request.match_info["id"], log, (stage, index))) as pages:
            async for stage, entries in pages:
                return stage, entries, f"{stage}.{entries[-1].index}"
        return stage, [], after

    async def _events(self, request: web.Request) -> web.StreamResponse:
        _, router = await self.authorize(request, "StreamTask")
        after = _parse_event_id(request.headers.get("Last-Event-ID", ""))
        task = await router.get(request.match_info["id"])  # Report an unknown id before sending status 200.
        return await self._stream(request, router, task.id, b": connected\n\n", after)

    async def authorize(self, request: web.Request, method: str) -> tuple[Token, TaskRouter]:
        """Return the caller's token, and a router that has only its authority. Call it once for each request.

        A user token's request waits here if its user has sent too many. Raises TooBusy if it would wait too long.
        """
        token = await self.check_token(request, method)
        meter = None
        if token.scope.user:
            # The user tokens of one service share its name, but not its share of the port.
            admit_caller(request, f"{token.name}/{token.scope.user}", is_end_user=True)
            usage = UserUsage(request, self._shares, token.scope.user)
            await usage.begin()
            meter = usage.charge_call
        else:
            admit_caller(request, token.name)
            Usage(request, self._shares, request.query.get("user", ""))
        credential = task_pb2.TaskCredential(token=bearer_secret(request))
        router = self._unrestricted_router.on_behalf_of(
            lambda: credential,
            hold=partial(_hold_early_retry, request),
            meter=meter,
            priority_max=parse_priority(token.scope.priority_max),
        )
        return token, router.unthrottled() if follows_silence(request) else router

    async def check_token(self, request: web.Request, method: str) -> Token:
        """Return a request's token if it allows `method`. An open stream repeats this, which is not a new request."""
        with audited(request, method):
            return await self._verifier.authorize(bearer_secret(request), f"/coordinator.v1.TaskService/{method}")

    async def wait(self, router: TaskRouter, task_id: str, wait_s: float) -> task_pb2.TaskInfo | None:
        """Wait up to `wait_s` for a task to finish, and return it. Return None on timeout or gateway shutdown."""
        if not wait_s:
            return None
        try:
            async with asyncio.timeout(0 if self._released.done() else wait_s) as timeout:
                self._waits.add(timeout)
                try:
                    return await router.wait(task_id)
                finally:
                    self._waits.remove(timeout)
        except TimeoutError:
            return None

    async def wait_or_release(self, work: asyncio.Future[Any], timeout_s: float) -> bool:
        """Wait until `work` ends or waiters are released. Return False on timeout."""
        done, _ = await asyncio.wait([work, self._released], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return bool(done)

    async def stream(
        self,
        request: web.Request,
        method: str,
        chunks: AsyncGenerator[bytes],
        encode_error: Callable[[Exception], bytes] = _error_event,
        headers: dict[str, str] | None = None,
    ) -> web.StreamResponse:
        """Send server-sent events until they end, the token no longer allows `method`, or the gateway stops."""
        usage = usage_of(request)
        if request.method == "GET":
            usage.count_follower()
        response = web.StreamResponse(
            headers={"Content-Type": EVENT_STREAM, "X-Accel-Buffering": "no", **(headers or {})}
        )

        async def send() -> None:
            async with aclosing(chunks):
                async for chunk in chunks:
                    await usage.send(response, chunk)

        await response.prepare(request)
        sender = start_eagerly(send())
        try:
            try:
                while not await self.wait_or_release(sender, KEEPALIVE_S):
                    await self.check_token(request, method)
                    await usage.keep_alive(response, b": keepalive\n\n")
                if sender.done():
                    sender.result()
            finally:
                sender.cancel()
                del sender  # Its exception refers to this frame, which would make a cycle.
        except ConnectionError:
            pass  # The caller is gone; the task continues.
        except Exception as error:
            await usage.send(response, encode_error(error))
        return response

    async def _stream(
        self,
        request: web.Request,
        router: TaskRouter,
        task_id: str,
        opening: bytes,
        after: task_pb2.TaskOutput | None = None,
    ) -> web.StreamResponse:
        large: task_pb2.TaskInfo | None = None

        async def chunks() -> AsyncGenerator[bytes]:
            nonlocal large
            yield opening
            async with aclosing(router.stream(task_id, after)) as updates:
                async for update in updates:
                    events = list(map(encode_output, update.output))
                    if update.waiting_reason:
                        waiting = {"reason": update.waiting_reason, "notice": update.notice}
                        events.append(encode_event("waiting", schema.encode(waiting)))
                    if update.HasField("task") and not parse_reference(update.task.result):
                        events.append(encode_event("done", schema.encode(schema.Task.from_proto(update.task))))
                    if events:
                        yield b"".join(events)
            large = update.task if parse_reference(update.task.result) else None

        response = await self.stream(request, "StreamTask", chunks())
        if large:  # Only now, because a keepalive could split its event.
            with suppress(ConnectionError):
                await _send_large_result(request, response, router, large)
        return response


def _may_need_upload(request: web.Request) -> bool:
    if request.content.is_eof():
        return request.content.total_bytes > PAYLOAD_INLINE_BYTES_MAX
    return request.content_length is None or request.content_length > PAYLOAD_INLINE_BYTES_MAX


async def _hold_early_retry(request: web.Request, hold_s: float) -> None:
    usage_of(request).release_memory()  # The user's next request may be a Stop.
    await hold_refusal(request, hold_s)


async def _send_large_result(
    request: web.Request, response: web.StreamResponse, router: TaskRouter, task: task_pb2.TaskInfo
) -> None:
    event = encode_event("done", schema.encode(schema.Task.from_proto(task))).decode()
    try:
        await blobs.write_pieces(request, response, router.blobs(task.user), blobs.split_pieces(event))
    except CoordinatorError:
        blobs.abort(request)  # The caller discards the incomplete event, and reconnects.


async def _respond(request: web.Request, router: TaskRouter, body: schema.Task | schema.StepPage) -> web.StreamResponse:
    """Return a JSON response about a task, with its large values streamed into it."""
    text = schema.encode(body) + "\n"
    if schema.PLACEHOLDER not in text:
        return web.json_response(text=text)
    task = body if isinstance(body, schema.Task) else await router.get(request.match_info["id"])
    headers = {"Content-Type": "application/json; charset=utf-8"}
    return await blobs.respond(request, router.blobs(task.user), blobs.split_pieces(text), headers)


def trace_context(request: web.Request) -> dict[str, str]:
    """Return a request's W3C trace headers. Raises InvalidRequest."""
    headers = {name: request.headers[name] for name in TRACE_HEADERS if name in request.headers}
    try:
        "".join(headers.values()).encode()
    except UnicodeError:
        raise InvalidRequest("a header contains invalid characters; encode it as UTF-8") from None
    return headers


def bearer_secret(request: web.Request) -> str:
    """Return the token that a request carries, or ""."""
    scheme, _, secret = request.headers.get("Authorization", "").partition(" ")
    return secret.strip() if scheme.lower() == "bearer" and secret.isascii() else ""


@contextmanager
def audited(request: web.Request, method: str, token: Token | None = None) -> Iterator[None]:
    """Write a refusal in the block to the audit log."""
    try:
        yield
    except (Forbidden, Unauthenticated) as error:
        if token:
            caller = f"token/{token.name}"
        elif isinstance(error, Forbidden):  # The token is valid, but the verifier did not return it.
            caller = "token"
        else:
            caller = "anonymous"
        audit.refused(caller, f"HTTP/{method}", str(error), request.remote or "")
        raise


@contextmanager
def submitting(request: web.Request, token: Token, user: str, task: str) -> Iterator[None]:
    """Check that the token may submit `task` for `user`, and then run the block that submits it.

    If the token is limited to some tasks, an UnknownTask error is reworded so that it reveals no other task's name.
    """
    with audited(request, "SubmitTasks", token):
        token.scope.check(user, task)
    try:
        yield
    except UnknownTask:
        if token.scope.tasks is None:
            raise
        raise UnknownTask(f"unknown task {task!r}; start a worker whose app has it") from None


def _filter_ms(time: datetime | None) -> int:
    """Convert a time for a filter, in which 0 means no limit."""
    return max(1, round(time.timestamp() * 1000)) if time else 0


def _parse_submission(request: web.Request, query: schema.SubmitQuery) -> task_pb2.TaskSubmission:
    """Build a submission without its arguments."""
    try:
        return task_pb2.TaskSubmission(
            name=request.match_info["name"],
            priority=parse_priority(query.priority),
            on_busy=parse_on_busy(query.on_busy or ""),
            idempotency_key=request.headers.get("Idempotency-Key", ""),
            trace_context=trace_context(request),
            **{name: value for name, value in vars(query).items() if value and name not in _PARSED_OPTIONS},
        )
    except UnicodeError:
        raise InvalidRequest("a header contains invalid characters; encode it as UTF-8") from None


def parse_query[Query: schema.Query](request: web.Request, query: type[Query]) -> Query:
    """Validate a request's query parameters. Raises InvalidRequest."""
    values = dict(request.query)
    # Either ambiguity could select the wrong user. Invalid UTF-8 is decoded to U+FFFD.
    if len(values) != len(request.query):
        raise InvalidRequest("a query parameter is repeated; give each one once")
    if "\ufffd" in "".join(values.values()) or not request.raw_path.isascii():
        raise InvalidRequest("the URL contains invalid characters; percent-encode it as UTF-8")
    try:
        return query.model_validate(values)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0])[:100]
        if first["type"] == "missing":
            raise InvalidRequest(f"query parameter {name!r} is missing; add it") from None
        if first["type"] == "extra_forbidden":
            known = ", ".join(query.model_fields) or "none"
            raise InvalidRequest(f"unknown query parameter {name!r}; this request takes: {known}") from None
        raise InvalidRequest(f"invalid query parameter {name}={first['input'][:100]!r}: {first['msg']}") from None


def _parse_event_id(event_id: str) -> task_pb2.TaskOutput | None:
    if not event_id:
        return None
    match = re.fullmatch(schema.POSITION.strip("^$") + r"(?:\.([0-9]{1,9}))?", event_id)  # STAGE.INDEX[.ATTEMPT]
    if match:
        return task_pb2.TaskOutput(stage=int(match[1]), index=int(match[2]), attempt=int(match[3] or 1))
    raise InvalidRequest(f"invalid Last-Event-ID {event_id[:100]!r}; use the id of the last event received")
