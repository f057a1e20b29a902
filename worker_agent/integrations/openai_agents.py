"""Run an agent of the OpenAI Agents SDK durably in a handler. See tools/docs/frameworks/openai-agents.md.

The SDK has no hook around a tool call, and copies of the agents would miss those that guardrails and tools run. So
this module wraps four of its functions: those that pick the `Model`, call a function tool, turn a tool's error into
text, and see an MCP result. They behave as before outside `run`. They are private, so the extra pins the minor version.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast

from pydantic import BaseModel, TypeAdapter
from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_extra
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from worker_agent.errors import Outage, OutcomeUnknown, PermanentError, StepTimeout
from worker_agent.integrations.common import snapshot, steps
from worker_agent.integrations.common.approvals import Approver, ask_caller, decide
from worker_agent.integrations.common.approvals import approved_by as approved_by
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, Format, Json, MessageLog, TurnLog
from worker_agent.integrations.common.shell import make_shell
from worker_agent.integrations.common.transcript import FAILED, ToolCallTracker
from worker_agent.runtime.outages import find_outage
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.sdk.adapter import Adapter, ToolCall
from worker_agent.sdk.context import Context
from worker_agent.sdk.steps import Step

with requires_extra("openai-agents", "the OpenAI Agents SDK integration"):
    import agents
    from agents import Agent, FunctionTool, Model, ModelResponse, RunConfig, Runner, TResponseInputItem
    from agents.items import TResponseOutputItem, TResponseStreamEvent
    from agents.mcp._compat import result_is_error
    from agents.mcp.util import MCPUtil
    from agents.run_internal import run_loop, tool_execution
    from agents.run_internal.turn_preparation import get_model
    from agents.tool import _FunctionToolInvocationResult, _invoke_function_tool_with_metadata
    from agents.tool import maybe_invoke_function_tool_failure_error_function as format_tool_error
    from agents.tool_context import ToolContext
    from openai._models import construct_type

Tool = TypeVar("Tool", bound=FunctionTool)

_REPEATABLE = "_is_repeatable"
_OPTIONS = "_step_options"
_REMEDY = "@repeatable"
_UNCHECKED = "This call has finished. Its result is withheld, because its guardrails have not passed it."
_LOCAL_TOOLS = (agents.ComputerTool, agents.LocalShellTool, agents.ApplyPatchTool, agents.CustomTool)
_STRUCTURED_OUTPUTS = (agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)
_REASONING = ("response.reasoning_summary_text.delta", "response.reasoning_text.delta")
_USAGE = TypeAdapter(agents.Usage)


@dataclass
class _RunnerCall:
    """One call of the SDK's runner, or the part of it that is inside an agent used as a tool."""

    ctx: Context
    token: str
    config: RunConfig
    context: object
    turn: TurnLog | None = None
    added: list[Json] = field(default_factory=list)
    """The items that the SDK has given to the session in this turn."""
    transcript: ToolCallTracker | None = None
    """Set only for the run that produces a thread's reply."""
    stream: bool | None = False
    """The `stream` argument of `run`. It stays None only in a thread."""
    has_failed: bool = False
    """Inside a tool: whether its exception has been turned into text."""
    has_reader: bool = True
    """Whether the application reads the model's events."""
    tool_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    result: agents.RunResultStreaming | None = None
    agent: Agent[Any] | None = None
    """The agent that is currently answering."""
    seen: snapshot.Snapshot | None = None
    """For the outermost run: a snapshot of the context at its last model call."""

    @asynccontextmanager
    async def running_in_order(self) -> AsyncIterator[None]:
        """Run one tool at a time. After a failure the lock stays held, because no further tool may start."""
        await self.tool_lock.acquire()
        try:
            yield
        except asyncio.CancelledError:
            self.tool_lock.release()
            raise
        self.tool_lock.release()

    @property
    def emits_text(self) -> bool:
        """Whether the current agent's text is emitted. By default it is not if a guardrail might reject it."""
        if not self.transcript or not (agent := self.agent):
            return bool(self.stream)
        is_guarded = any(each.input_guardrails or each.output_guardrails for each in (agent, self.config))
        return agent.output_type in (None, str) and (not is_guarded if self.stream is None else self.stream)

    async def emit(self, event: Any) -> None:
        """Emit text, or retract it if a guardrail has tripped. The SDK lets the model finish even then."""
        if self.result and any(each.output.tripwire_triggered for each in self.result.input_guardrail_results):
            Adapter(self.ctx).retract_output()
        elif event.type == "response.output_text.delta":
            await Adapter(self.ctx).emit_reply(event.delta)
        elif event.type in _REASONING:
            await Adapter(self.ctx).emit_reply("", event.delta)


