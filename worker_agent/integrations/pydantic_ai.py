"""Run a Pydantic AI agent durably in a handler. See tools/docs/frameworks/pydantic-ai.md."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from itertools import dropwhile
from typing import Any, NamedTuple, TypeVar, cast

from pydantic import JsonValue, TypeAdapter
from pydantic_core import to_jsonable_python

from coordinator.common.model.extras import requires_extra
from coordinator.features.tasks.waits import WAIT_S_MAX
from worker_agent.errors import NonDeterministic, OutcomeUnknown, PermanentError, StepTimeout, Suspended, Throttled
from worker_agent.integrations.common import steps
from worker_agent.integrations.common.approvals import Approver, PendingCall, ask_caller, ask_page, decide
from worker_agent.integrations.common.approvals import approved_by as approved_by
from worker_agent.integrations.common.carried import CarriedObject
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, Conversation, Format, Json, MessageLog, TurnLog
from worker_agent.integrations.common.messages import Dialect, Role
from worker_agent.integrations.common.refusals import Corrector
from worker_agent.integrations.common.shell import make_shell
from worker_agent.integrations.common.transcript import FAILED, ToolCallTracker
from worker_agent.runtime.metering.attribution import current_owner
from worker_agent.runtime.replay.identity import digest
from worker_agent.sdk.adapter import Adapter, ClientMessage, ToolCall
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.front_end import FrontEnd
from worker_agent.sdk.steps import Step

with requires_extra("pydantic-ai", "the Pydantic AI integration"):
    from pydantic_ai import (
        AgentRunResult,
        CallToolsNode,
        DeferredToolRequests,
        DeferredToolResults,
        ModelRequestNode,
        RunContext,
        RunUsage,
        Tool,
        ToolDefinition,
        ToolDenied,
        ToolFailed,
        ToolReturn,
        UserError,
    )
    from pydantic_ai import durable_exec as durable
    from pydantic_ai import messages as parts
    from pydantic_ai.agent import EventStreamHandler
    from pydantic_ai.capabilities import AbstractCapability, WrapRunHandler
    from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
    from pydantic_ai.models import Model, ModelRequestContext
    from pydantic_ai.models.wrapper import WrapperModel
    from pydantic_ai.toolsets import AbstractToolset, ExternalToolset

Deps = TypeVar("Deps")
T = TypeVar("T")

_VOLATILE_FIELDS = frozenset({"timestamp", "run_id", "conversation_id", "instructions", "instruction_parts"})
_REMEDY = "durable=False, sequential=True"
_FRONT_END_TOOLSET = "front_end"
_USAGE = TypeAdapter(RunUsage)

_run_token = ContextVar("run_token", default="")
_is_outermost = ContextVar("is_outermost", default=False)
"""Whether the handler itself has started the innermost run."""
_turn: ContextVar[_RunTurn | None] = ContextVar("turn", default=None)
"""That of the innermost run that has a `History`."""
_transcript: ContextVar[_Reply | None] = ContextVar("transcript", default=None)
"""Set if the innermost run produces a thread's reply."""


class _RunTurn(NamedTuple):
    run_id: str | None
    turn: TurnLog
    corrector: Corrector[Json] | None
    """Set if the run continues the history of a thread or of a chat client."""


@dataclass
class _Reply(ToolCallTracker):
    """The part of a thread that one run produces."""

    files: Sequence[Json] = ()
    """The attachments, until the first model request."""
    is_speaking: bool = False
    """Whether a model request is running whose text is emitted."""
    has_draft: bool = False
    """Whether the text of the last model request was emitted."""


