"""Find the app's callbacks that decide what runs next, and put a `Recorded` into each of their fields.

The SDK calls them from many private places, which move with each release, whereas the fields are public. The objects
are changed in place, because the SDK and the app compare agents and tools by identity.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import agents
from agents import Agent, Handoff
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner

from worker_agent.integrations.common.callbacks import Kind
from worker_agent.integrations.openai_agents import answers
from worker_agent.integrations.openai_agents.handoffs import Invoke, choose_agent
from worker_agent.integrations.openai_agents.recording import Recorded
from worker_agent.integrations.openai_agents.runner_call import current_call


def install() -> None:
    """Have each run pass through `_Runner`, also those that tools and guardrails start. The app's own runner stays."""
    runner = get_default_agent_runner()
    if not isinstance(runner, _Runner):
        set_default_agent_runner(_Runner(runner))


class _Runner(AgentRunner):
    """Prepares the callbacks of each run that is part of a durable one."""

    def __init__(self, runner: AgentRunner) -> None:
        self._runner = runner

    async def run(self, starting_agent: Agent[Any], input: Any, **options: Any) -> agents.RunResult:
        if current_call.get():
            await record_loaded_agent(starting_agent)
            _record_options(options)
        return await self._runner.run(starting_agent, input, **options)

    def run_streamed(self, starting_agent: Agent[Any], input: Any, **options: Any) -> agents.RunResultStreaming:
        if current_call.get():
            _record_agents(starting_agent)
            _record_options(options)
        return self._runner.run_streamed(starting_agent, input, **options)

    def run_sync(self, starting_agent: Agent[Any], input: Any, **options: Any) -> agents.RunResult:
        return self._runner.run_sync(starting_agent, input, **options)


async def record_loaded_agent(agent: Agent[Any]) -> None:
    """Load the lazy tools of an agent that is about to run, and record its callbacks."""
    await agent._bind_configuration()
    _record_agents(agent)


def record_tools(tools: Iterable[agents.Tool]) -> None:
    """Record the callbacks of tools. The SDK makes those of MCP servers anew for each request, with their policies."""
    for tool in tools:
        if isinstance(tool, agents.HostedMCPTool):
            _record(tool, "on_approval_request", answers.HOSTED_APPROVAL, tool.name)
        elif isinstance(tool, agents.FunctionTool) and not is_from_skills(tool):
            _record(tool, "is_enabled", answers.IS_ENABLED, tool.qualified_name)
            _record(tool, "needs_approval", answers.NEEDS_APPROVAL, tool.qualified_name)
            _record_guardrails(tool, ("tool_input_guardrails", "tool_output_guardrails"), answers.TOOL_GUARDRAIL)


def record_handoffs(handoffs: Iterable[Handoff[Any, Any]]) -> None:
    """Record the callbacks of handoffs, and later those of the agents that they return."""
    for handoff in handoffs:
        _record(handoff, "is_enabled", answers.IS_ENABLED, handoff.tool_name)
        _record(handoff, "input_filter", answers.HANDOFF_FILTER, handoff.tool_name)
        invoke = handoff.on_invoke_handoff
        # A copy of a handoff has the `_Transfer` of its original, but may have other targets.
        handoff.on_invoke_handoff = _Transfer(handoff, invoke.invoke if isinstance(invoke, _Transfer) else invoke)


def is_from_skills(tool: agents.FunctionTool) -> bool:
    """Return whether a tool is one of the SDK's own for skills, which keep the selected skills in the run's memory."""
    function = getattr(tool, "__wrapped__", None)
    return str(getattr(function, "__module__", "")).startswith("agents.skills.")


class _Transfer:
    """Takes the place of `on_invoke_handoff`, whose agent may be unknown or not loaded until then."""

    def __init__(self, handoff: Handoff[Any, Any], invoke: Invoke) -> None:
        self.invoke = invoke
        self._handoff = handoff

    async def __call__(self, context: Any, arguments: str) -> Any:
        current = current_call.get()
        if not current:
            return await self.invoke(context, arguments)
        if _has_fixed_agent(self.invoke):
            agent = await self.invoke(context, arguments)
        else:
            agent = await choose_agent(current, self._handoff, self.invoke, context=context, arguments=arguments)
        await record_loaded_agent(agent)
        return agent


def _has_fixed_agent(invoke: Invoke) -> bool:
    """Return whether the SDK's `handoff()` has made this function, which only runs `on_handoff` and chooses nothing."""
    function = getattr(invoke, "func", invoke)
    return getattr(function, "__module__", "") == agents.handoff.__module__


def _record_agents(first: Agent[Any]) -> None:
    """Record the callbacks of an agent, and of those that are listed as its handoffs."""
    found = [first]
    for agent in found:  # The list grows on the way.
        _record(agent, "tool_use_behavior", answers.TOOL_USE, agent.name)
        _record_shared_fields(agent)
        record_tools(agent._configured_tools())
        for server in agent.mcp_servers:
            _record(server, "tool_filter", answers.TOOL_FILTER, server.name)
        record_handoffs(each for each in agent.handoffs if isinstance(each, Handoff))
        for target in agent.handoffs:
            if isinstance(target, Agent) and all(target is not old for old in found):
                found.append(target)


def _record_options(options: dict[str, Any]) -> None:
    """Record the callbacks among the arguments of `Runner.run`. The app's dictionaries are copied."""
    config = options.get("run_config")
    if isinstance(config, dict):
        config = SimpleNamespace(**config)
        options["run_config"] = vars(config)
    _record(config, "handoff_input_filter", answers.HANDOFF_FILTER, "run")
    _record_shared_fields(config)
    if options.get("error_handlers"):
        handlers = SimpleNamespace(**options["error_handlers"])
        for error_kind in options["error_handlers"]:
            _record(handlers, error_kind, answers.ERROR_HANDLER, "run")
        options["error_handlers"] = vars(handlers)


def _record_shared_fields(owner: object) -> None:
    """Record the callbacks that both an agent and a run's configuration have."""
    _record_guardrails(owner, ("input_guardrails", "output_guardrails"), answers.GUARDRAIL)
    settings = getattr(owner, "model_settings", None)
    _record(getattr(settings, "retry", None), "policy", answers.RETRY_POLICY, "model")


def _record_guardrails(owner: object, fields: Iterable[str], kind: Kind) -> None:
    for field in fields:
        for guardrail in getattr(owner, field, None) or ():
            if callable(guardrail.guardrail_function):
                guardrail.name = guardrail.get_name()  # The SDK would name one without `__name__` after its class.
                _record(guardrail, "guardrail_function", kind, f"{field} {guardrail.name}")


def _record(owner: object, field: str, kind: Kind, owner_name: str) -> None:
    function = getattr(owner, field, None)
    if callable(function) and not isinstance(function, Recorded):
        setattr(owner, field, Recorded(function, kind, f"{field} of {owner_name}"))
