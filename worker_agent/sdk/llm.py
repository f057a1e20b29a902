"""The `ctx.llm` of one attempt.

A call passes through these layers, and stops at the first that has the reply: the task's checkpointed steps, the user's
cache, the quota, the endpoint. So only a request that reaches the provider is charged and measured.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol, cast

from pydantic import BaseModel, ValidationError

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.model_calls import REPLY_STEP
from worker_agent.errors import Throttled
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.llm.defaults import default_effort, reply_tokens
from worker_agent.runtime.llm.endpoint import EndpointCall, ModelEndpoint
from worker_agent.runtime.llm.errors import ModelError, ModelRefusal
from worker_agent.runtime.llm.formats import LIMIT_NAMES, describe
from worker_agent.runtime.llm.messages import Message, Reply, as_response_items, trim_history
from worker_agent.runtime.llm.proxy import BlockingProxy, Proxy
from worker_agent.runtime.llm.reading import PartialReply
from worker_agent.runtime.metering.call import ModelResponse
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.metrics import record
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.identity import CallIdentity, digest
from worker_agent.runtime.requests import JournalEntry
from worker_agent.runtime.values.payloads import ResultType, encode
from worker_agent.sdk.cache import TTL_S_MAX, Cache
from worker_agent.sdk.threads import Thread, ToolCall, message_entry, result_entry, write_entries
from worker_agent.sdk.workspace import BlockingWorkspace, Workspace

_UNSUPPORTED_OPTIONS = {
    "timeout": "set llm.timeout_s",
    "api_key": "set llm.api_key_file or OPENAI_API_KEY on the worker",
    "base_url": "set llm.base_url",
    "extra_headers": "add them in a proxy at llm.base_url",
    "extra_query": "add it in a proxy at llm.base_url",
}
"""Options of the openai package, with their alternatives. As request fields, most servers would ignore them."""


class TaskContext(Protocol):
    """The part of `Context` that a model call uses."""

    user: str

    @property
    def cache(self) -> Cache: ...
    @property
    def thread(self) -> Thread | None: ...

    async def emit(self, value: Any) -> None: ...


class Llm:
    """Calls a language model. Each call is a checkpointed step and is charged to the user's quota."""

    def __init__(
        self, context: TaskContext, replay: Replay, meter: Meter, endpoint: ModelEndpoint, message: object
    ) -> None:
        self._message = message
        """The user's message, if the task is a turn of a thread."""
        self._open_calls: set[str] = set()
        """The ids of the tool calls in the transcript that have no result there."""
        self._meter = meter
        self._replay = replay
        self._context = context
        self._endpoint = endpoint
        self._unfinished: set[asyncio.Event] = set()

    async def chat(
        self,
        /,
        messages: str | Sequence[Message],
        *,
        stream: bool = False,
        cache_ttl_s: float = 0,
        prompt_tokens_max: int | None = None,
        **parameters: Any,
    ) -> Reply:
        """Return the model's reply to one user message or to a conversation.

        In a thread, a streamed reply goes into the transcript with its reasoning and tool calls, and so do the results
        of those calls once they are in `messages`. Given just the turn's own `message` and no `response_format`, it
        continues the thread: the history goes with it, and the reply is streamed. All other calls are private.

        Args:
            messages: A string, or dictionaries with `role` and `content`.
            stream: Also emit the text to the task's caller as it arrives.
            cache_ttl_s: Reuse the reply for this many seconds when the same user makes the same request.
            prompt_tokens_max: Drop the oldest turns to fit this budget; see `trim_history`.
            **parameters: Fields of the Chat Completions API, such as `model`, `max_tokens` and `tools`. A pydantic
                class as `response_format` gives the reply an instance of it as `parsed`.

        Raises:
            Throttled: The quota requires a wait.
            InvalidRequest: The request can never succeed.
            ModelError: The endpoint failed or refused the request, the token limit left no room for an answer, or the
                reply does not fit `response_format`.

        Examples:
            ```python
            reply = await ctx.llm.chat("Name a fjord.", stream=True)
            print(reply.text)
            ```
        """
        if history := await self._history_for(messages, parameters):
            messages, stream = history, True
        messages = _conversation(messages)
        if prompt_tokens_max is not None:
            _check_count("prompt_tokens_max", prompt_tokens_max)
            messages = trim_history(messages, prompt_tokens_max)
        form = await self._form(parameters)
        if form:
            parameters["response_format"] = {"type": "json_schema", "json_schema": _schema(form)}
        body = self._body(parameters | {"messages": messages}, self._endpoint.chat_limit_name)
        return await self._run("chat/completions", body, stream, cache_ttl_s, form)

    async def respond(
        self, /, input: str | Sequence[Message], *, stream: bool = False, cache_ttl_s: float = 0, **parameters: Any
    ) -> Reply:
        """Call the Responses API. It raises the same errors as `chat`.

        Args:
            input: A user message or a list of items. To continue, append the reply's `output` to it.
            stream: Also emit the text to the task's caller as it arrives.
            cache_ttl_s: Reuse the reply for this many seconds when the same user makes the same request.
            **parameters: Fields of that API, such as `instructions`, `reasoning` and `max_output_tokens`, and
                optionally a pydantic class as `response_format`.
        """
        if not isinstance(input, str) and not (
            isinstance(input, list | tuple) and all(isinstance(each, Mapping) for each in input)
        ):
            raise InvalidRequest('invalid input; pass a string or a list like [{"role": "user", "content": "hi"}]')
        if history := await self._history_for(input, parameters):
            input, stream = as_response_items(history), True
        if form := await self._form(parameters):
            del parameters["response_format"]
            parameters["text"] = {**(parameters.get("text") or {}), "format": {"type": "json_schema", **_schema(form)}}
        body = self._body(parameters | {"input": input}, "max_output_tokens")
        if body.get("background"):
            raise InvalidRequest("ctx.llm.respond does not take background; use ctx.submit to work in the background")
        return await self._run("responses", body, stream, cache_ttl_s, form)

    def proxy(
        self,
        workspace: Workspace | None = None,
        *,
        models: Sequence[str] = (),
        extra_fields: Sequence[str] = (),
    ) -> Proxy:
        """Serve an OpenAI-compatible endpoint on loopback during an `async with` block, for an external program.

        Give the program `env=proxy.environment`, or the proxy's `base_url` and `api_key`. Its calls are charged to this
        task's user, and it never sees the real key. They are not steps.

        Args:
            workspace: Serve inside this workspace's sandbox. Without it, serve the handler's own subprocesses.
            models: The models that it may call; by default only `llm.model`.
            extra_fields: Further request fields that it may send, such as a server's own sampling options.

        Raises:
            ModelError: The provider was unavailable for the program's last call.
            Throttled: The quota requires a wait. The block is cancelled first.
            QuotaTooSmall: A limit can never allow one of the calls.
        """
        for name, values in (("models", models), ("extra_fields", extra_fields)):
            if isinstance(values, str) or not all(isinstance(each, str) for each in values):
                raise InvalidRequest(f"{name} is {values!r:.100}; pass a list of strings")
        models = models or [self._endpoint.settings.model]
        programs = workspace._programs if workspace else None
        return Proxy(self._meter, self._endpoint, models, extra_fields, programs)

    async def complete(self, /, prompt: str, *, cache_ttl_s: float = 0, **parameters: Any) -> Reply:
        """Continue a text through the Completions API. Concurrent calls share requests; otherwise like `chat`.

        Args:
            prompt: The text to continue.
            cache_ttl_s: Reuse the reply for this many seconds when the same user makes the same request.
            **parameters: Fields of that API, such as `model` and `max_tokens`.
        """
        if not isinstance(prompt, str):
            raise InvalidRequest(
                f"prompt is a {type(prompt).__name__}; pass one string, and gather calls to batch them"
            )
        if parameters.get("stream"):
            raise InvalidRequest("ctx.llm.complete cannot stream; use ctx.llm.chat")
        body = self._body(parameters | {"prompt": prompt}, "max_tokens")
        return await self._run("completions", body, False, cache_ttl_s, None)

    async def _history_for(self, prompt: object, parameters: Mapping[str, Any]) -> list[dict[str, Any]] | None:
        is_own_message = isinstance(prompt, str) and prompt == self._message and "response_format" not in parameters
        return await thread.history() if is_own_message and (thread := self._context.thread) else None

    async def _show_results(self, conversation: object) -> None:
        """Add the results of the open tool calls to the transcript."""
        results = {
            call_id: each.get("content", each.get("output"))
            for each in (conversation if isinstance(conversation, list) else ())
            if (call_id := each.get("tool_call_id") or ("output" in each and each.get("call_id"))) in self._open_calls
        }
        if results:
            self._open_calls -= results.keys()
            entries = [result_entry(call_id, result) for call_id, result in results.items()]
            await write_entries(self._replay, "show tool results", list(results), entries)

    async def _emit_reasoning(self, text: str) -> None:
        await self._context.emit({"reasoning": text})

    async def _form(self, parameters: Mapping[str, Any]) -> type[BaseModel] | None:
        """Return the `response_format` if it is a class."""
        if not isinstance(form := parameters.get("response_format"), type):
            return None
        if not issubclass(form, BaseModel):
            raise InvalidRequest(f"response_format is {form.__name__}; pass a subclass of pydantic.BaseModel")
        await self._endpoint.prepare()  # Imports the library that makes the schema.
        return form

    def _body(self, fields: dict[str, Any], limit_name: str) -> dict[str, Any]:
        """Validate and copy a request, and name its token limit as the endpoint does."""
        for name, advice in _UNSUPPORTED_OPTIONS.items():
            if name in fields:
                raise InvalidRequest(f"ctx.llm does not take {name}; {advice}")
        extra = fields.pop("extra_body", None) or {}
        if not isinstance(extra, Mapping) or extra.keys() & {"stream", *fields}:
            raise InvalidRequest("invalid extra_body; pass a dict that has neither stream nor another argument's name")
        fields.update(extra)
        if fields.get("n", 1) != 1:
            raise InvalidRequest(f"n={fields['n']!r} is not supported; make one call for each reply")
        if "max_completion_tokens" in fields:
            limit_name = "max_completion_tokens"
        if "max_tokens" in fields:
            fields.setdefault(limit_name, fields.pop("max_tokens"))
        _check_count(limit_name, fields.get(limit_name, 1))
        return dict(json.loads(encode(fields, "the model request", sys.maxsize, converts_keys=True)))

    def _with_defaults(self, api: str, asked: dict[str, Any]) -> dict[str, Any]:
        """Return a request with a model, an effort, and exactly one token limit."""
        settings = self._endpoint.settings
        body = {"model": settings.model} | asked
        if effort := default_effort(settings, body):
            if api == "responses" and isinstance(reasoning := body.get("reasoning", {}), dict):
                body["reasoning"] = {"effort": effort} | reasoning
            elif api == "chat/completions" and "reasoning" not in body:  # Gateways take that field too.
                body.setdefault("reasoning_effort", effort)
        if body.keys().isdisjoint(LIMIT_NAMES):
            names = {"responses": "max_output_tokens", "completions": "max_tokens"}
            body[names.get(api, self._endpoint.chat_limit_name)] = reply_tokens(settings, body)
        return {name: value for name, value in body.items() if value is not None or not name.startswith("reasoning")}

    async def _run(
        self, api: str, asked: dict[str, Any], stream: bool, cache_ttl_s: float, form: type[BaseModel] | None
    ) -> Reply:
        if not isinstance(cache_ttl_s, int | float) or not 0 <= cache_ttl_s <= TTL_S_MAX:
            raise InvalidRequest(f"cache_ttl_s must be a number from 0 to {TTL_S_MAX}, got {cache_ttl_s!r}")
        if cache_ttl_s and not self._context.user:
            raise InvalidRequest("cache_ttl_s caches replies per user; submit the task with one, or use ctx.cache")
        endpoint, body, was_sent = self._endpoint, self._with_defaults(api, asked), False

        if is_shown := stream and self._context.thread is not None:
            await self._show_results(asked.get("messages", asked.get("input")))

        def new_reading() -> PartialReply:
            return PartialReply(describe(api, endpoint.url, body, reply_tokens(endpoint.settings, body)))

        async def request() -> dict[str, Any]:
            nonlocal was_sent
            await endpoint.prepare()
            call = EndpointCall(api, body, reading := new_reading(), self._context.emit if stream else None)
            call.emit_reasoning = self._emit_reasoning if is_shown else None
            async with endpoint.providers.call(self._meter, reading):
                await (endpoint.complete if api == "completions" else endpoint.send)(call)
            was_sent, usage, reply = True, reading.usage(), reading.reply
            reply.prompt_tokens, reply.completion_tokens = int(usage.input_tokens), int(usage.output_tokens)
            if (
                reply.finish_reason == "length"
                and api != "completions"
                and not (reply.text.strip() or reply.tool_calls)
            ):
                raise ModelRefusal(
                    f"{body['model']} spent its {reading.request.output_tokens_max:,} tokens on thinking, and gave no "
                    "answer; raise max_tokens or llm.reply_tokens_max, or lower llm.effort"
                )
            _parse(form, reply)  # A retry must not get an invalid reply from the journal or the cache.
            return vars(reply)

        async def request_unless_cached() -> dict[str, Any]:
            key = "llm-" + digest([body, endpoint.url, float(cache_ttl_s)])
            fields = await self._context.cache.private.get_or_load(key, request, ttl_s=cache_ttl_s)
            record("gpt_cache_hit_percent", 0 if was_sent else 100)
            if not was_sent:
                cached = ModelResponse(message=Reply(**fields).message, finish_reason=str(fields["finish_reason"]))
                await self._meter.record_cached(new_reading().request, cached)
                if stream and fields["text"]:
                    await self._context.emit(fields["text"])
            return {**fields, "is_cached": not was_sent}

        # Without the defaults, so that a change of `[llm]` does not pause the tasks that are under way.
        identity = CallIdentity(REPLY_STEP, digest([REPLY_STEP, asked]), role="model")
        reply = Reply(**await self._step(identity, request_unless_cached if cache_ttl_s else request, is_shown))
        self._open_calls.update(each.id for each in _tool_calls(reply.tool_calls) if is_shown)
        reply.parsed = _parse(form, reply)
        return reply

    async def _step(
        self, identity: CallIdentity, function: Callable[[], Awaitable[dict[str, Any]]], is_shown: bool
    ) -> Any:
        """Run a step. If it meets a rate limit, let the concurrent calls store their replies before the attempt ends.

        Otherwise a task that makes more calls at once than a limit admits would pay repeatedly and never finish.
        """

        def finish() -> None:
            self._unfinished.discard(finished)
            finished.set()

        async def wait_for_others() -> None:
            finish()
            for other in list(self._unfinished):
                await other.wait()

        async def call() -> dict[str, Any]:
            try:
                return await function()
            except ModelError as error:
                if error.is_rate_limit:  # Inside the step, because a call that begins after a failure makes it final.
                    await wait_for_others()
                raise

        self._unfinished.add(finished := asyncio.Event())
        try:
            return await self._replay.step(identity, call, ResultType(), events=_events if is_shown else None)
        except Throttled:
            await wait_for_others()
            raise
        finally:
            finish()