class Durability(durable.BaseDurabilityCapability[Deps]):
    """Makes an agent's model requests and tool calls steps of the running task. Outside a task it does nothing.

        durability = Durability(event_stream_handler=emit_text)
        agent = Agent("openai:gpt-6.1-terra", name="assistant", capabilities=[durability])

    A tool's changes to `deps` are recorded with its step. Keep them in public fields that their class annotates.

    Args:
        approve: Decides on each tool call that needs an approval. With None, the run returns them as usual.
        event_stream_handler: Receives the run's events as they happen, and not again in a replay. See `emit_text`.
        models: Other `Model` instances that runs may use, by a name of your choice.
        name: Names the steps, if the agent has no name.
        stream: If false, a thread does not get the agent's text, and a run without `History` is private.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="Fleet Coordinator",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: PermanentError(f"cannot store a result as JSON: {error}"),
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        control_flow_error_types=(Suspended, Throttled),
        nondeterminism_error_types=(NonDeterministic,),
    )
    _records_wrapper_toolset_leaves = True

    def __init__(
        self,
        *,
        approve: Approver | None = ask_caller,
        event_stream_handler: EventStreamHandler[Deps] | None = None,
        models: Mapping[str, Model] | None = None,
        name: str | None = None,
        stream: bool = True,
    ) -> None:
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)
        self._approve = approve
        self._streams = stream
        self._emits_text = event_stream_handler is emit_text

    @property
    def in_durable_context(self) -> bool:
        return current_owner.get().context is not None

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        return _Steps(self.name, self.default_model_id, records_events=not self._emits_text)

    def get_wrapper_toolset(self, toolset: AbstractToolset[Deps]) -> AbstractToolset[Deps] | None:
        if self.in_durable_context:
            toolset.apply(_refuse_custom_toolset)
        return super().get_wrapper_toolset(toolset)

    async def wrap_run(self, ctx: RunContext[Deps], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        if not self.in_durable_context:
            return await handler()
        token = await steps.draw_token(current_context(), f"{self.name}__run", _stable_digest(ctx.prompt))
        adapter = Adapter(current_context())
        run = partial(super().wrap_run, ctx, handler=handler)
        is_outermost = not _run_token.get() and not adapter.step_name
        is_reply = self._streams and adapter.is_own_message(ctx.prompt) and ctx.agent and ctx.agent.output_type is str
        is_shown = is_outermost and adapter.ctx.thread and (is_reply or self._emits_text or _turn_of(ctx))
        if is_outermost and is_reply and not _turn_of(ctx) and not ctx.messages:
            # The reply to the user's message gets the conversation even if the application has passed none.
            history = History(adapter.ctx)
            ctx.messages[:] = await history.load()
            run = partial(history.wrap_run, ctx, handler=run)
        transcript = _Reply(adapter) if is_shown else None
        # In `replay_scope`, its instrumentation drops the spans of replayed steps.
        with (
            steps.setting(_run_token, token.value),
            steps.setting(_is_outermost, is_outermost),
            steps.setting(_transcript, transcript),
            durable.replay_scope(),
        ):
            result = await run()
        if transcript:
            await transcript.add_results(_results(result.new_messages()))
        return result

    async def before_node_run(self, ctx: RunContext[Deps], *, node: Any) -> Any:
        if isinstance(node, CallToolsNode) and node.model_response.tool_calls:
            await _save_so_far(ctx)
        if isinstance(node, ModelRequestNode) and not ctx.run_step:
            await _restore_system_prompt(ctx)
            if _is_outermost.get() and _turn_of(ctx):
                _attach_files(Adapter(current_context()).client_files(), node.request)
        transcript = _transcript.get()
        if transcript and isinstance(node, CallToolsNode):
            await _show_response(transcript, ctx, node.model_response)
        elif transcript and isinstance(node, ModelRequestNode) and not ctx.run_step and ctx.prompt is not None:
            await _add_thread_input(transcript, ctx, node.request)
        return await super().before_node_run(ctx, node=node)

    async def before_model_request(
        self, ctx: RunContext[Deps], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        await _save_so_far(ctx)
        transcript = _transcript.get()
        if transcript:
            await transcript.add_results(_results(ctx.messages) if transcript.open else {})
            # Files are stored only with the reply, or one that the provider refuses would fail every later turn.
            _attach_files(transcript.files, ctx.messages[-1])
            transcript.files = []
            # A validator may reject the text, and then the user must not have seen it.
            is_checked = bool(getattr(ctx.agent, "_output_validators", ()))
            # If other code has requested a stream, that code decides what to emit.
            is_ours = self._emits_text or (self._streams and not request_context.streaming and not is_checked)
            is_text = request_context.model_request_parameters.output_mode in ("text", "tool")
            transcript.is_speaking = transcript.has_draft = is_ours and is_text
        return await super().before_model_request(ctx, request_context)

    async def after_model_request(self, ctx: RunContext[Deps], **call: Any) -> parts.ModelResponse:
        transcript = _transcript.get()
        if transcript:
            transcript.is_speaking = False
        return await super().after_model_request(ctx, **call)

    def get_wrapper_model(self, model: Model) -> Model | None:
        transcript = _transcript.get()
        is_speaking = transcript and transcript.is_speaking and transcript.adapter.step_name
        can_stream = getattr(model, "stream_function", True)  # A FunctionModel may have none.
        wrapper: Model | None = _Streaming(model) if is_speaking and can_stream else None
        innermost = _turn.get()
        # A delegate inherits the turn, but its prompt is not the conversation.
        if innermost and innermost.corrector and _is_outermost.get() and Adapter(current_context()).step_name:
            return _Correcting(wrapper or model, innermost.corrector)
        return wrapper

    async def prepare_tools(self, ctx: RunContext[Deps], tool_defs: list[Any]) -> list[Any]:
        if self.in_durable_context and tool_defs and not any(each.durable is False for each in tool_defs):
            steps.check_shared(current_context(), steps.Shared(ctx.deps, "deps", _REMEDY))
        return await super().prepare_tools(ctx, tool_defs)

    async def wrap_tool_execute(self, ctx: RunContext[Deps], **call: Any) -> Any:
        if not self.in_durable_context:
            return await super().wrap_tool_execute(ctx, **call)
        context = current_context()
        tool = call["tool_def"]
        async with context.workspace() if _options(tool).get("workspace") else nullcontext(), steps.tool_call(context):
            if tool.durable is not False:
                return await super().wrap_tool_execute(ctx, **call)
            with Adapter(context).acting_for_handler():
                result = await super().wrap_tool_execute(ctx, **call)
            turn = _turn_of(ctx)
            if turn:
                await turn.report({call["call"].tool_call_id: _stored_content(result)})
            return result

    async def on_tool_execute_error(self, ctx: RunContext[Deps], **call: Any) -> Any:
        transcript = _transcript.get()
        if transcript:
            transcript.fail(call["call"].tool_call_id)
        return await super().on_tool_execute_error(ctx, **call)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Deps], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        if not self.in_durable_context:
            return None
        results = await _front_end_results(ctx, requests.calls)
        approvals = await self._decide(ctx, requests.approvals)
        return requests.build_results(approvals=approvals, calls=results) if approvals or results else None

    async def _decide(self, ctx: RunContext[Deps], asked: list[parts.ToolCallPart]) -> dict[str, bool | ToolDenied]:
        """Return the decisions on some tool calls, by their ids."""
        if not self._approve or not asked:
            return {}
        calls = [PendingCall(each.tool_call_id, each.tool_name, each.args_as_dict()) for each in asked]
        denials = await decide(
            current_context(),
            calls,
            approve=self._approve,
            run=_run_token.get(),
            turn=_turn_of(ctx),
            transcript=_transcript.get(),
        )
        answers = zip(asked, denials, strict=True)
        return {call.tool_call_id: ToolDenied(denial) if denial else True for call, denial in answers}

    async def durable_sleep(self, seconds: float) -> None:
        ctx = current_context()
        with Adapter(ctx).acting_for_handler():
            await ctx.sleep(max(seconds, 0))

    def external_event_waiter(self) -> ExternalEventWaiter:
        return _Signals()


async def _show_response(transcript: _Reply, run: RunContext[Any], response: parts.ModelResponse) -> None:
    """Add a model's response to the thread. A call of an output tool is the run's result, and is left out."""
    known = run.tool_manager.tools if run.tool_manager else None
    output_tools = {name for name, tool in (known or {}).items() if tool.tool_def.kind == "output"}
    calls = [
        ToolCall(each.tool_call_id, each.tool_name, each.args_as_json_str())
        for each in response.tool_calls
        if each.tool_name not in output_tools
    ]
    if calls or transcript.has_draft:
        await transcript.add_message(calls)


async def _restore_system_prompt(run: RunContext[Any]) -> None:
    """Put the system prompt before the history. Pydantic AI keeps it in the first turn, which may be gone."""
    innermost = _turn.get()
    if not (innermost and innermost.corrector and innermost.run_id == run.run_id and run.agent and run.messages):
        return
    first = run.messages[0]
    if any(isinstance(part, parts.SystemPromptPart) for part in first.parts):
        return
    system = await run.agent.system_prompt_parts(
        deps=run.deps, model=cast(Model, run.model), message_history=run.messages, prompt=run.prompt, usage=run.usage
    )
    if system and isinstance(first, parts.ModelRequest):
        run.messages[0] = replace(first, parts=[*system, *first.parts])
    elif system:  # A chat client may begin with a greeting.
        run.messages.insert(0, parts.ModelRequest(system))


async def _add_thread_input(transcript: _Reply, run: RunContext[Any], request: parts.ModelRequest) -> None:
    """Put what the agent has said unprompted before the run's first request, and fetch the attachments."""
    said, transcript.files = await transcript.adapter.thread_input(takes_documents=True)
    if not said or not _turn_of(run):
        return
    *system, prompt = request.parts
    if system:  # The system prompt must stay first.
        run.messages.append(parts.ModelRequest(system, run_id=run.run_id))
    run.messages += [parts.ModelResponse([parts.TextPart(each)], run_id=run.run_id) for each in said]
    request.parts = [prompt]


