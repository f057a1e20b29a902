"""What a callback of an OpenAI Agents SDK app has decided still holds in a replay, when its data has changed."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import re
import sys
from typing import Any

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunConfig, Runner, ToolGuardrailFunctionOutput, function_tool
from agents.agent import MCPConfig
from agents.extensions.handoff_filters import remove_all_tools
from agents.mcp import MCPServerStdio
from agents.run_error_handlers import RunErrorHandlers
from agents.testing import ScriptedModel as OfflineModel
from agents.testing import assistant_message, function_call
from openai.types.responses.response_output_item import McpApprovalRequest

from tests.support.apps import mcp_server
from tests.support.apps.frameworks.openai_agents import agent, pay
from tests.support.drivers.turn import approve_later, make_tester, run_turn
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import WAIT_S
from worker_agent import Context
from worker_agent.integrations.openai_agents import run


class Policy:
    """Stands for a database that changes while the task waits: each callback may be called only before that."""

    def __init__(self) -> None:
        self.calls = 0
        self.has_changed = False

    def answering(self, answer: Any) -> Any:
        def callback(*arguments: Any) -> Any:
            self.calls += 1
            if self.has_changed:
                raise RuntimeError("the callback has run again")
            return answer(*arguments) if callable(answer) else answer

        return callback

    async def run(self, first: Agent[Any], message: str, **options: Any) -> Any:
        """Return the agent's output as a replay sees it."""

        async def turn(ctx: Context) -> Any:
            result = await run(ctx, first, message, approve=approve_later, **options)
            self.has_changed = True
            await ctx.sleep(3600)
            return result.final_output

        output = await run_turn(turn)
        assert self.calls
        return output


def tool(**options: Any) -> agents.FunctionTool:
    def work(place: str) -> str:  # With a default argument, the SDK would ask for an approval without the callback.
        return f"worked at {place}"

    return function_tool(work, **options)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    "case",
    [
        "needs_approval",
        "is_enabled",
        "lazy tool",
        "tool guardrails",
        "guardrails",
        "run guardrails",
        "tool_use_behavior",
        "handoff",
        "run handoff filter",
        "agent after a handoff",
        "agent as a tool",
        "error handler",
    ],
)
async def test_a_replay_gets_the_recorded_answer(job: str, case: str, stream: bool) -> None:
    """No callback runs again, and the run ends as it did."""
    policy = Policy()
    yes = policy.answering(True)
    passes = policy.answering(GuardrailFunctionOutput({"score": 1}, False))
    allows = policy.answering(ToolGuardrailFunctionOutput.allow())
    shop = Agent[Any](name="shop", model="gpt-4o", tools=[tool()])
    clerk = shop.clone(name="clerk")
    replies: list[Any] = [[call("work", place=job)], "done"]
    transfer = [call("transfer_to_clerk")]
    options: dict[str, Any] = {}
    match case:
        case "needs_approval":
            shop.tools = [tool(needs_approval=yes)]
        case "is_enabled":
            shop.tools = [tool(is_enabled=yes)]
        case "lazy tool":
            shop = shop.clone(tools=[agents.lazy(lambda: tool(is_enabled=yes))])
        case "tool guardrails":
            inputs = [agents.ToolInputGuardrail(allows)]
            outputs = [agents.ToolOutputGuardrail(allows)]
            shop.tools = [tool(tool_input_guardrails=inputs, tool_output_guardrails=outputs)]
        case "guardrails":
            shop.input_guardrails = [agents.InputGuardrail(passes)]
            shop.output_guardrails = [agents.OutputGuardrail(passes)]
        case "run guardrails":
            options["run_config"] = RunConfig(output_guardrails=[agents.OutputGuardrail(passes)])
        case "tool_use_behavior":
            shop.tool_use_behavior = policy.answering(agents.ToolsToFinalOutputResult(True, "done"))
            replies[1] = "not reached"
        case "handoff":
            shop.handoffs = [agents.handoff(clerk, is_enabled=yes, input_filter=policy.answering(remove_all_tools))]
            clerk.model = OfflineModel([[assistant_message("done")]])
            replies = [transfer]
        case "run handoff filter":
            shop.handoffs = [clerk]
            options["run_config"] = RunConfig(handoff_input_filter=policy.answering(lambda data: data))
            replies.insert(0, transfer)
        case "agent after a handoff":
            shop.handoffs = [clerk.clone(tools=[agents.lazy(lambda: tool(is_enabled=yes))])]
            replies.insert(0, transfer)
        case "agent as a tool":
            clerk.tools = [tool(needs_approval=yes, is_enabled=yes)]
            shop.tools = [clerk.as_tool("clerk", "")]
            replies = [[call("clerk", input=script(f"{job}/sub", *replies))], "done"]
        case "error handler":
            options = {"max_turns": 1, "error_handlers": {"max_turns": policy.answering("done")}}
            replies[1] = "not reached"
    assert await policy.run(shop, script(job, *replies), stream=stream, **options) == "done"


