"""The `ctx.llm` of one attempt.

A call passes through these layers, and stops at the first that has the reply: the task's checkpointed steps, the user's
cache, the quota, the provider. So only a request that reaches the provider is charged and measured.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from pydantic import BaseModel

from coordinator.apps.common.providers import OPENAI
from coordinator.apps.threads.model import PHONE_THREAD
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.variables import setting
from coordinator.fleet.tasks.differences import Difference
from worker_agent.base.metrics import record
from worker_agent.common.model_errors import ModelError
from worker_agent.common.protocol.requests import JournalEntry
from worker_agent.errors import NonDeterministic, Throttled
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.llm.chat.fallback import first_reply
from worker_agent.runtime.llm.chat.loading import chat_client
from worker_agent.runtime.llm.chat.nested_files import with_lifted_files
from worker_agent.runtime.llm.chat.references import without_references
from worker_agent.runtime.llm.chat.request import (
    ChatRequest,
    Listener,
    check_count,
    check_messages,
    parse_reply,
    plain_fields,
    response_format_of,
)
from worker_agent.runtime.llm.completions import Completions
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS
from worker_agent.runtime.llm.dialect import CHAT
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.fitting import ConversationSource, Fitting
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.identity import identify_model_call
from worker_agent.runtime.llm.messages import Message, Reply, trim_history
from worker_agent.runtime.llm.proxy.server import BlockingProxy, Proxy
from worker_agent.runtime.llm.silence import reply_for_silence
from worker_agent.runtime.llm.turn_model import called_model
from worker_agent.runtime.metering.call import ModelResponse
from worker_agent.runtime.metering.meter import Meter
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import CallIdentity, digest
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.sdk.cache import TTL_S_MAX, Cache
from worker_agent.sdk.caller_history import CallerHistory
from worker_agent.sdk.threads import OpenToolCalls, Thread, ToolCall, message_entry
from worker_agent.sdk.workspace import BlockingWorkspace, Workspace


class TaskContext(Protocol):
    """The part of `Context` that a model call uses."""

    user: str

    @property
    def cache(self) -> Cache: ...
    @property
    def thread(self) -> Thread | None: ...
    @property
    def _caller_history(self) -> CallerHistory: ...

    async def emit(self, value: Any) -> None: ...


@must_be_awaited("ctx.llm")
class Llm:
    """Calls a language model. Each call is a checkpointed step and is charged to the user's quota."""

    def __init__(self, context: TaskContext, *, replay: Replay, meter: Meter, open_calls: OpenToolCalls) -> None:
        self._context = context
        self._replay = replay
        self._meter = meter
        self._open_calls = open_calls
        self._endpoint = meter.resources.get(ModelEndpoint)
        self._unfinished: set[asyncio.Event] = set()
        """For each call in progress, an event that is set when it has ended."""
        self._source = ConversationSource(self._ask_for_summary)

    async def reply(self, /, message: str | None = None, *, system: str = "", **options: Any) -> Reply:
        """Answer the conversation: send its history to the model, and stream the reply to the user.

        The conversation is the task's thread. Without one, it is what the caller has sent; see `ctx.history`.

        Args:
            message: What the model reads in place of the text of the user's message, such as that text together with
                search results. Its attachments stay. The transcript and later turns have the original.
            system: The system prompt.
            **options: As for `chat`, such as `model` and `max_tokens`. With a pydantic class as `response_format`,
                nothing is streamed, and the user sees what the handler returns.

        Raises:
            InvalidRequest: There is no message to answer. See also `chat`.

        Examples:
            ```python
            reply = await ctx.llm.reply(system="You plan trips.")
            print(reply.text)
            ```
        """
        if not isinstance(message, str | None) or not isinstance(system, str):
            raise InvalidRequest("ctx.llm.reply takes strings; to send a list of messages, use ctx.llm.chat")
        if "stream" in options:
            raise InvalidRequest(
                "ctx.llm.reply streams by itself; leave out stream, or pass ctx.history() to ctx.llm.chat"
            )
        thread = self._context.thread
        if thread:
            history = await thread._chat_messages(own_text=message)
        else:
            history = self._context._caller_history.with_text(message)
        if not history:
            raise InvalidRequest("ctx.llm.reply has nothing to answer; pass a text, or give the task a `message`")
        instructions = [{"role": "system", "content": system}] if system else []
        is_structured = isinstance(options.get("response_format"), type)  # Its JSON is for the handler.
        return await self.chat([*instructions, *history], stream=not is_structured, **options)

    async def chat(
        self,
        /,
        messages: str | Sequence[Message],
        *,
        stream: bool = False,
        fallback: Sequence[str] | None = None,
        cache_ttl_s: float = 0,
        prompt_tokens_max: int | None = None,
        allow_references: bool = False,
        **parameters: Any,
    ) -> Reply:
        """Return the model's reply to some messages. It adds no history; `reply` does.

        In a thread, a streamed reply goes into the transcript with its reasoning and tool calls. So does the result of
        each call, when a step returns its message, or else when the next streamed call has it in `messages`. All other
        calls are private.

        If the provider refuses a streamed call in a thread, or one with the thread's history, it is sent again with
        less: old turns are left out, long texts are shortened, and PDFs become text. The model is told so.

        Args:
            messages: Messages in the format of OpenAI's Chat Completions, whatever the provider. A task that answers
                neither a thread nor a chat client may pass a string, as one message of the user.
            stream: Also emit the text to the task's caller as it arrives.
            fallback: The models to try in turn if the first one fails; by default `llm.fallback`.
            cache_ttl_s: Reuse the reply for this many seconds when the same user makes the same request.
            prompt_tokens_max: Drop the oldest turns to fit this budget; see `trim_history`.
            allow_references: Let messages have URLs and file ids, which the provider then fetches with the operator's
                key. Use it only if no user chooses them.
            **parameters: Fields of Chat Completions, such as `tools`, `max_tokens` and `reasoning_effort`. A `model`
                may begin with its provider, as in "anthropic:NAME" or "ollama:NAME". A pydantic class as
                `response_format` gives the reply an instance of it as `parsed`.

        Raises:
            Throttled: The quota requires a wait.
            InvalidRequest: The request can never succeed.
            UserFacingError: The user's message has a URL or a file id in place of a file. Or the streamed reply to a
                conversation is empty. If it follows tool calls, it gets a fixed text instead.
            ModelError: The provider failed or refused the request, the token limit cut off a tool call or left no room
                for an answer, or the reply does not fit `response_format`.

        Examples:
            ```python
            reply = await ctx.llm.chat([{"role": "user", "content": "Name a fjord."}])
            print(reply.text)
            ```
        """
        thread = self._context.thread
        if isinstance(messages, str) and (thread or self._context._caller_history.is_from_chat_client):
            raise InvalidRequest(
                "ctx.llm.chat got a string in a conversation; use ctx.llm.reply(text) to answer with the history, "
                'or ctx.llm.chat([{"role": "user", "content": text}]) to send only that text'
            )
        conversation = check_messages(messages)

        reply_class = None
        if isinstance(parameters.get("response_format"), type):
            reply_class = parameters["response_format"]
            parameters["response_format"] = response_format_of(reply_class)
        fields = plain_fields(parameters | {"messages": conversation})
        all_messages = fields["messages"]
        if prompt_tokens_max is not None:
            check_count("prompt_tokens_max", prompt_tokens_max)
            conversation = trim_history(all_messages, prompt_tokens_max)
            fields["messages"] = conversation
        request = ChatRequest.from_fields(fields)
        if thread and thread.id == PHONE_THREAD:
            request = replace(request, is_for_caller=True)
        if not allow_references:
            request = replace(request, messages=without_references(request.messages))
        models = self._models(request.model, fallback)
        self._check_cache_ttl(cache_ttl_s)

        is_shown = stream and thread is not None
        if is_shown:
            await self._open_calls.store_results(request.messages)
        request = replace(request, messages=[*map(with_lifted_files, request.messages)])
        listener = Listener(self._context.emit, self._emit_reasoning if is_shown else None) if stream else None
        # Only a conversation may be cut. Any other call might be a check that must see all of its input.
        if thread:
            is_conversation = is_shown or thread._last_prompt in conversation
        else:
            is_conversation = stream and self._context._caller_history.is_from_chat_client
        send = self._ask_fitted if is_conversation else self._ask
        ask_one = partial(send, request, listener=listener, reply_class=reply_class)
        ask = partial(first_reply, models, ask_one, self._replay.retract_step)
        if cache_ttl_s:
            ask = partial(self._ask_unless_cached, ask, fields, ttl_s=cache_ttl_s, stream=stream)
        if stream and is_conversation:
            ask = partial(self._ask_for_user, ask, request.messages)

        identity = identify_model_call(fields, all_messages, is_shown=stream)
        reply = await self._step(identity, ask, is_shown=is_shown)
        if is_shown:
            self._open_calls.add(call["id"] for call in reply.tool_calls)
        try:
            reply.parsed = parse_reply(reply_class, reply)
        except ModelError as error:  # A new reply has been checked already, so this one is from the journal.
            summary = "the recorded reply of a model call does not fit its response_format"
            difference = Difference(summary=summary, advice="restore the class", step=identity.name)
            self._replay.fail(NonDeterministic(difference, detail=str(error)))
        return reply

    def proxy(
        self,
        workspace: Workspace | None = None,
        *,
        models: Sequence[str] = (),
        extra_fields: Sequence[str] = (),
    ) -> Proxy:
        """Serve the APIs of OpenAI and Anthropic on loopback during an `async with` block, for an external program.

        Give the program `env=proxy.environment`, or the proxy's `base_url` and `api_key`. Its calls are charged to this
        task's user, and it never sees the real key. They are not steps.

        Args:
            workspace: Serve inside this workspace's sandbox. Without it, serve the handler's own subprocesses.
            models: The models that it may call; by default only `llm.model`. For Anthropic's API, pass
                "anthropic:NAME". The program sends the name without the prefix.
            extra_fields: Further request fields that it may send, such as a server's own sampling options.

        Raises:
            ConfigError: The worker has no key for a model's provider, or the proxy does not serve its API.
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
        fields = plain_fields(parameters | {"prompt": prompt})
        self._check_cache_ttl(cache_ttl_s)
        ask = partial(self._meter.resources.get(Completions).ask, fields, self._endpoint, self._meter)
        if cache_ttl_s:
            ask = partial(self._ask_unless_cached, ask, fields, ttl_s=cache_ttl_s, stream=False)
        identity = identify_model_call(fields, [{"role": "user", "content": prompt}], is_shown=False)
        return await self._step(identity, ask, is_shown=False)

    def _models(self, model: str, fallback: Sequence[str] | None) -> list[str]:
        """Return the models to try, in order."""
        settings = self._endpoint.settings
        if fallback is None:
            fallback = settings.fallback
        elif isinstance(fallback, str) or not all(isinstance(each, str) for each in fallback):
            raise InvalidRequest(f"fallback is {fallback!r:.100}; pass a list of models' names")
        return list(dict.fromkeys([model or settings.model, *fallback]))

    def _check_cache_ttl(self, cache_ttl_s: float) -> None:
        if not isinstance(cache_ttl_s, int | float) or not 0 <= cache_ttl_s <= TTL_S_MAX:
            raise InvalidRequest(f"cache_ttl_s must be a number from 0 to {TTL_S_MAX}, got {cache_ttl_s!r}")
        if cache_ttl_s and not self._context.user:
            raise InvalidRequest("cache_ttl_s caches replies per user; submit the task with one, or use ctx.cache")

    async def _emit_reasoning(self, text: str) -> None:
        await self._context.emit({"reasoning": text})

    async def _ask_fitted(
        self, request: ChatRequest, model: str, *, listener: Listener | None, reply_class: type[BaseModel] | None
    ) -> Reply:
        """Like `_ask`, but with as much of the conversation as the model accepts."""

        async def send(messages: list[dict[str, Any]]) -> Reply:
            fitted = replace(request, messages=messages)
            return await self._ask(fitted, model, listener=listener, reply_class=reply_class)

        self._source.add_configured_model(model, self._endpoint)
        fitting = Fitting(CHAT, self._meter.resources, user=self._context.user, model=model, source=self._source)
        return await fitting.send(request.messages, send)

    def _ask_for_summary(self, refused_tokens: int) -> None:
        thread = self._context.thread
        if thread:
            thread._ask_for_summary(min(refused_tokens // 2, self._endpoint.settings.history_tokens_max))

    async def _ask(
        self, request: ChatRequest, model: str, *, listener: Listener | None, reply_class: type[BaseModel] | None
    ) -> Reply:
        """Send a request to one model, which is its own or a fallback."""
        accounts = self._endpoint.accounts
        name = accounts.parse(model)
        intended = accounts.parse(request.model or self._endpoint.settings.model)
        # One provider or API refuses the fields of another.
        is_same_api = name.provider == intended.provider and name.api is intended.api
        extra_body = request.extra_body if is_same_api else {}
        request = replace(request, model=model, extra_body=extra_body, reply_class=reply_class)

        account = accounts.get(name.provider)
        client = await chat_client(self._meter.resources)
        with setting(called_model, model):
            return await client.ask(request, name=name, account=account, meter=self._meter, listener=listener)

    async def _ask_for_user(self, ask: Callable[[], Awaitable[Reply]], messages: list[dict[str, Any]]) -> Reply:
        """Return the reply of `ask`, with a fixed text if it is empty. See `reply_for_silence`."""
        reply = await ask()
        if reply.text.strip() or reply.tool_calls:
            return reply
        self._replay.retract_step()
        turn = messages[CHAT.turn_starts(messages)[-1] :]
        text = reply_for_silence(call["function"]["name"] for each in turn for call in each.get("tool_calls") or ())
        await self._context.emit(text)
        return replace(reply, text=text, private_parts="")

    async def _ask_unless_cached(
        self, ask: Callable[[], Awaitable[Reply]], fields: dict[str, Any], *, ttl_s: float, stream: bool
    ) -> Reply:
        """Return the user's cached reply to a request, or else that of `ask`."""
        settings = self._endpoint.settings
        accounts = self._endpoint.accounts
        is_cached = True

        async def load() -> dict[str, Any]:
            nonlocal is_cached
            is_cached = False
            return vars(await ask())

        defaults = [accounts.url(OPENAI), settings.model, settings.effort, settings.reply_tokens_max]
        key = "llm-" + digest([fields, defaults, float(ttl_s)])
        reply = Reply(**await self._context.cache.private.get_or_load(key, load, ttl_s=ttl_s))
        reply.is_cached = is_cached
        record("gpt_cache_hit_percent", 100 if is_cached else 0)
        if not is_cached:
            return reply

        name = accounts.parse(reply.model)
        api = "completions" if "prompt" in fields else "chat/completions"
        described = describe(api, accounts.url(name.provider), fields | {"model": name.name}, PLAIN_TOKENS)
        response = ModelResponse(message=reply.message, finish_reason=reply.finish_reason)
        await self._meter.record_cached(described, response)
        if stream and reply.text:
            await self._context.emit(reply.text)
        return reply

    async def _step(self, identity: CallIdentity, ask: Callable[[], Awaitable[Reply]], *, is_shown: bool) -> Reply:
        """Run a call as a step.

        If it meets a rate limit, the concurrent calls first store their replies, before the attempt ends. Otherwise a
        task that makes more calls at once than a limit admits would pay repeatedly and never finish.
        """
        finished = asyncio.Event()

        def finish() -> None:
            self._unfinished.discard(finished)
            finished.set()

        async def wait_for_others() -> None:
            finish()
            for other in list(self._unfinished):
                await other.wait()

        async def call() -> dict[str, Any]:
            try:
                return vars(await ask())
            except ModelError as error:
                if error.is_rate_limit:  # Inside the step, because a call that begins after a failure makes it final.
                    await wait_for_others()
                raise

        self._unfinished.add(finished)
        try:
            stored = await self._replay.step(identity, call, ResultType(), events=_events if is_shown else None)
        except Throttled:
            await wait_for_others()
            raise
        finally:
            finish()
        return Reply(**stored)


def _events(reply: Mapping[str, Any]) -> list[JournalEntry]:
    """Return the event that stores a reply in the transcript."""
    calls = [
        ToolCall(call["id"], call["function"]["name"], call["function"]["arguments"]) for call in reply["tool_calls"]
    ]
    return [message_entry(calls)]


class BlockingLlm(BlockingView[Llm]):
    """The blocking form of `Llm`."""

    reply = blocking(Llm.reply)
    chat = blocking(Llm.chat)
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