_current: ContextVar[_RunnerCall | None] = ContextVar("run", default=None)


async def run(
    ctx: Context,
    agent: Agent[Any],
    input: str | list[TResponseInputItem],
    *,
    session: StateSession | None = None,
    stream: bool | None = None,
    approve: Approver = ask_caller,
    run_config: RunConfig | None = None,
    **options: Any,
) -> agents.RunResult | agents.RunResultStreaming:
    """Run an agent like `Runner.run`, with each model call and function tool as a step, and each approval as a wait.

    Args:
        ctx: The handler's context.
        agent: The agent that starts the conversation.
        input: The user's message, or a list of input items.
        session: The conversation. The turn is stored as it happens, so it outlasts a cancellation or a failure.
        stream: Also emit the model's text to the task's caller as it arrives. By default, only in a thread.
        approve: Decides on each tool call that needs an approval.
        run_config: As for `Runner.run`.
        **options: Other arguments of `Runner.run`, such as `context`, `hooks` and `max_turns`.

    Raises:
        PermanentError: The agent uses something that a replay would repeat or skip.
    """
    whole = StreamedRun(ctx, agent, input, session, approve, run_config, options)
    async for _ in whole._events(stream=stream, has_reader=False):
        pass
    return cast(agents.RunResult, whole._result)


def run_streamed(
    ctx: Context,
    agent: Agent[Any],
    input: str | list[TResponseInputItem],
    *,
    session: StateSession | None = None,
    approve: Approver = ask_caller,
    run_config: RunConfig | None = None,
    **options: Any,
) -> StreamedRun:
    """See `run`."""
    return StreamedRun(ctx, agent, input, session, approve, run_config, options)