async def test_a_retry_policy_is_recorded() -> None:
    """A replay that did not retry would never reach the recorded reply."""
    policy = Policy()
    retry = agents.ModelRetrySettings(max_retries=1, policy=policy.answering(agents.RetryDecision(True, delay=0)))
    flaky = OfflineModel([ValueError("garbled"), [assistant_message("done")]])
    shop = Agent(name="shop", model=flaky, model_settings=agents.ModelSettings(retry=retry))
    assert await policy.run(shop, "hi") == "done"


async def test_the_approval_of_a_hosted_mcp_call_is_recorded() -> None:
    """The provider runs the tool, and the app's callback answers its request."""
    policy = Policy()
    request = McpApprovalRequest(id="1", type="mcp_approval_request", server_label="bank", name="pay", arguments="{}")
    config: Any = {"type": "mcp", "server_label": "bank", "require_approval": "always"}
    hosted = agents.HostedMCPTool(config, on_approval_request=policy.answering({"approve": True}))
    shop = Agent(name="shop", model=OfflineModel([[request], [assistant_message("done")]]), tools=[hosted])
    assert await policy.run(shop, "hi") == "done"


@pytest.mark.full
async def test_the_policies_of_an_mcp_server_are_recorded(model: ScriptedModel, job: str) -> None:
    """They are the server's filter and approval policy, and the agent's approval policy."""
    policy = Policy()
    command: Any = {"command": sys.executable, "args": [mcp_server.__file__, model.environment["OPENAI_BASE_URL"]]}
    options = {"tool_filter": policy.answering(True), "require_approval": policy.answering(False)}
    async with MCPServerStdio(command, client_session_timeout_seconds=WAIT_S, **options) as server:
        shop = agent.clone(mcp_servers=[server], mcp_config={"tool_needs_approval": policy.answering(True)})
        assert await policy.run(shop, script(job, [call("remote_work", place=f"{job}/mcp")], "done")) == "done"
    assert model.visits(job)["mcp"] == 1


async def test_a_callback_that_uses_ctx_keeps_its_effects_and_its_first_answer(model: ScriptedModel, job: str) -> None:
    """It runs again like handler code, so its state, output, context and model call are all repeated."""
    has_changed = False
    marks = []

    async def turn(ctx: Context) -> Any:
        nonlocal has_changed

        async def judge(wrapper: Any, *_: Any) -> GuardrailFunctionOutput:
            verdict = await Runner.run(Agent(name="judge", model="gpt-4o"), script(f"{job}/judge", "fine"))
            wrapper.context["verdict"] = verdict.final_output
            return GuardrailFunctionOutput(None, has_changed)

        async def announce(*_: Any) -> GuardrailFunctionOutput:
            await ctx.emit("checked")
            return GuardrailFunctionOutput(None, has_changed)

        async def mark(*_: Any) -> GuardrailFunctionOutput:
            await ctx.state.put("is_checked", True)
            marks.append(1)
            return GuardrailFunctionOutput(None, has_changed)

        shop = agent.clone(output_guardrails=[agents.OutputGuardrail(each) for each in (judge, announce, mark)])
        context: dict[str, str] = {}
        await run(ctx, shop, script(job, "done"), context=context)
        has_changed = True
        await ctx.sleep(3600)
        return context

    async with make_tester(turn) as tester:
        assert (await tester.run("turn", user="ann"), tester.output) == ({"verdict": "fine"}, ["checked"])
    assert len(marks) > 1
    assert model.visits(job) == {"model/0": 1, "judge/model/0": 1}


@pytest.mark.parametrize("stream", [False, True])
async def test_a_guardrail_that_has_tripped_late_does_so_in_a_replay(job: str, stream: bool) -> None:
    """The replay has the verdict at once, but must first reach the model call that had begun."""
    has_begun = asyncio.Event()
    calls = []

    class Watched(OfflineModel):
        def _record_call(self, *arguments: Any, **options: Any) -> Any:
            has_begun.set()
            return super()._record_call(*arguments, **options)

    async def trips(*_: Any) -> GuardrailFunctionOutput:
        calls.append(1)
        await has_begun.wait()
        return GuardrailFunctionOutput("rude", True)

    shop = Agent(name="shop", model=Watched([[assistant_message("a")]] * 3))
    shop.input_guardrails = [agents.InputGuardrail(trips)]

    async def turn(ctx: Context) -> Any:
        try:
            await run(ctx, shop, "hi", stream=stream)
        except agents.InputGuardrailTripwireTriggered as error:
            await ctx.sleep(3600)
            return error.guardrail_result.output.output_info

    assert (await run_turn(turn), calls) == ("rude", [1])


