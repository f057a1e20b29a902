"""Run an agent of the OpenAI Agents SDK durably in a handler. See tools/docs/frameworks/openai-agents.md.

The SDK has no hook around a tool call, and copies of the agents would miss those that guardrails and tools run. So
this module wraps two functions of its run loop: the one that picks the `Model`, and the one that calls a function tool.
They behave as before outside `run`. They are private, which is why the extra pins the SDK's minor version.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast

from pydantic import BaseModel, TypeAdapter
from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.extras import requires_extra
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from worker_agent.sdk.context import Context
from worker_agent.sdk.errors import PermanentError
from worker_agent.sdk.integrations.common.approvals import Approver, ask_caller, decide
from worker_agent.sdk.integrations.common.history import MessageLog
from worker_agent.sdk.integrations.common.steps import (
    check_context,
    draw_token,
    letting_tools_finish,
    run_step,
    unchanged,
)
from worker_agent.sdk.payloads import ResultType
from worker_agent.sdk.replay.identity import digest

with requires_extra("openai-agents", "the OpenAI Agents SDK integration"):
    import agents
    from agents import Agent, FunctionTool, Model, ModelResponse, RunConfig, Runner, TResponseInputItem
    from agents.items import TResponseOutputItem, TResponseStreamEvent
    from agents.run_internal import run_loop, tool_execution
    from agents.run_internal.turn_preparation import get_model
    from agents.tool import _FunctionToolInvocationResult, _invoke_function_tool_with_metadata
    from agents.tool_context import ToolContext
    from openai._models import construct_type

Tool = TypeVar("Tool", bound=FunctionTool)

_REPEATABLE = "_is_repeatable"
_CONTEXT_ADVICE = "return the value instead, or mark the tool that changes it with @repeatable"
_LOCAL_TOOLS = (agents.ComputerTool, agents.LocalShellTool, agents.ApplyPatchTool, agents.CustomTool)
_STRUCTURED_OUTPUTS = (agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)
_USAGE = TypeAdapter(agents.Usage)


@dataclass
class _Run:
    """One call of the SDK's runner, or the part of it that is inside an agent used as a tool."""

    ctx: Context
    token: str
    config: RunConfig
    is_streamed: bool
    tool_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    result: agents.RunResultStreaming | None = None

    async def emit(self, text: str) -> None:
        """Stream text, or take it back if a guardrail has tripped. The SDK lets the model finish even then."""
        if self.result and any(each.output.tripwire_triggered for each in self.result.input_guardrail_results):
            self.ctx._replay.retract_step()
        elif text:
            await self.ctx.emit(text)


_current: ContextVar[_Run | None] = ContextVar("run", default=None)


async def run(
    ctx: Context,
    agent: Agent[Any],
    input: str | list[TResponseInputItem],
    *,
    session: StateSession | None = None,
    stream: bool = False,
    approve: Approver = ask_caller,
    run_config: RunConfig | None = None,
    **options: Any,
) -> agents.RunResult | agents.RunResultStreaming:
    """Run an agent like `Runner.run`, with each model call and function tool as a step, and each approval as a wait.

    Args:
        ctx: The handler's context.
        agent: The agent that starts the turn.
        input: The user's message, or a list of input items.
        session: The conversation. The turn is added when it ends, so other turns never see half of it.
        stream: Also emit the model's text to the task's caller as it arrives.
        approve: Decides on each tool call that needs an approval.
        run_config: As for `Runner.run`.
        **options: Other arguments of `Runner.run`, such as `context`, `hooks` and `max_turns`.

    Raises:
        PermanentError: The agent uses something that a replay would repeat or skip.
    """
    check_context(ctx, f"agent {agent.name!r}")
    if not isinstance(session, StateSession | None):
        raise PermanentError(f"a replay would add each message to a {type(session).__name__} again; use StateSession")
    config = RunConfig(**run_config) if isinstance(run_config, dict) else run_config or RunConfig()
    if config.sandbox:
        raise PermanentError("a replay cannot restore a sandbox; run this agent with Runner.run inside one ctx.step")
    start: Any = input
    try:
        async with session._turn() if session else nullcontext():
            while True:
                token = await draw_token(ctx, f"{agent.name}: run", digest(to_jsonable_python(input)))
                # An earlier attempt has uploaded the trace of a part that it began.
                traced = replace(config, tracing_disabled=config.tracing_disabled or not token.is_new)
                with _inside(current := _Run(ctx, token.value, traced, stream)):
                    result = await _call_runner(current, agent, start, session=session, run_config=traced, **options)
                if not result.interruptions:
                    return result
                start = result.to_state()
                options.pop("context", None)  # The state has it, together with the approvals.
                await _ask(ctx, approve, token.value, start, result.interruptions)
    finally:
        if run_config is None:
            await config.model_provider.aclose()


def repeatable(tool: Tool) -> Tool:
    """Run a function tool outside a step, and therefore again in every replay. Put this above `@function_tool`.

    Such a tool may change the run's context and `ctx.state`, and may wait. It must be deterministic, like a handler,
    and put its other effects in `ctx.step`. The tools of an agent that has one run one at a time.

    Args:
        tool: The function tool.
    """
    setattr(tool, _REPEATABLE, True)
    return tool