@dataclass
class StreamedRun:
    """What `run_streamed` returns. Once the events have begun, it has the attributes of `RunResultStreaming`."""

    _ctx: Context
    _agent: Agent[Any]
    _input: str | list[TResponseInputItem]
    _session: StateSession | None
    _approve: Approver
    _config: RunConfig | None
    _options: dict[str, Any]
    _result: Any = None

    def __getattr__(self, name: str) -> Any:
        if self._result is None:
            raise AttributeError(f"the run has no {name} yet; read its stream_events() first")
        return getattr(self._result, name)

    def stream_events(self) -> AsyncGenerator[agents.StreamEvent, None]:
        """Run the agent, and yield its events as they happen. A replay yields them again."""
        return self._events(stream=False, has_reader=True)

    async def _events(self, *, stream: bool | None, has_reader: bool) -> AsyncGenerator[agents.StreamEvent, None]:
        ctx, agent, session, options = self._ctx, self._agent, self._session, dict(self._options)
        if not isinstance(session, StateSession | None):
            raise PermanentError(
                f"a replay would add each message to a {type(session).__name__} again; use StateSession"
            )
        config = RunConfig(**self._config) if isinstance(self._config, dict) else self._config or RunConfig()
        if config.sandbox:
            raise PermanentError("a replay cannot restore a sandbox; use shell_tool(), or Runner.run in one ctx.step")
        start: Any = self._input
        items = to_jsonable_python(agents.ItemHelpers.input_to_new_input_list(start))
        current, adapter = _RunnerCall(ctx, "", config, options.get("context"), has_reader=has_reader), Adapter(ctx)
        is_reply = (
            adapter.is_own_message(start) and agent.output_type in (None, str) and (has_reader or stream is not False)
        )
        if not ctx.thread:
            current.stream = bool(stream)
        elif (is_reply or session or stream) and not _current.get() and not adapter.step_name:
            current.transcript, current.stream = ToolCallTracker(adapter), stream
            if is_reply and not (session or options.get("conversation_id") or options.get("previous_response_id")):
                session = StateSession(ctx, resume=False)
            said, files = await adapter.thread_input()
            earlier = [{"role": "assistant", "content": each} for each in said if session]
            # Files are stored only with the reply, or one that the provider refuses would fail every later turn.
            start = [*earlier, *([_with_files(start, files)] if files and isinstance(start, str) else items)]
            items = [*earlier, *items]
        try:
            if session:
                agent = await session._begin(current, agent, items)
            current.seen = snapshot.snapshot(current.context)
            while True:
                current.token, is_new = await steps.draw_token(ctx, f"{self._agent.name}: run", digest(items))
                # Disable tracing in a replay, because the attempt that began this part has uploaded its trace.
                current.config = replace(config, tracing_disabled=config.tracing_disabled or not is_new)
                options |= {"session": session, "run_config": current.config}
                with steps.setting(_current, current):
                    if current.stream is not False or has_reader:
                        self._result = current.result = Runner.run_streamed(agent, start, **options)
                    else:
                        self._result = await Runner.run(agent, start, **options)
                if current.result:
                    async for event in current.result.stream_events():
                        yield event
                if not self._result.interruptions:
                    break
                start = self._result.to_state()
                options.pop("context", None)  # The state has it, together with the approvals.
                await _ask(current, self._approve, start, self._result.interruptions)
            if current.transcript:
                await current.transcript.add_results(_results(self._result.to_input_list()))
            # After `cancel`, the SDK's items may lack tool calls that have run.
            if (turn := current.turn) and (
                self._result.final_output is not None or len(current.added) > len(turn.messages)
            ):
                await turn.save(current.added, is_end=True)
        finally:
            if current.result and not current.result.is_complete:
                current.result.cancel()
            if session and session._run is current:
                session._run = None
            if self._config is None:
                await config.model_provider.aclose()


def shell_tool(*, timeout_s: float = 120, env: Mapping[str, str] | None = None) -> FunctionTool:
    """Return the tool `shell`, which runs the model's commands in the sandbox on the user's workspace.

    Args:
        timeout_s: When a command is killed.
        env: Variables to add for each command.
    """
    return step_options(workspace=True)(agents.function_tool(make_shell(timeout_s, env), failure_error_function=None))


def step_options(**options: Any) -> Callable[[Tool], Tool]:
    """Give a function tool's step options. Put this above `@function_tool`.

    Args:
        **options: Those of `Step`, and `workspace=True` to open `ctx.workspace()` around the step.
    """

    def decorate(tool: Tool) -> Tool:
        setattr(tool, _OPTIONS, options)
        return tool

    return decorate


def repeatable(tool: Tool) -> Tool:
    """Run a function tool outside a step, and therefore again in every replay. Put this above `@function_tool`.

    Such a tool may change `ctx.state`, wait, and put anything into the run's context. It must be deterministic, like a
    handler, and put its other effects in `ctx.step`. The tools of an agent that has one run one at a time.

    Args:
        tool: The function tool.
    """
    setattr(tool, _REPEATABLE, True)
    return tool