async def test_a_deployment_may_add_and_remove_callbacks(job: str) -> None:
    """So a task whose journal has no answers, like those of the previous release, replays too."""
    attempts = 0

    async def turn(ctx: Context) -> Any:
        nonlocal attempts
        attempts += 1
        check = agents.InputGuardrail(lambda *_: GuardrailFunctionOutput(None, False), name=f"check {attempts}")
        enabled = (lambda *_: True) if attempts % 2 == 0 else True
        shop = agent.clone(tools=[tool(is_enabled=enabled), pay], input_guardrails=[check])
        message = script(job, [call("work", place=job)], [call("pay", place=job)], [call("pay", place=f"{job}2")], "ok")
        return (await run(ctx, shop, message, approve=approve_later)).final_output

    assert await run_turn(turn) == "ok"
    assert attempts >= 3


async def test_a_callback_works_as_before_outside_a_task(job: str) -> None:
    """The same tool may also be used with the SDK's own runner."""
    work = tool(needs_approval=lambda *_: True)

    async def turn(ctx: Context) -> None:
        await run(ctx, agent.clone(tools=[work]), "hi")

    await run_turn(turn)
    offline = OfflineModel([[function_call("work", {"place": job}, call_id="1")]])
    assert (await Runner.run(Agent(name="shop", model=offline, tools=[work]), "hi")).interruptions


CALLABLE_FIELDS = {
    "recorded": """
        Agent.tool_use_behavior FunctionTool.is_enabled FunctionTool.needs_approval Handoff.input_filter
        Handoff.is_enabled HostedMCPTool.on_approval_request InputGuardrail.guardrail_function
        MCPConfig.tool_needs_approval MCPServerStdio.require_approval MCPServerStdio.tool_filter
        ModelRetrySettings.policy OutputGuardrail.guardrail_function RunConfig.handoff_input_filter
        RunErrorHandlers.invalid_final_output RunErrorHandlers.max_turns RunErrorHandlers.model_refusal
        ToolInputGuardrail.guardrail_function ToolOutputGuardrail.guardrail_function""",
    "inside a tool's step": """
        FunctionTool.on_invoke_tool FunctionTool.timeout_error_function MCPConfig.failure_error_function
        MCPServerStdio.custom_data_extractor MCPServerStdio.failure_error_function MCPServerStdio.tool_meta_resolver""",
    "runs again, and only supplies text or data": """
        Agent.instructions Agent.prompt FunctionTool.custom_data_extractor Handoff.failure_error_function
        RunConfig.call_model_input_filter RunConfig.handoff_history_mapper RunConfig.output_guardrail_blocked_message
        RunConfig.session_input_callback RunConfig.tool_error_formatter""",
    "runs again, and its first agent stands": "Handoff.on_invoke_handoff",
}
REFUSED = (agents.ApplyPatchTool, agents.ComputerTool, agents.CustomTool, agents.LocalShellTool, agents.ShellTool)


def test_every_callable_field_of_the_sdk_is_classified() -> None:
    """If a new version fails this, record its new callback in callbacks.py, or list why a replay may run it again."""
    modules = [module for name, module in list(sys.modules.items()) if name.partition(".")[0] == "agents"]
    aliases = {"Callable"}
    for module in modules:
        for name, value in list(vars(module).items()):
            is_alias = hasattr(value, "__args__") and not isinstance(value, type)
            if is_alias and "Callable[" in repr(value):
                aliases.add(name)
    exported = [getattr(agents, name) for name in agents.__all__]
    classes = [each for each in exported if isinstance(each, type) and each not in (*REFUSED, agents.AgentBase)]
    found = set()
    for kind in (*classes, MCPConfig, RunErrorHandlers, MCPServerStdio):
        if kind is MCPServerStdio:
            hints = {name: each.annotation for name, each in inspect.signature(kind).parameters.items()}
        elif dataclasses.is_dataclass(kind):
            hints = {each.name: each.type for each in dataclasses.fields(kind)}
        else:
            hints = kind.__annotations__ if hasattr(kind, "__required_keys__") else {}
        for name, hint in hints.items():
            if not name.startswith("_") and aliases & set(re.findall(r"\w+", str(hint))):
                found.add(f"{kind.__name__}.{name}")
    classified = set(" ".join(CALLABLE_FIELDS.values()).split())
    assert (found - classified, classified - found) == (set(), set())