class StateSession(agents.SessionABC):
    """A conversation in the user's state, under `key`. Changes commit with the task."""

    def __init__(self, ctx: Context, key: str = "history") -> None:
        self.session_id = digest([ctx.user, key])
        self._log = MessageLog(ctx, key)
        self._stored: list[TResponseInputItem] | None = None
        """During a turn: the conversation as it was at the start."""
        self._added: list[TResponseInputItem] = []

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the last `limit` items, or all, oldest first."""
        items = await self._log.read() if self._stored is None else [*self._stored, *self._added]
        if limit is None and self.session_settings:
            limit = self.session_settings.limit
        return items if limit is None or limit < 0 else items[max(0, len(items) - limit) :]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Add items to the end."""
        if self._stored is None:
            await self._log.add(to_jsonable_python(items))
        else:
            self._added += to_jsonable_python(items)

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item and return it, or None if there is none."""
        if self._added:
            return self._added.pop()
        if not (items := await self._log.read() if self._stored is None else self._stored):
            return None
        await self._log.pop()
        return items.pop()

    async def clear_session(self) -> None:
        """Delete the conversation."""
        await self._log.clear()
        self._stored, self._added = None if self._stored is None else [], []

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Hold additions back. A wait would otherwise commit a tool call without its result, which models refuse."""
        if self._stored is not None:
            raise PermanentError("two runs use one StateSession at the same time; give each its own")
        self._stored = await self._log.read()
        try:
            yield
        except agents.AgentsException:  # The handler may catch it, as with a guardrail.
            await self._log.add(self._added)
            raise
        else:
            await self._log.add(self._added)
        finally:
            self._stored, self._added = None, []


@contextmanager
def _inside(current: _Run) -> Iterator[None]:
    reset = _current.set(current)
    try:
        yield
    finally:
        _current.reset(reset)


async def _call_runner(
    current: _Run, agent: Agent[Any], start: Any, **options: Any
) -> agents.RunResult | agents.RunResultStreaming:
    if not current.is_streamed:
        return await Runner.run(agent, start, **options)
    result = current.result = Runner.run_streamed(agent, start, **options)
    async for _ in result.stream_events():
        pass  # The model's step has emitted the text already.
    return result


async def _ask(
    ctx: Context, approve: Approver, token: str, state: agents.RunState[Any], items: list[agents.ToolApprovalItem]
) -> None:
    def arguments(item: agents.ToolApprovalItem) -> Any:
        with suppress(ValueError):
            return json.loads(item.arguments or "{}")
        return item.arguments

    calls = [(each.call_id or "", each.qualified_name or "", arguments(each)) for each in items]
    for item, denial in zip(items, await decide(ctx, approve, token, calls), strict=True):
        if denial:
            state.reject(item, rejection_message=denial)
        else:
            state.approve(item)


class _StepModel(Model):
    """Makes each call of a model a step."""

    def __init__(self, model: Model, current: _Run, agent_name: str, is_main: bool) -> None:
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

        fields = await run_step(self._run.ctx, self._name, self._place(*args, **kwargs), call)
        response = ModelResponse(**fields | {"output": [], "usage": _USAGE.validate_python(fields["usage"])})
        # Like the client, do not validate: providers deviate from the schema.
        response.output = cast(Any, construct_type(value=fields["output"], type_=list[TResponseOutputItem]))
        return response

    async def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[TResponseStreamEvent]:
        emits = self._is_main and self._run.is_streamed

        async def call() -> Any:
            kept = []
            async with aclosing(cast(Any, self._model.stream_response(*args, **kwargs))) as events:
                async for event in events:
                    if emits:
                        await self._run.emit(event.delta if event.type == "response.output_text.delta" else "")
                    if not emits or event.type == "response.completed":  # Nobody reads the events of the main run.
                        kept.append(_dump(event))
            if not any(each["type"] == "response.completed" for each in kept):
                raise agents.ModelBehaviorError("the model's stream ended without a complete response")
            return kept

        for fields in await run_step(self._run.ctx, f"{self._name} stream", self._place(*args, **kwargs), call):
            yield cast(Any, construct_type(value=fields, type_=TResponseStreamEvent))

    def _place(
        self, system_instructions: object, input: Any, model_settings: object, tools: Any, *_: Any, **__: Any
    ) -> Any:
        """Identify a call. The main run's are in sequence, so their inputs, which may quote the time, are left out."""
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
    return _StepModel(model, current, agent.name, is_main=run_config is current.config)


async def _invoke_tool(
    *, function_tool: FunctionTool, context: ToolContext[Any], arguments: str
) -> _FunctionToolInvocationResult:
    async def invoke() -> _FunctionToolInvocationResult:
        return await _invoke_function_tool_with_metadata(
            function_tool=function_tool, context=context, arguments=arguments
        )

    async def call() -> Any:
        assert current is not None
        with _inside(inner), unchanged(current.ctx, context.context, "context", function_tool.name, _CONTEXT_ADVICE):
            result = await invoke()
        return [*_store_output(function_tool, result.output), result.is_sdk_generated_error, context._custom_data]

    if not (current := _current.get()):
        return await invoke()
    place = [current.token, context.tool_call_id, arguments]
    inner = _Run(current.ctx, digest(place), current.config, is_streamed=False)
    # Otherwise, a repeatable tool's change to the context would be blamed on a step that runs beside it.
    takes_turns = any(hasattr(each, _REPEATABLE) for each in getattr(context.agent, "tools", ()))
    async with current.tool_lock if takes_turns else nullcontext():
        # An agent's own calls are steps, and it may stop for an approval.
        if function_tool._is_agent_tool or hasattr(function_tool, _REPEATABLE):
            with _inside(inner):
                async with letting_tools_finish(current.ctx):
                    return await invoke()
        text, is_typed, is_error, context._custom_data = await run_step(
            current.ctx, f"tool {function_tool.qualified_name}", place, call, is_tool=True
        )
    return _FunctionToolInvocationResult(
        (_result_type(function_tool).decode if is_typed else json.loads)(text), is_error
    )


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


vars(run_loop)["get_model"] = _get_model
vars(tool_execution)["_invoke_function_tool_with_metadata"] = _invoke_tool