class StateSession(agents.SessionABC):
    """A conversation in the user's state.

    Args:
        ctx: The handler's context.
        key: The state key.
        resume: Start a turn with the last turn's agent, and with the changes that earlier turns made to the context.
    """

    def __init__(self, ctx: Context, key: str = "history", *, resume: bool = True) -> None:
        self.session_id = digest([ctx.user, key])
        self._log = MessageLog(ctx, key, Format("call_id", "output", _answer_calls))
        self._resume = resume
        self._run: _RunnerCall | None = None
        self._stored: list[Any] = []
        """During a turn: the conversation as it was at the start."""

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the last `limit` items, or all, oldest first."""
        items = [*self._stored, *self._run.added] if self._run else (await self._log.read())[0]
        if limit is None and self.session_settings:
            limit = self.session_settings.limit
        return items if limit is None or limit < 0 else items[max(0, len(items) - limit) :]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Add items to the end."""
        if self._run:
            self._run.added += to_jsonable_python(items)
        elif items:
            await TurnLog(self._log).save(to_jsonable_python(items), is_end=True)

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it, or None if there is none. During a turn, only its own items count."""
        items: list[Any] = self._run.added if self._run else (await self._log.read())[0]
        if items and not self._run:
            await self._log.pop()
        return items.pop() if items else None

    async def clear_session(self) -> None:
        """Delete the conversation, including a turn that is running."""
        await self._log.clear()

    async def _begin(self, current: _RunnerCall, agent: Agent[Any], items: list[Json]) -> Agent[Any]:
        """Start a turn with its input. Restore the context, and return the agent that answers."""
        if self._run:
            raise PermanentError("two runs use one StateSession at the same time; give each its own")
        self._run, context = current, current.context
        self._stored, state = await self._log.read()
        agent_key, prefix, first = f"agent after {agent.name}", f"context {type(context).__name__} ", agent
        if self._resume:
            for key, change in state.items():
                with suppress(ValueError, AttributeError):  # A deployment has changed the field.
                    if key.startswith(prefix):
                        snapshot.apply(context, change)
            first = current.agent = _find_agent(agent, state.get(agent_key))
        before, slots = snapshot.snapshot(context), dict[snapshot.Slot, bool]()

        def changed_state() -> Json:
            slots.update(snapshot.changed_slots(before, snapshot.snapshot(context)))
            kept = {slot: is_in_place for slot, is_in_place in slots.items() if snapshot.is_data(context, slot)}
            changes = {prefix + json.dumps(each[0]): each for each in snapshot.describe(context, kept)[0]}
            last = current.agent or first
            return changes | ({} if last is first is agent else {agent_key: last.name})

        current.turn = TurnLog(self._log, digest(items), changed_state if self._resume else dict)
        await current.turn.save(items)
        return first


def _with_files(text: str, files: list[Json]) -> Json:
    content = [
        {"type": "input_text", "text": each["text"]}
        if "text" in each
        else {"type": "input_image", "image_url": each["image_url"]["url"], "detail": "auto"}
        for each in ([{"text": text}, *files] if text else files)
    ]
    return {"role": "user", "content": content}


def _results(items: Any) -> Json:
    """Return the results of tool calls, by their ids."""
    return {each["call_id"]: each["output"] for each in items if each.get("type") == "function_call_output"}


def _find_agent(first: Agent[Any], name: str | None) -> Agent[Any]:
    """Return the agent of this name that handoffs lead to, or else the first."""
    found = [first]
    for agent in found:
        if agent.name == name:
            return agent
        targets = (
            each if isinstance(each, Agent) else each._agent_ref and each._agent_ref() for each in agent.handoffs
        )
        found += [each for each in targets if isinstance(each, Agent) and all(each is not old for old in found)]
    return first


def _answer_calls(items: list[Json], results: Json) -> list[Json]:
    """See `Format.answer`."""
    answered = _results(items)
    return [
        {"type": "function_call_output", "call_id": call_id, "output": results.get(call_id, OUTCOME_UNKNOWN)}
        for each in items
        if each.get("type") == "function_call" and (call_id := each["call_id"]) not in answered
    ]


async def _ask(
    current: _RunnerCall, approve: Approver, state: agents.RunState[Any], items: list[agents.ToolApprovalItem]
) -> None:
    def arguments(item: agents.ToolApprovalItem) -> Any:
        with suppress(ValueError):
            return json.loads(item.arguments or "{}")
        return item.arguments

    calls = [(each.call_id or "", each.qualified_name or "", arguments(each)) for each in items]
    denials = await decide(current.ctx, approve, current.token, calls, current.turn, current.transcript)
    for item, denial in zip(items, denials, strict=True):
        if denial:
            state.reject(item, rejection_message=denial)
        else:
            state.approve(item)


class _StepModel(Model):
    """Makes each call of a model a step."""

    def __init__(self, model: Model, current: _RunnerCall, agent_name: str, is_main: bool) -> None:
        """`is_main` is false for a run that application code starts, as in a guardrail. Those can run in parallel."""
        self._model = model
        self._run = current
        self._name = f"{agent_name}: model"
        self._is_main = is_main
        for name in ("get_default_model_settings", "_get_request_settings", "_cleanup_on_run_end", "get_retry_advice"):
            setattr(self, name, getattr(model, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async def call() -> Any:
            response = await self._model.get_response(*args, **kwargs)
            usage = _USAGE.dump_python(response.usage, mode="json")
            return vars(response) | {"output": list(map(_dump, response.output)), "usage": usage}

        await self._show_results(*args, **kwargs)
        fields = await self._step(self._name, self._place(*args, **kwargs), call)
        response = ModelResponse(**fields | {"output": [], "usage": _USAGE.validate_python(fields["usage"])})
        # Like the client, do not validate: providers deviate from the schema.
        response.output = cast(Any, construct_type(value=fields["output"], type_=list[TResponseOutputItem]))
        await self._save_calls(response.output)
        return response

    async def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[TResponseStreamEvent]:
        has_reader = self._run.has_reader or not self._is_main
        live: asyncio.Queue[Any] = asyncio.Queue()

        async def call() -> Any:
            kept, is_live = [], has_reader
            async with aclosing(cast(Any, self._model.stream_response(*args, **kwargs))) as events:
                async for event in events:
                    if self._is_main and self._run.emits_text:
                        await self._run.emit(event)
                    if has_reader or event.type == "response.completed":
                        kept.append(_dump(event))
                    # Nothing may act on a tool call or on the whole reply before it is recorded.
                    is_call = event.type == "response.output_item.done" and hasattr(event.item, "call_id")
                    if is_live := is_live and not is_call and event.type != "response.completed":
                        live.put_nowait(event)
            if not any(each["type"] == "response.completed" for each in kept):
                raise agents.ModelBehaviorError("the model's stream ended without a complete response")
            return kept

        await self._show_results(*args, **kwargs)
        place, count = self._place(*args, **kwargs), 0
        step = asyncio.ensure_future(self._step(f"{self._name} stream", place, call))
        step.add_done_callback(lambda _: live.put_nowait(None))
        try:
            while event := await live.get():
                count += 1
                yield event
        finally:
            step.cancel()
        for fields in step.result()[count:]:
            event = construct_type(value=fields, type_=TResponseStreamEvent)
            if event.type == "response.completed":
                await self._save_calls(event.response.output)
            yield event

    async def _step(self, name: str, place: object, call: Callable[[], Awaitable[Any]]) -> Any:
        """Run a model's step. It also records what hooks have done to the context, which may differ in a replay."""
        current, changes, has_run = self._run, [], False
        if self._is_main and current.seen:
            seen, current.seen = current.seen, snapshot.snapshot(current.context)
            changes = snapshot.describe(current.context, snapshot.changed_slots(seen, current.seen))[0]
        if self._is_main and current.turn and len(current.added) > len(current.turn.messages):
            await current.turn.save(current.added)

        async def body() -> Any:
            nonlocal has_run
            has_run = True
            return [await call(), changes]

        result, recorded = await steps.run_step(current.ctx, name, place, body, "model")
        for change in () if has_run else recorded:
            if change not in json.loads(json.dumps(changes)):
                snapshot.apply(current.context, change)
        return result

    async def _save_calls(self, output: list[TResponseOutputItem]) -> None:
        """Store a reply's tool calls before they run. The SDK gives them to the session only with their results."""
        if self._is_main and (turn := self._run.turn) and any(each.type == "function_call" for each in output):
            items = ModelResponse(output, agents.Usage(), None).to_input_items()
            await turn.save([*(self._run.added or turn.messages), *to_jsonable_python(items)])
        calls = [ToolCall(each.call_id, each.name, each.arguments) for each in output if each.type == "function_call"]
        if self._is_main and (transcript := self._run.transcript) and (calls or self._run.emits_text):
            # What the handler emits while reading the events belongs to this message.
            if self._run.has_reader and self._run.result:
                await self._run.result._event_queue.join()
            await transcript.add_message(calls)

    async def _show_results(self, system_instructions: object, input: Any, *_: Any, **__: Any) -> None:
        if self._is_main and (transcript := self._run.transcript) and transcript.open:
            await transcript.add_results(_results(input))

    def _place(
        self, system_instructions: object, input: Any, model_settings: object, tools: Any, *_: Any, **__: Any
    ) -> Any:
        """Identify a model call. The main run's calls are sequential, so their changing inputs are left out."""
        for tool in tools:
            if isinstance(tool, _LOCAL_TOOLS) or (isinstance(tool, agents.ShellTool) and tool.executor):
                raise PermanentError(f"a replay would repeat the calls of a {type(tool).__name__}; use a function tool")
        return [self._run.token, None if self._is_main else digest(to_jsonable_python(input, fallback=str))]


