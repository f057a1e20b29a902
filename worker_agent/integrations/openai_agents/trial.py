"""Try an untested version of the SDK at import, and refuse it unless the adapter's wrappers see its calls.

Equal names prove nothing: 0.32 still has the function that 0.30 called to pick a model, but calls another. So a
scripted agent calls one tool: plain and streamed, with an approval and without.

Only the wrappers have the script, and the agent's own model and tool must never run. The trial uses no network and no
task.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import metadata
from itertools import product
from operator import attrgetter
from typing import Any

import agents
from agents import Agent, Model, RunConfig, Runner, RunResult, RunResultStreaming
from agents.tracing import get_trace_provider, set_trace_provider

from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import pip_advice
from coordinator.common.runtime.variables import setting

TESTED = "0.33.1"
"""The version that the adapter's tests have passed with. It is the one in requirements.lock."""
_TIMEOUT_S = 60
_MODEL_ATTRIBUTES = ("_cleanup_on_run_end", "_get_request_settings", "get_retry_advice", "with_turn_decision")
_CALL_ATTRIBUTES = (
    "_custom_data",
    "agent._bind_configuration",
    "agent._configured_tools",
    "tool_call",
    "tool_call_id",
)
_TOOL_ATTRIBUTES = ("_failure_error_function", "_is_agent_tool", "_use_default_failure_error_function")


@dataclass
class Trial:
    """What the wrappers return in a trial, as they would return recorded results in a replay."""

    model: Model
    tool_calls: list[dict[str, Any]] = field(default_factory=list)

    def call_tool(self, call: dict[str, Any]) -> str:
        """Return the result of a tool call that has reached the wrapper."""
        self.tool_calls.append(call)
        return "recorded"


current_trial: contextvars.ContextVar[Trial | None] = contextvars.ContextVar("trial", default=None)


@contextmanager
def trying_version() -> Iterator[None]:
    """Try the SDK after the block has installed the wrappers. Raises ConfigError if either fails on an untested one."""
    version = metadata.version("openai-agents")
    if version == TESTED:
        yield
        return
    try:
        yield
        # The importing thread may be running an event loop. This one ends before the import does, and so before a fork.
        with ThreadPoolExecutor(1) as thread, _without_tracing():
            thread.submit(contextvars.Context().run, asyncio.run, _try_all_modes()).result()
    except Exception as error:
        advice = pip_advice(f"openai-agents=={TESTED}")
        problem = f"the OpenAI Agents SDK integration does not work with openai-agents {version} ({error})"
        raise ConfigError([f"{problem}; it is tested with {TESTED}, so {advice}"]) from error


@contextmanager
def _without_tracing() -> Iterator[None]:
    """Set the app's trace provider aside. It would read its environment variables now, before the app has set them."""
    from agents.tracing.provider import DefaultTraceProvider  # Not public, so its absence must be reported too.

    provider = get_trace_provider()
    set_trace_provider(DefaultTraceProvider())
    try:
        yield
    finally:
        set_trace_provider(provider)


async def _try_all_modes() -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        for is_streamed, needs_approval in product((False, True), repeat=2):
            await _try(is_streamed=is_streamed, needs_approval=needs_approval)


async def _run(agent: Agent[None], start: Any, *, is_streamed: bool) -> RunResult | RunResultStreaming:
    config = RunConfig(tracing_disabled=True)
    if not is_streamed:
        return await Runner.run(agent, start, run_config=config)
    result = Runner.run_streamed(agent, start, run_config=config)
    async for _ in result.stream_events():
        pass
    attrgetter("_event_queue")(result)
    return result


async def _try(*, is_streamed: bool, needs_approval: bool) -> None:
    """Run the scripted agent. Raises an exception that says what has not worked."""
    from agents.testing import ScriptedModel, assistant_message, function_call  # The tested version never needs it.

    direct_calls = []

    @agents.function_tool(needs_approval=needs_approval)
    async def probe() -> str:
        direct_calls.append("probe")
        return "direct"

    script = ScriptedModel([[function_call("probe", {}, call_id="1")], [assistant_message("done")]])
    own_model = ScriptedModel([[assistant_message("direct")]])
    agent = Agent[None](name="trial", model=own_model, tools=[probe])
    trial = Trial(script)
    with setting(current_trial, trial):
        result = await _run(agent, "go", is_streamed=is_streamed)
        if needs_approval:  # A resumed run takes other paths to its model and its tool.
            state = result.to_state()
            state.approve(result.interruptions[0])
            await _run(agent, state, is_streamed=is_streamed)

    mode = "streamed" if is_streamed else "plain"
    if own_model.calls or script.remaining_steps:
        raise RuntimeError(f"a model call of a {mode} run would not be recorded")
    if direct_calls or len(trial.tool_calls) != 1 or "recorded" not in str(script.calls[-1].input):
        raise RuntimeError(f"a tool call of a {mode} run would not be recorded")
    # The wrappers need these in a real run, where a missing one would fail a user's turn.
    [call] = trial.tool_calls
    attrgetter(*_MODEL_ATTRIBUTES)(script)
    attrgetter(*_CALL_ATTRIBUTES)(call["context"])
    attrgetter(*_TOOL_ATTRIBUTES)(call["function_tool"])