def _attach_files(attachments: Sequence[Json], message: parts.ModelMessage) -> None:
    """Add attachments to the user's prompt in a message."""
    files = [_user_content(each) for each in attachments]
    if not files:
        return
    for part in message.parts:
        if isinstance(part, parts.UserPromptPart) and isinstance(part.content, str):
            part.content = [part.content, *files] if part.content else files
            return


def _stored_content(result: Any) -> Any:
    """Return a tool's result as the history stores it."""
    value = result.return_value if isinstance(result, ToolReturn) else result
    [request] = _dump([parts.ModelRequest([parts.ToolReturnPart("", value)])])
    return request["parts"][0]["content"]


async def emit_text(_run: RunContext[Any], events: AsyncIterable[parts.AgentStreamEvent]) -> None:
    """Stream the model's text to the task's caller. Pass this as the `event_stream_handler` of `Durability`.

    Args:
        _run: Passed by Pydantic AI, and not used.
        events: The events of one model call.
    """
    await _emit(events)


async def _emit(events: AsyncIterable[parts.AgentStreamEvent]) -> None:
    """Read all events, and emit their text unless the run is outside a task, or is not the one that a thread shows."""
    transcript = _transcript.get()
    adapter = Adapter(current_context()) if current_owner.get().context else None
    if adapter and adapter.ctx.thread and not (transcript and transcript.is_speaking):
        adapter = None
    async for event in events:
        match event:
            case (
                parts.PartStartEvent(part=parts.TextPart(content=text))
                | parts.PartDeltaEvent(delta=parts.TextPartDelta(content_delta=text))
            ) if adapter:
                await adapter.emit_reply(text)
            case (
                parts.PartStartEvent(part=parts.ThinkingPart(content=reasoning))
                | parts.PartDeltaEvent(delta=parts.ThinkingPartDelta(content_delta=reasoning))
            ) if adapter:
                await adapter.emit_reply("", reasoning or "")