def _dump(value: BaseModel) -> Any:
    # A field that was left unset stays so, because the SDK sends only the others back to the provider.
    fields = value.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)
    return fields | {"type": cast(Any, value).type}


def _get_model(agent: Agent[Any], run_config: RunConfig) -> Model:
    model = get_model(agent, run_config)
    if not (current := _current.get()):
        return model
    if is_main := run_config is current.config:
        current.agent = agent
    return _StepModel(model, current, agent.name, is_main)


async def _invoke_tool(
    *, function_tool: FunctionTool, context: ToolContext[Any], arguments: str
) -> _FunctionToolInvocationResult:
    async def invoke() -> _FunctionToolInvocationResult:
        return await _invoke_function_tool_with_metadata(
            function_tool=function_tool, context=context, arguments=arguments
        )

    async def call() -> Any:
        with steps.setting(_current, inner):
            result = await invoke()
        stored = _store_output(function_tool, result.output)
        return [*stored, result.is_sdk_generated_error, context._custom_data, inner.has_failed]

    def restore(recorded: Any) -> _FunctionToolInvocationResult:
        text, is_typed, is_error, context._custom_data, _ = recorded
        return _FunctionToolInvocationResult(
            (_result_type(function_tool).decode if is_typed else json.loads)(text), is_error
        )

    def shown(recorded: Any) -> Json:
        if recorded[2] or recorded[4]:
            return {context.tool_call_id: FAILED}
        return {} if function_tool.tool_output_guardrails else reported(restore(recorded))

    def reported(result: _FunctionToolInvocationResult) -> Json:
        if function_tool.tool_output_guardrails or not context.tool_call:
            return {context.tool_call_id: _UNCHECKED}
        item = agents.ItemHelpers.tool_call_output_item(context.tool_call, result.output)
        return {context.tool_call_id: to_jsonable_python(item["output"])}

    if not (current := _current.get()):
        return await invoke()
    ctx, place = current.ctx, [current.token, context.tool_call_id, arguments]
    inner = _RunnerCall(ctx, digest(place), current.config, context.context)
    options = dict(getattr(function_tool, _OPTIONS, {}))
    # Otherwise, a step that runs beside a repeatable tool would record its change to the context.
    is_ordered = any(hasattr(each, _REPEATABLE) for each in getattr(context.agent, "tools", ()))
    async with (
        current.running_in_order() if is_ordered else nullcontext(),
        ctx.workspace() if options.pop("workspace", False) else nullcontext(),
        steps.tool_call(ctx),
    ):
        # An agent's own calls are steps, and it may stop for an approval.
        if function_tool._is_agent_tool or hasattr(function_tool, _REPEATABLE):
            with steps.setting(_current, inner), Adapter(ctx).acting_for_handler():
                result = await invoke()
            if current.turn:
                await current.turn.report(reported(result))
            if current.transcript and inner.has_failed:
                current.transcript.fail(context.tool_call_id)
            return result
        step = Step(f"tool {function_tool.qualified_name}", **options)
        shared = steps.Shared(context.context, "context", _REMEDY)
        if not is_ordered:
            steps.check_shared(ctx, shared)
        try:
            return restore(
                await steps.run_tool(
                    ctx,
                    step,
                    place,
                    call,
                    shared,
                    current.turn,
                    lambda e: reported(restore(e)),
                    current.transcript,
                    shown,
                )
            )
        except Exception as error:
            if current.transcript:
                current.transcript.fail(context.tool_call_id)
            if isinstance(error, OutcomeUnknown | StepTimeout):
                return _FunctionToolInvocationResult(OUTCOME_UNKNOWN, True)
            if not step.retries or _is_outage(function_tool, error):
                raise
            if (text := await format_tool_error(function_tool=function_tool, context=context, error=error)) is None:
                raise
            return _FunctionToolInvocationResult(text, True)


