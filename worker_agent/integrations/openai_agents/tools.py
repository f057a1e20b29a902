"""Make each call of a function tool a step."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple

import agents
from agents import FunctionTool
from agents.mcp._compat import result_is_error
from agents.mcp.util import MCPUtil
from agents.run_internal import tool_execution
from agents.tool import _FunctionToolInvocationResult, _invoke_function_tool_with_metadata
from agents.tool import maybe_invoke_function_tool_failure_error_function as format_tool_error
from agents.tool_context import ToolContext
from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.variables import setting
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from worker_agent.common.model_errors import ModelError
from worker_agent.errors import Outage, OutcomeUnknown, StepTimeout
from worker_agent.integrations.common import steps
from worker_agent.integrations.common.approvals import ask_page, tool_step
from worker_agent.integrations.common.history import OUTCOME_UNKNOWN, Json
from worker_agent.integrations.common.shell import make_shell
from worker_agent.integrations.common.tool_workspace import tool_workspace
from worker_agent.integrations.common.transcript import FAILED
from worker_agent.integrations.common.versions import began_since
from worker_agent.integrations.openai_agents.callbacks import is_from_skills
from worker_agent.integrations.openai_agents.mcp_files import restore_files
from worker_agent.integrations.openai_agents.mixed_outputs import with_structured_files
from worker_agent.integrations.openai_agents.runner_call import RunnerCall, current_call
from worker_agent.integrations.openai_agents.trial import current_trial
from worker_agent.runtime.llm.outages import find_outage
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.values.payloads import ANY_TYPE, ResultType
from worker_agent.sdk.adapter import Adapter, ToolCall
from worker_agent.sdk.context import current_context, held_calls
from worker_agent.sdk.front_end import FrontEnd
from worker_agent.sdk.steps import Step

_REPEATABLE = "_is_repeatable"
_OPTIONS = "_step_options"
_REMEDY = "@repeatable"
_UNCHECKED = "This call has finished. Its result is withheld, because its guardrails have not passed it."
_STRUCTURED_OUTPUTS = (agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)

_extract_custom_data = MCPUtil._extract_custom_data


def install() -> None:
    """Wrap the SDK's functions around a tool call."""
    MCPUtil._extract_custom_data = _see_mcp_result  # type: ignore[method-assign]
    vars(tool_execution)["_invoke_function_tool_with_metadata"] = _invoke_tool
    vars(sys.modules["agents.tool"])["maybe_invoke_function_tool_failure_error_function"] = _format_tool_error


def shell_tool(*, timeout_s: float = 120, env: Mapping[str, str] | None = None) -> FunctionTool:
    """Return the tool `shell`, which runs the model's commands in the sandbox on the user's workspace.

    Args:
        timeout_s: When a command is killed.
        env: Variables to add for each command.
    """
    return step_options(workspace=True)(agents.function_tool(make_shell(timeout_s, env), failure_error_function=None))


def front_end_tools(front_end: FrontEnd | None) -> list[FunctionTool]:
    """Return the tools of the user's page, to add to a clone of the agent. A call waits until the page has run it.

    Args:
        front_end: The task's parameter of that name. Without a page, there are no tools.
    """

    async def invoke(context: ToolContext[Any], arguments: str) -> str:
        return await ask_page(current_context(), ToolCall(context.tool_call_id, context.tool_name, arguments))

    tools = []
    for definition in front_end.tools if front_end else ():
        function = definition["function"]
        tool = FunctionTool(
            name=function["name"],
            description=function["description"],
            params_json_schema=function["parameters"],
            on_invoke_tool=invoke,
            strict_json_schema=False,  # Few pages write their schemas for strict mode.
        )
        tools.append(repeatable(tool))
    return tools


def step_options[Tool: FunctionTool](**options: Any) -> Callable[[Tool], Tool]:
    """Give a function tool's step options. Put this above `@function_tool`.

    Args:
        **options: Those of `Step`, and `workspace=True` to open `ctx.workspace()` around the step.
    """

    def decorate(tool: Tool) -> Tool:
        setattr(tool, _OPTIONS, options)
        return tool

    return decorate


def repeatable[Tool: FunctionTool](tool: Tool) -> Tool:
    """Run a function tool outside a step, and therefore again in every replay. Put this above `@function_tool`.

    Such a tool may change `ctx.state`, wait, and put anything into the run's context. It must be deterministic, like a
    handler, and put its other effects in `ctx.step`. The tools of an agent that has one run one at a time.

    Args:
        tool: The function tool.
    """
    setattr(tool, _REPEATABLE, True)
    return tool