class _Streaming(WrapperModel):
    """Emits a reply as it arrives, for a run that does not stream."""

    async def request(self, *args: Any, **kwargs: Any) -> parts.ModelResponse:
        async with self.wrapped.request_stream(*args, **kwargs) as stream:
            await _emit(stream)
        return stream.get()


class _Correcting(WrapperModel):
    """Corrects a prompt that the provider refuses, and sends it again."""

    def __init__(self, wrapped: Model, corrector: Corrector[Json]) -> None:
        super().__init__(wrapped)
        self._corrector = corrector

    async def request(self, messages: list[parts.ModelMessage], *args: Any, **kwargs: Any) -> parts.ModelResponse:
        return await self._send(lambda sent: self.wrapped.request(sent, *args, **kwargs), messages)

    @asynccontextmanager
    async def request_stream(
        self, messages: list[parts.ModelMessage], *args: Any, **kwargs: Any
    ) -> AsyncGenerator[Any]:
        async with AsyncExitStack() as stack:

            def open_stream(sent: list[parts.ModelMessage]) -> Awaitable[Any]:
                return stack.enter_async_context(self.wrapped.request_stream(sent, *args, **kwargs))

            yield await self._send(open_stream, messages)

    async def _send(
        self, call: Callable[[list[parts.ModelMessage]], Awaitable[T]], messages: list[parts.ModelMessage]
    ) -> T:
        while True:
            try:
                return await call(messages)
            except Exception as error:
                corrected = await self._corrector.after_refusal(_split_requests(_dump(messages)), error)
                if not corrected:
                    raise
                messages = parts.ModelMessagesTypeAdapter.validate_python(_join_requests(corrected))