async def _format_tool_error(*, function_tool: FunctionTool, context: Any, error: BaseException) -> str | None:
    """Return what the model is told about a tool's error, or None to raise it because it is to be tried again."""
    if current := _current.get():
        if _is_outage(function_tool, error) or getattr(function_tool, _OPTIONS, {}).get("retries"):
            return None
        current.has_failed = True
    return await format_tool_error(function_tool=function_tool, context=context, error=error)


async def _see_mcp_result(**call: Any) -> Any:
    """Record that an MCP server has returned an error, which the SDK passes on like any result."""
    if (current := _current.get()) and result_is_error(call["result"]):
        current.has_failed = True
    return await _extract_custom_data(**call)


def _is_outage(tool: FunctionTool, error: BaseException) -> bool:
    """Return whether a tool's error should make the task wait for an outage to end.

    A provider's error does not if the tool has its own `failure_error_function`, which is the application's fallback.
    """
    is_default = (
        tool._use_default_failure_error_function or tool._failure_error_function is agents.default_tool_error_function
    )
    return bool(find_outage(error)) and (is_default or isinstance(error, Outage))


def _result_type(tool: FunctionTool) -> ResultType:
    return ResultType.of(tool.__wrapped__) if hasattr(tool, "__wrapped__") else ResultType()