def _tool_calls(calls: list[dict[str, Any]]) -> list[ToolCall]:
    functions = [(each.get("id"), each.get("function") or {}) for each in calls]
    return [ToolCall(str(key), str(each.get("name")), str(each.get("arguments") or "{}")) for key, each in functions]


def _events(reply: dict[str, Any]) -> list[JournalEntry]:
    return [message_entry(_tool_calls(reply["tool_calls"]))]


def _schema(form: type[BaseModel]) -> dict[str, Any]:
    import openai

    schema = openai.pydantic_function_tool(form)["function"]["parameters"]
    return {"name": re.sub(r"[^\w-]", "_", form.__name__, flags=re.ASCII)[:64], "schema": schema, "strict": True}


def _parse(form: type[BaseModel] | None, reply: Reply) -> BaseModel | None:
    if form is None or reply.tool_calls:
        return None
    try:
        return form.model_validate_json(reply.text)
    except ValidationError as error:
        problem = error.errors(include_input=False)[0]
        reason = f"{'.'.join(map(str, problem['loc'])) or 'the text'}: {problem['msg']}"
        advice = "; it was cut short, so raise max_tokens" if reply.finish_reason == "length" else ""
        raise ModelError(f"the model's reply is not a valid {form.__name__} ({reason}){advice}") from None


def _conversation(messages: object) -> list[Message]:
    match messages:
        case str():
            return [{"role": "user", "content": messages}]
        case [*items] if items and all(isinstance(each, Mapping) and "role" in each for each in items):
            return cast(list[Message], items)
    raise InvalidRequest('invalid messages; pass a string or a list like [{"role": "user", "content": "hi"}]')


def _check_count(name: str, value: object) -> None:
    if type(value) is not int or value < 1:
        raise InvalidRequest(f"{name} must be a positive integer, got {value!r}")


class BlockingLlm(BlockingView[Llm]):
    """The blocking form of `Llm`."""

    chat = blocking(Llm.chat)
    respond = blocking(Llm.respond)
    complete = blocking(Llm.complete)

    def proxy(
        self,
        workspace: BlockingWorkspace | None = None,
        *,
        models: Sequence[str] = (),
        extra_fields: Sequence[str] = (),
    ) -> BlockingProxy:
        """See `Llm.proxy`."""
        target = workspace._target if workspace else None
        return BlockingProxy(self._target.proxy(target, models=models, extra_fields=extra_fields), self._loop)
