"""Run a Pydantic AI agent durably in a handler. See tools/docs/frameworks/pydantic-ai.md."""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, TypeVar

from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from coordinator.common.model.extras import requires_extra
from coordinator.features.tasks.waits import WAIT_S_MAX
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.errors import NonDeterministic, PermanentError, Suspended, Throttled
from worker_agent.sdk.integrations.common.approvals import Approver, ask_caller, decide
from worker_agent.sdk.integrations.common.history import MessageLog
from worker_agent.sdk.integrations.common.steps import (
    check_context,
    draw_token,
    letting_tools_finish,
    run_step,
    unchanged,
)
from worker_agent.sdk.metering.attribution import current_owner
from worker_agent.sdk.replay.identity import digest

with requires_extra("pydantic-ai", "the Pydantic AI integration"):
    from pydantic_ai import AgentRunResult, DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied, UserError
    from pydantic_ai import durable_exec as durable
    from pydantic_ai import messages as parts
    from pydantic_ai.agent import EventStreamHandler
    from pydantic_ai.capabilities import WrapRunHandler
    from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
    from pydantic_ai.models import Model
    from pydantic_ai.toolsets import AbstractToolset, FunctionToolset

Deps = TypeVar("Deps")

_VOLATILE_FIELDS = frozenset({"timestamp", "run_id", "conversation_id", "instructions", "instruction_parts"})
_DEPS_ADVICE = "return the value instead, or declare the tool that changes it with durable=False, sequential=True"

_run_token = ContextVar("run_token", default="")


class Durability(durable.BaseDurabilityCapability[Deps]):
    """Makes an agent's model requests and tool calls steps of the running task. Outside a task it does nothing.

        agent = Agent("openai:gpt-5.5", name="assistant", capabilities=[Durability(event_stream_handler=emit_text)])

    Args:
        approve: Decides on each tool call that needs an approval. With None, the run returns them as usual.
        event_stream_handler: Receives the run's events as they happen, and not again in a replay. See `emit_text`.
        models: Other `Model` instances that runs may use, by a name of your choice.
        name: Names the steps, if the agent has no name.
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
    ) -> None:
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)
        self._approve = approve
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
        check_context(context := current_context(), f"agent {self.name!r}")
        token = await draw_token(context, f"{self.name}__run", _stable_digest(ctx.prompt))
        reset = _run_token.set(token.value)
        try:
            with durable.replay_scope():  # Its instrumentation then drops the spans of replayed steps.
                return await super().wrap_run(ctx, handler=handler)
        finally:
            _run_token.reset(reset)

    async def wrap_tool_execute(self, ctx: RunContext[Deps], **call: Any) -> Any:
        async with letting_tools_finish(current_context()) if self.in_durable_context else nullcontext():
            return await super().wrap_tool_execute(ctx, **call)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Deps], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        if not (self.in_durable_context and self._approve and requests.approvals):
            return None
        calls = [(each.tool_call_id, each.tool_name, each.args_as_dict()) for each in requests.approvals]
        denials = await decide(current_context(), self._approve, _run_token.get(), calls)
        answers = zip(requests.approvals, denials, strict=True)
        return requests.build_results(
            approvals={call.tool_call_id: ToolDenied(denial) if denial else True for call, denial in answers}
        )

    async def durable_sleep(self, seconds: float) -> None:
        await current_context().sleep(max(seconds, 0))

    def external_event_waiter(self) -> ExternalEventWaiter:
        return _Signals()


async def emit_text(_run: RunContext[Any], events: AsyncIterable[parts.AgentStreamEvent]) -> None:
    """Stream the model's text to the task's caller. Pass this as the `event_stream_handler` of `Durability`.

    Args:
        _run: Passed by Pydantic AI, and not used.
        events: The events of one model call.
    """
    async for event in events:
        match event:
            case (
                parts.PartStartEvent(part=parts.TextPart(content=text))
                | parts.PartDeltaEvent(delta=parts.TextPartDelta(content_delta=text))
            ) if text and current_owner.get().context:
                await current_context().emit(text)


class History:
    """A conversation in the user's state, under `key`. Changes commit with the task."""

    def __init__(self, ctx: Context, key: str = "history") -> None:
        self._log = MessageLog(ctx, key)

    async def load(self) -> list[parts.ModelMessage]:
        """Return all messages, to pass as `message_history`."""
        return parts.ModelMessagesTypeAdapter.validate_python(await self._log.read())

    async def append(self, messages: Sequence[parts.ModelMessage]) -> None:
        """Add messages, usually a result's `new_messages()`.

        Args:
            messages: The messages, oldest first.
        """
        await self._log.add(parts.ModelMessagesTypeAdapter.dump_python(list(messages), mode="json"))

    async def clear(self) -> None:
        """Delete the conversation."""
        await self._log.clear()


class _Steps(durable.JournalCallableOperationBackend[dict[str, Any]]):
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
        check_context(ctx := current_context(), f"step {name!r}")
        run = next((each for each in cache_key if isinstance(each, RunContext)), None)
        is_tool = isinstance(operation_id, durable.ToolsetCallToolId | durable.ToolsetValidateToolArgumentsId)
        has_run = False

        async def call() -> object:
            nonlocal has_run
            has_run = True
            guard = unchanged(ctx, run.deps, "deps", str(cache_key[0]), _DEPS_ADVICE) if run and is_tool else None
            with guard or nullcontext():
                return await body()

        try:
            return await run_step(ctx, name, _place(operation_id, run, cache_key), call, is_tool=is_tool)
        finally:
            durable.record_durable_unit(executed=has_run)


def _place(operation: durable.DurableOperationId, run: RunContext[Any] | None, inputs: tuple[object, ...]) -> object:
    """Say where in its run an operation is. Its full inputs would not do: instructions often quote the time."""
    place = [_run_token.get(), *((run.run_step, run.tool_call_id, run.tool_name) if run else ())]
    if isinstance(operation, durable.CapabilityOperationId):
        place.append(_stable_digest(inputs[1]))
    return place


def _stable_digest(value: object) -> str:
    def strip(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: strip(each) for key, each in value.items() if key not in _VOLATILE_FIELDS}
        return list(map(strip, value)) if isinstance(value, list) else value

    return digest(strip(to_jsonable_python(value, bytes_mode="base64", fallback=lambda each: type(each).__name__)))


def _refuse_custom_toolset(toolset: AbstractToolset[Any]) -> None:
    modules = (kind.__module__ for kind in type(toolset).__mro__ if kind is not AbstractToolset)
    if not isinstance(toolset, FunctionToolset) and not any(each.startswith("pydantic_ai") for each in modules):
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
        ctx, missing = current_context(), object()
        signal = f"event-{(await draw_token(ctx, 'external event', [_run_token.get(), name])).value[:16]}"
        answer: JsonValue = await run_step(
            ctx, "ask for external event", signal, lambda: ask(f"{ctx.task_id}/{signal}")
        )
        if answer is None:
            timeout_s = WAIT_S_MAX if timeout is None else timeout.total_seconds()
            if (answer := await ctx.wait_for(signal, timeout_s=timeout_s, default=missing)) is missing:
                raise ExternalEventError(f"timed out after {timeout_s:g} s waiting for {name!r}")
        return answer