def _store_output(tool: FunctionTool, output: Any) -> tuple[str, bool]:
    """Return a tool's output as JSON, and whether to restore it as its annotated type.

    The model is shown `str(output)`, so that must stay the same. If no restored value has it, only that text is kept.
    """
    with suppress(TypeError, ValueError):
        if repr(json.loads(text := json.dumps(output))) == repr(output):
            return text, False
    if (result_type := _result_type(tool)).is_annotated:
        with suppress(InvalidRequest):
            text, restored = result_type.store(output, "the output", VALUE_BYTES_MAX)
            if str(restored) == str(output):
                return text, True
    items = output if isinstance(output, list | tuple) else [output]
    if tool.output_json_schema or any(isinstance(each, _STRUCTURED_OUTPUTS) for each in items):
        return json.dumps(to_jsonable_python(output, exclude_none=not tool.output_json_schema)), False
    return json.dumps(str(output)), False


_extract_custom_data = MCPUtil._extract_custom_data
MCPUtil._extract_custom_data = _see_mcp_result  # type: ignore[method-assign]
vars(run_loop)["get_model"] = _get_model
vars(tool_execution)["_invoke_function_tool_with_metadata"] = _invoke_tool
vars(sys.modules["agents.tool"])["maybe_invoke_function_tool_failure_error_function"] = _format_tool_error