def _split_requests(messages: list[Json]) -> list[Json]:
    """Give each part of a request a message of its own. Pydantic AI joins requests, also those of different turns."""
    split: list[Json] = []
    for message in messages:
        is_request = message["kind"] == "request"
        split += [message | {"parts": [part]} for part in message["parts"]] if is_request else [message]
    return split


def _join_requests(messages: list[Json]) -> list[Json]:
    """Reverse `_split_requests`."""
    joined: list[Json] = []
    for message in messages:
        if joined and joined[-1]["kind"] == message["kind"] == "request":
            joined[-1] = message | {"parts": [*joined[-1]["parts"], *message["parts"]]}
        else:
            joined.append(message)
    return joined


def shell_tool(*, timeout_s: float = 120, env: Mapping[str, str] | None = None) -> Tool[Any]:
    """Return the tool `shell`, which runs the model's commands in the sandbox on the user's workspace.

    Args:
        timeout_s: When a command is killed.
        env: Variables to add for each command.
    """
    return Tool(make_shell(timeout_s, env), sequential=True, metadata={"step": {"workspace": True}})


def front_end_toolset(front_end: FrontEnd | None) -> AbstractToolset[Any]:
    """Return the tools of the user's page, for the `toolsets` of one run. A call waits until the page has run it.

    Args:
        front_end: The task's parameter of that name. Without a page, the toolset is empty.
    """
    functions = [each["function"] for each in front_end.tools] if front_end else []
    definitions = [
        ToolDefinition(name=each["name"], description=each["description"], parameters_json_schema=each["parameters"])
        for each in functions
    ]
    return ExternalToolset(definitions, id=_FRONT_END_TOOLSET)


async def _front_end_results(run: RunContext[Any], calls: Sequence[parts.ToolCallPart]) -> dict[str, Any]:
    """Have the page run those of some external calls that are for its tools. Return the results by call id."""
    known = (run.tool_manager.tools if run.tool_manager else None) or {}
    names = {name for name, tool in known.items() if tool.tool_def.toolset_id == _FRONT_END_TOOLSET}
    results: dict[str, Any] = {}
    for call in calls:
        if call.tool_name in names:
            shown = ToolCall(call.tool_call_id, call.tool_name, call.args_as_json_str())
            results[shown.id] = await ask_page(current_context(), shown, turn=_turn_of(run))
    return results