async def _invoke_tool(**call: Any) -> _FunctionToolInvocationResult:
    trial = current_trial.get()
    if trial:
        return _FunctionToolInvocationResult(trial.call_tool(call), False, status="succeeded")
    current = current_call.get()
    if current:
        return await _Invocation(current, call).run()
    return await _invoke_function_tool_with_metadata(**call)


class _Outcome(NamedTuple):
    """What a tool's step records."""

    output_json: str
    is_typed: bool
    """Whether to restore the output like a step's result, with its types."""
    is_sdk_error: bool
    custom_data: Any
    has_failed: bool
    """Whether the output is the text of an exception."""


class _Invocation:
    """One call of a function tool inside a durable run."""

    def __init__(self, current: RunnerCall, call: dict[str, Any]) -> None:
        self._current = current
        self._call = call
        self._tool: FunctionTool = call["function_tool"]
        self._context: ToolContext[Any] = call["context"]
        self._call_id = self._context.tool_call_id
        self._place = [current.token, self._call_id, call["arguments"]]
        self._inner = RunnerCall(
            current.ctx,
            config=current.config,
            context=self._context.context,
            token=digest(self._place),
            approved_call_ids=current.approved_call_ids,
        )
        """The value of `current_call` while the tool runs, which any agents that it starts use."""

    async def run(self) -> _FunctionToolInvocationResult:
        """Run the tool, or replay it."""
        ctx = self._current.ctx
        options = dict(getattr(self._tool, _OPTIONS, {}))
        opens_workspace = options.pop("workspace", False)
        # Otherwise, a step that runs beside a repeatable tool would record its change to the context.
        is_ordered = any(hasattr(each, _REPEATABLE) for each in getattr(self._context.agent, "tools", ()))
        async with (
            self._current.running_in_order() if is_ordered else nullcontext(),
            tool_workspace(ctx) if opens_workspace else nullcontext(),
            steps.tool_call(ctx),
        ):
            # Reading a skill has no effect, except that it unlocks the skill's scripts for the rest of the run.
            reads_skill = self._tool.name == "read_skill" and is_from_skills(self._tool)
            # An agent's own calls are steps, and it may stop for an approval.
            if self._tool._is_agent_tool or hasattr(self._tool, _REPEATABLE) or reads_skill:
                return await self._run_outside_a_step(is_ordered=is_ordered)
            # Some models repeat their ids.
            is_approved = bool(self._tool.needs_approval) and self._call_id in self._current.approved_call_ids
            step = tool_step(f"tool {self._tool.qualified_name}", options, is_approved=is_approved)
            self._inner.runs_once = step.at_most_once
            shared = steps.Shared(self._context.context, "context", _REMEDY)
            if not is_ordered:
                steps.check_shared(ctx, shared)
            return await self._run_as_step(step, shared)

    async def _invoke(self) -> _FunctionToolInvocationResult:
        with setting(current_call, self._inner):
            return await _invoke_function_tool_with_metadata(**self._call)

    async def _run_outside_a_step(self, *, is_ordered: bool) -> _FunctionToolInvocationResult:
        current = self._current
        transcript = current.transcript
        held = transcript.held_by(self._call_id, is_sequential=is_ordered) if transcript else held_calls.get()
        with Adapter(current.ctx).acting_for_handler(), setting(held_calls, held):
            result = await self._invoke()
        if began_since(current.ctx, cluster_version=3):  # An earlier journal may have digests of the output's text.
            output = with_structured_files(self._tool, result.output)
            result = _FunctionToolInvocationResult(output, result.is_sdk_generated_error, status=result.status)
        if transcript and self._inner.has_failed:
            transcript.fail(self._call_id)
        if current.turn:
            results = self._for_history(result)
            # An agent may only have stopped for an approval, and a guardrail may still reject the result.
            is_final = not self._tool._is_agent_tool and not self._tool.tool_output_guardrails
            await current.turn.report(results, transcript.early_entries(results) if transcript and is_final else ())
        return result

    async def _run_as_step(self, step: Step, shared: steps.Shared) -> _FunctionToolInvocationResult:
        current = self._current
        try:
            recorded = await steps.run_tool(
                current.ctx,
                step,
                self._invoke_and_record,
                place=self._place,
                shared=shared,
                turn=current.turn,
                results=lambda recorded: self._for_history(self._restore(recorded)),
                transcript=current.transcript,
                shown=self._for_transcript,
            )
            return self._restore(recorded)
        except Exception as error:
            if current.transcript:
                current.transcript.fail(self._call_id)
            if isinstance(error, OutcomeUnknown | StepTimeout):
                return _FunctionToolInvocationResult(OUTCOME_UNKNOWN, True, status="failed")
            if not step.retries or _is_outage(self._tool, error):
                raise
            # `_format_tool_error` has let this error through for the retries, which are now used up.
            text = await format_tool_error(function_tool=self._tool, context=self._context, error=error)
            if text is None:
                raise
            return _FunctionToolInvocationResult(text, True, status="failed")

    async def _invoke_and_record(self) -> list[Any]:
        result = await self._invoke()
        output_json, is_typed = _store_output(self._tool, with_structured_files(self._tool, result.output))
        outcome = _Outcome(
            output_json=output_json,
            is_typed=is_typed,
            is_sdk_error=result.is_sdk_generated_error,
            custom_data=self._context._custom_data,
            has_failed=self._inner.has_failed,
        )
        return list(outcome)

    def _restore(self, recorded: list[Any]) -> _FunctionToolInvocationResult:
        outcome = _Outcome(*recorded)
        self._context._custom_data = outcome.custom_data
        decode = _result_type(self._tool).decode if outcome.is_typed else json.loads
        output = decode(outcome.output_json)
        if outcome.is_sdk_error or outcome.has_failed:
            return _FunctionToolInvocationResult(output, outcome.is_sdk_error, status="failed")
        return _FunctionToolInvocationResult(output)

    def _for_history(self, result: _FunctionToolInvocationResult) -> Json:
        """Return what a later turn learns of the call, if this turn is cut off."""
        if self._tool.tool_output_guardrails or not self._context.tool_call:
            return {self._call_id: _UNCHECKED}
        item = agents.ItemHelpers.tool_call_output_item(self._context.tool_call, result.output)
        return {self._call_id: to_jsonable_python(item["output"])}

    def _for_transcript(self, recorded: list[Any]) -> Json:
        """Return what the thread shows at once. A guarded result is shown with the next model call."""
        outcome = _Outcome(*recorded)
        if outcome.is_sdk_error or outcome.has_failed:
            return {self._call_id: FAILED}
        if self._tool.tool_output_guardrails:
            return {}
        return self._for_history(self._restore(recorded))


