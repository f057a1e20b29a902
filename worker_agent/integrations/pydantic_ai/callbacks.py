"""Find the app's callbacks that decide what runs next, and record their answers by the rules in common/callbacks.py.

Pydantic AI itself runs a `DynamicToolset` and an `args_validator` in steps.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic import ValidationError
from pydantic_ai import ApprovalRequired, ModelRetry, RunContext, ToolDefinition, toolsets
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.durable_exec import BaseDurabilityCapability
from pydantic_ai.exceptions import ToolRetryError

from worker_agent.integrations.common.callbacks import Callback, Run
from worker_agent.integrations.pydantic_ai import answers
from worker_agent.integrations.pydantic_ai.operations import this_run
from worker_agent.sdk.context import current_context

_Toolset = toolsets.AbstractToolset[Any]
_Tools = list[ToolDefinition]
_OUTPUT_HOOKS = ("before_output_process", "after_output_process", "on_output_process_error")


def record_toolset(toolset: _Toolset, *, is_whole: bool = True) -> _Toolset:
    """Return a copy of a toolset whose callbacks are recorded. It has the same leaves.

    Args:
        is_whole: Whether it has all of the run's tools. A `PreparedToolset` then calls the capabilities' hooks.
    """
    if isinstance(toolset, toolsets.FunctionToolset):
        # The tools are changed in place, because Pydantic AI recognizes a leaf by its identity.
        for name, tool in toolset.tools.items():
            if tool.prepare and not isinstance(tool.prepare, _Prepare):
                tool.prepare = _Prepare(tool.prepare, f"prepare of {toolset.id} {name}")
    if isinstance(toolset, toolsets.CombinedToolset):
        combined = copy(toolset)
        combined.toolsets = [record_toolset(each, is_whole=False) for each in toolset.toolsets]
        return combined
    if not isinstance(toolset, toolsets.WrapperToolset):
        return toolset

    wrapped = record_toolset(toolset.wrapped, is_whole=is_whole)
    # A subclass may use its callback in another way.
    if type(toolset) is toolsets.ApprovalRequiredToolset:
        return _Approving(wrapped, toolset.approval_required_func)
    if type(toolset) is toolsets.FilteredToolset:  # As a whole list, it needs one record instead of one for each tool.
        return _prepared(wrapped, partial(_filter, toolset.filter_func), "filter")
    if type(toolset) is toolsets.PreparedToolset:
        if is_whole:
            return wrapped.prepared(partial(_run_hooks, toolset.prepare_func))
        return _prepared(wrapped, toolset.prepare_func, "prepare")
    wrapper = copy(toolset)
    wrapper.wrapped = wrapped
    return wrapper


async def process_output(
    run: RunContext[Any], output: Any, process: Callable[[Any], Awaitable[Any]], *, has_function: bool
) -> Any:
    """Return `process(output)`, and record whether the validators, the output function and the hooks accept it."""
    is_handler_code = has_function or _has_hook(run, *_OUTPUT_HOOKS)
    if not is_handler_code and not getattr(run.agent, "_output_validators", ()):
        return await process(output)

    async def check(*_: object) -> Any:
        try:
            return await process(output)
        except (ModelRetry, ToolRetryError, ValidationError) as error:
            return answers.Rejection(error)

    result = await _answer(Callback(check, answers.OUTPUT, "output", is_handler_code), run, output)
    if isinstance(result, answers.Rejection):
        raise result.error
    return result


class _Approving(toolsets.ApprovalRequiredToolset[Any]):
    """Takes the place of its base class, which cannot wait for a recorded answer."""

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: toolsets.ToolsetTool[Any]
    ) -> Any:
        callback = Callback(self.approval_required_func, answers.APPROVAL, "approval_required")
        if not ctx.tool_call_approved and await _answer(callback, ctx, tool.tool_def, tool_args):
            raise ApprovalRequired
        return await self.wrapped.call_tool(name, tool_args, ctx, tool)


class _Prepare:
    """Takes the place of a tool's `prepare`. Outside a durable run it only calls that."""

    def __init__(self, function: Callable[..., Any], label: str) -> None:
        self._function = function
        self._callback = Callback(lambda run, tools: function(run, replace(tools[0])), answers.TOOL, label)

    def __call__(self, run: RunContext[Any], tool: ToolDefinition) -> Any:
        return _answer(self._callback, run, [tool]) if this_run().token else self._function(run, tool)


def _prepared(toolset: _Toolset, prepare: Callable[..., Any], role: str) -> _Toolset:
    ids: list[str | None] = []
    toolset.apply(lambda leaf: ids.append(leaf.id))
    callback = Callback(partial(_on_copies, prepare), answers.TOOLS, f"{role} of {ids}")
    return toolset.prepared(partial(_answer, callback))


async def _run_hooks(prepare: Callable[..., Any], run: RunContext[Any], tools: _Tools) -> Any:
    if not _has_hook(run, "prepare_tools"):
        return await _awaited(prepare(run, tools))
    callback = Callback(partial(_on_copies, prepare), answers.TOOLS, "prepare_tools", is_handler_code=True)
    return await _answer(callback, run, tools)


def _on_copies(prepare: Callable[..., Any], run: RunContext[Any], tools: _Tools) -> Any:
    """Call `prepare` with copies, so that the originals show what it has changed in place."""
    return prepare(run, [replace(each) for each in tools])


async def _filter(accepts: Callable[..., Any], run: RunContext[Any], tools: _Tools) -> _Tools:
    return [each for each in tools if await _awaited(accepts(run, each))]


async def _awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def _answer(callback: Callback, run: RunContext[Any], *arguments: Any) -> Any:
    shared = (run.deps, arguments)
    return await callback.answer(Run(current_context(), this_run().token, shared), (run, *arguments))


def _has_hook(run: RunContext[Any], *hooks: str) -> bool:
    """Return whether a capability other than `Durability` implements one of these hooks."""
    kinds = {type(each) for each in run.capabilities.values() if not isinstance(each, BaseDurabilityCapability)}
    return any(getattr(kind, hook) is not getattr(AbstractCapability, hook) for kind in kinds for hook in hooks)