class History(AbstractCapability[Any]):
    """A conversation in the user's state. As a capability of a run, it stores the turn as it happens.

        history = History(ctx)
        await agent.run(message, message_history=await history.load(), capabilities=[history])

    Args:
        ctx: The handler's context.
        key: The state key.
        resume: Start a run with the changes that earlier runs made to `deps`.
    """

    def __init__(self, ctx: Context, key: str = "history", *, resume: bool = True) -> None:
        self._log = MessageLog(ctx, key, Format("tool_call_id", "content", _answer_calls, _DIALECT))
        self._resume = resume
        self._loaded: Conversation | None = None
        """What `load` has read, until a run begins."""

    async def load(self) -> list[parts.ModelMessage]:
        """Return the messages, to pass as `message_history`. In a thread, a summary stands for the oldest ones."""
        self._loaded = await self._log.read()
        return parts.ModelMessagesTypeAdapter.validate_python(self._loaded.messages)

    async def add(self, messages: Sequence[parts.ModelMessage]) -> None:
        """Add messages that do not come from a run with this capability.

        Args:
            messages: The messages, oldest first.
        """
        await TurnLog(self._log).save(_dump(messages), is_end=True)

    async def clear(self) -> None:
        """Delete the conversation."""
        self._loaded = None
        await self._log.clear()

    async def wrap_run(self, ctx: RunContext[Any], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """See `AbstractCapability.wrap_run`."""
        if not Durability.from_run_context(ctx):
            raise UserError("History needs a durable agent; add Durability() to the agent's capabilities")
        loaded = self._loaded
        self._loaded = None
        turn = TurnLog(self._log, _stable_digest(ctx.prompt), base=loaded.state if loaded else None)
        if self._resume and ctx.deps is not None:
            turn.base = (loaded or await self._log.read()).state
            turn.state = CarriedObject(ctx.deps, turn.base).changes
        with steps.setting(_turn, _RunTurn(ctx.run_id, turn, loaded.corrector if loaded else None)):
            result = await handler()
        await turn.save(_dump(result.new_messages()), is_end=True)
        return result


def _turn_of(run: RunContext[Any]) -> TurnLog | None:
    """Return a run's own turn. A delegate inherits the variable, but must not write to that history."""
    innermost = _turn.get()
    return innermost.turn if innermost and innermost.run_id == run.run_id else None


async def _save_so_far(run: RunContext[Any]) -> None:
    turn = _turn_of(run)
    if turn:
        own_messages = list(dropwhile(lambda each: each.run_id != run.run_id, run.messages))
        await turn.save(_dump(own_messages))


def _results(messages: Sequence[parts.ModelMessage]) -> Json:
    """Return the results of tool calls for the transcript."""
    return {
        part.tool_call_id: part.model_response_str() if part.outcome == "success" else FAILED
        for message in messages
        for part in message.parts
        if isinstance(part, parts.ToolReturnPart)
    }


def _user_content(part: Json) -> parts.UserContent:
    if part["type"] == "text":
        return str(part["text"])
    if part["type"] == "file":
        return parts.BinaryContent.from_data_uri(part["file"]["file_data"])
    url = part["image_url"]["url"]
    return parts.BinaryContent.from_data_uri(url) if url.startswith("data:") else parts.ImageUrl(url)


def _dump(messages: Sequence[parts.ModelMessage]) -> list[Json]:
    return list(parts.ModelMessagesTypeAdapter.dump_python(list(messages), mode="json"))


def _from_client(message: ClientMessage) -> Json:
    if message.role == "assistant":
        return {"kind": "response", "parts": [{"part_kind": "text", "content": message.text}]}
    request = parts.ModelRequest([parts.UserPromptPart(message.text)])
    _attach_files(message.files, request)
    return _dump([request])[0]


def _answer_calls(messages: list[Json], results: Json) -> list[Json]:
    """See `Format.answer`."""
    calls: dict[str, Json] = {}
    for part in (part for message in messages for part in message["parts"]):
        if part["part_kind"] == "tool-call":
            calls[part["tool_call_id"]] = part
        else:
            calls.pop(part.get("tool_call_id"), None)
    # Reuse the last message's time, so that the prompt is stable and providers can cache it.
    fields = {"part_kind": "tool-return", "timestamp": messages[-1]["timestamp"]} if calls else {}
    answers = [
        fields | {"tool_name": call["tool_name"], "tool_call_id": key, "content": results.get(key, OUTCOME_UNKNOWN)}
        for key, call in calls.items()
    ]
    return [{"kind": "request", "parts": answers}] if answers else []


def _role(message: Json) -> Role:
    if message["kind"] == "response":
        return "assistant"
    kinds = {part["part_kind"] for part in message["parts"]}
    if kinds & {"tool-return", "retry-prompt"}:
        return "tool"
    return "user" if "user-prompt" in kinds else "system"


def _edit_content(message: Json, edit: Callable[[Any], Any]) -> Json:
    def edited(part: Json) -> Json:
        # The result of a tool with a `tool_kind` has a fixed shape.
        is_free = part["part_kind"] in ("user-prompt", "tool-return") and not part.get("tool_kind")
        return part | {"content": edit(part["content"])} if is_free else part

    return message | {"parts": [*map(edited, message["parts"])]}


_DIALECT = Dialect[Json](
    user_message=lambda text: {"kind": "request", "parts": [{"part_kind": "user-prompt", "content": text}]},
    from_client=_from_client,
    role=_role,
    contents=lambda message: [part.get("content") or part.get("args") for part in message["parts"]],
    edit_content=_edit_content,
)


def _options(tool: Any) -> Json:
    """Return the step options of a tool or its definition."""
    definition = getattr(tool, "tool_def", tool)
    metadata = getattr(definition, "metadata", None) or {}
    return dict(metadata.get("step", {}))


class _Steps(durable.JournalCallableOperationBackend[dict[str, Any]]):
    """Runs each of Pydantic AI's durable operations as a step."""

    def __init__(self, agent_name: str, default_model_id: str | None, records_events: bool) -> None:
        config = durable.RoleBasedOperationConfig[dict[str, Any]](model={}, event={}, capability={}, tool={})
        super().__init__(agent_name=agent_name, default_model_id=default_model_id, config=config)
        self._records_events = records_events

    def execution_attempt(self) -> int:
        return current_context().attempt

    async def execute(
        self,
        *,
        operation_id: durable.DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: dict[str, Any],
    ) -> object:
        if isinstance(operation_id, durable.EventStreamHandlerId) and not self._records_events:
            return await body()  # The model's text arrives in the model's step, so `emit_text` ignores these.
        model_id = getattr(operation_id, "model_id", None)
        if model_id:  # The name identifies the step, and a deployment may choose another model.
            name = name.removesuffix(f".{model_id}")
        run = next((each for each in cache_key if isinstance(each, RunContext)), None)
        place = _place(operation_id, run, cache_key)
        has_run = False

        async def call() -> object:
            nonlocal has_run
            has_run = True
            return await body()

        try:
            if run and isinstance(operation_id, durable.ToolsetCallToolId):
                options = {key: each for key, each in _options(cache_key[-1]).items() if key != "workspace"}
                return await _run_tool(
                    Step(name, **options), call, place=place, run=run, turn=_turn_of(run), transcript=_transcript.get()
                )
            if run and isinstance(operation_id, durable.ToolsetValidateToolArgumentsId):
                return await _run_tool(name, call, place=place, run=run, turn=None, transcript=None)
            has_effect = isinstance(operation_id, durable.CapabilityOperationId | durable.EventStreamHandlerId)
            request = _request_digest(cache_key) if isinstance(operation_id, durable.ModelRequestId) else ""
            return await steps.run_step(
                current_context(), name, call, place=place, role="tool" if has_effect else "model", request=request
            )
        finally:
            durable.record_durable_unit(executed=has_run)


async def _run_tool(
    name: str | Step,
    body: Callable[[], Awaitable[object]],
    *,
    place: object,
    run: RunContext[Any],
    turn: TurnLog | None,
    transcript: ToolCallTracker | None,
) -> object:
    """Run a tool's step. It also records what a delegate adds to the run's usage."""
    usage = run.usage

    async def call() -> object:
        start = copy(usage)
        run.usage = copy(usage)  # Parallel tools must not count each other's usage.
        try:
            result = await body()
            used = None if run.usage == start else _USAGE.dump_python(run.usage - start, mode="json")
            return [result, used]
        finally:
            run.usage = usage

    def results(recorded: Any) -> Json:
        result, _ = recorded
        match result:
            case {"kind": kind, "result": {"return_value": content, "metadata": _}} if kind != "tool_content_result":
                return {str(run.tool_call_id): content}
            case {"result": content} | {"message": content}:
                return {str(run.tool_call_id): content}
        return {}

    def shown(recorded: Any) -> Json:
        result, _ = recorded
        return results(recorded) if "result" in result else dict.fromkeys(results(recorded), FAILED)

    shared = steps.Shared(run.deps, "deps", _REMEDY)
    try:
        result, used = await steps.run_tool(
            current_context(),
            name,
            call,
            place=place,
            shared=shared,
            turn=turn,
            results=results,
            transcript=transcript,
            shown=shown,
        )
    except (OutcomeUnknown, StepTimeout) as error:
        raise ToolFailed(OUTCOME_UNKNOWN) from error
    if used:
        usage.incr(_USAGE.validate_python(used))
    return result


def _place(operation: durable.DurableOperationId, run: RunContext[Any] | None, inputs: tuple[object, ...]) -> object:
    """Return an operation's position in its run, as its step identity. Its inputs often contain the current time."""
    place = [_run_token.get(), *((run.run_step, run.tool_call_id, run.tool_name) if run else ())]
    if isinstance(operation, durable.CapabilityOperationId):
        place.append(_stable_digest(inputs[1]))
    return place


def _request_digest(inputs: tuple[object, ...]) -> str:
    """Return a digest of what a model request says: its instructions, messages and tools."""
    _model_id, messages, _settings, parameters, *_ = cast(tuple[Any, ...], inputs)
    # `_stable_digest` leaves out the fields with the instructions.
    instructions = [each.content for each in parameters.instruction_parts or ()]
    return _stable_digest([instructions, messages, parameters])


def _stable_digest(value: object) -> str:
    def strip(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: strip(each) for key, each in value.items() if key not in _VOLATILE_FIELDS}
        return list(map(strip, value)) if isinstance(value, list) else value

    return digest(strip(to_jsonable_python(value, bytes_mode="base64", fallback=lambda each: type(each).__name__)))


def _refuse_custom_toolset(toolset: AbstractToolset[Any]) -> None:
    packages = {kind.__module__.partition(".")[0] for kind in type(toolset).__mro__ if kind is not AbstractToolset}
    if "pydantic_ai" not in packages:
        raise UserError(
            f"the tools of {type(toolset).__name__} cannot be steps, so a replay would call them again; "
            "pass it as DynamicToolset(lambda _: toolset, id=...)"
        )


class _Signals(ExternalEventWaiter):
    """Ends Pydantic AI's waits for external events by signals. A resume token is "TASK_ID/SIGNAL"."""

    async def wait(
        self,
        name: str,
        *,
        ask: Callable[[str], Awaitable[JsonValue]],
        timeout: timedelta | None,  # noqa: ASYNC109
    ) -> JsonValue:
        ctx = current_context()
        missing = object()
        token = await steps.draw_token(ctx, "external event", [_run_token.get(), name])
        signal = f"event-{token.value[:16]}"
        answer: JsonValue = await steps.run_step(
            ctx, "ask for external event", lambda: ask(f"{ctx.task_id}/{signal}"), place=signal, role="tool"
        )
        if answer is None:
            timeout_s = WAIT_S_MAX if timeout is None else timeout.total_seconds()
            with Adapter(ctx).acting_for_handler(), steps.idle(ctx):
                answer = await ctx.wait_for(signal, timeout_s=timeout_s, default=missing)
            if answer is missing:
                raise ExternalEventError(f"timed out after {timeout_s:g} s waiting for {name!r}")
        return answer