async def _format_tool_error(*, function_tool: FunctionTool, context: Any, error: BaseException) -> str | None:
    """Return what the model is told about a tool's error, or None to leave the error to the tool's step."""
    current = current_call.get()
    if not current:
        return await format_tool_error(function_tool=function_tool, context=context, error=error)
    has_retries = getattr(function_tool, _OPTIONS, {}).get("retries")
    if not current.runs_once and (has_retries or _is_outage(function_tool, error)):
        return None
    current.has_failed = True
    text = await format_tool_error(function_tool=function_tool, context=context, error=error)
    has_invalid_arguments = isinstance(error, agents.ModelBehaviorError)
    if current.runs_once and _has_default_error_text(function_tool) and not has_invalid_arguments:
        current.ctx.log.error("tool %s raised, so its outcome is unknown", function_tool.name, exc_info=error)
        return OUTCOME_UNKNOWN  # The tool may have paid. A model that read of an error would offer to pay again.
    return text


async def _see_mcp_result(**call: Any) -> Any:
    """Record that an MCP server has returned an error, which the SDK passes on like any result. Keep its files."""
    current = current_call.get()
    if current and result_is_error(call["result"]):
        current.has_failed = True
    if current:
        restore_files(call["result"], call["tool_output"])
    return await _extract_custom_data(**call)


def _is_outage(tool: FunctionTool, error: BaseException) -> bool:
    """Return whether a tool's error should make the task wait for an outage to end.

    A provider's error does not if the tool has its own `failure_error_function`, which is the application's fallback.
    """
    outage = find_outage(error)
    is_from_app = isinstance(error, Outage) or not isinstance(outage, ModelError)
    return outage is not None and (is_from_app or _has_default_error_text(tool))


def _has_default_error_text(tool: FunctionTool) -> bool:
    return (
        tool._use_default_failure_error_function or tool._failure_error_function is agents.default_tool_error_function
    )


def _result_type(tool: FunctionTool) -> ResultType:
    return ResultType.of(tool.__wrapped__) if hasattr(tool, "__wrapped__") else ANY_TYPE


def _store_output(tool: FunctionTool, output: Any) -> tuple[str, bool]:
    """Return a tool's output as JSON, and whether to restore it with its types.

    The model is shown `str(output)`, so that must stay the same. If no restored value has it, only that text is kept.
    """
    with suppress(TypeError, ValueError):
        text = json.dumps(output)
        if repr(json.loads(text)) == repr(output):
            return text, False
    with suppress(InvalidRequest):
        text, restored = _result_type(tool).store(output, "the output", VALUE_BYTES_MAX)
        if str(restored) == str(output):
            return text, True
    items = output if isinstance(output, list | tuple) else [output]
    if tool.output_json_schema or any(isinstance(each, _STRUCTURED_OUTPUTS) for each in items):
        return json.dumps(to_jsonable_python(output, exclude_none=not tool.output_json_schema)), False
    return json.dumps(str(output)), False
