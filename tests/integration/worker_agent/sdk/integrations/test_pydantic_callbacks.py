"""What a callback of a Pydantic AI app has decided still holds in a replay, when its data has changed."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, ApprovalRequired, FunctionToolset, ModelRetry, RunContext, TextOutput, Tool
from pydantic_ai.capabilities import Hooks, PrepareTools
from pydantic_ai.toolsets import DynamicToolset

from tests.support.drivers.turn import approve_later, run_turn
from tests.support.servers.scripted_model import call, script
from worker_agent import Context, current_context
from worker_agent.integrations.pydantic_ai import Durability, callbacks, durability


class Database:
    """Its flag changes while the task waits."""

    def __init__(self, flag: bool = True) -> None:
        self.flag = flag
        self.has_changed = False
        self.late_reads = 0

    def read(self, *_: object) -> bool:
        self.late_reads += self.has_changed
        return self.flag != self.has_changed

    async def run(self, agent: Agent[Any, Any], message: str) -> None:
        """Check that a replay has the output and the messages of the first run."""
        seen = []

        async def turn(ctx: Context) -> None:
            result = await agent.run(message)
            parts = [part for each in result.all_messages() for part in each.parts]
            seen.append([result.output, [(part.part_kind, getattr(part, "content", None)) for part in parts]])
            self.has_changed = True
            await ctx.sleep(3600)

        await run_turn(turn)
        first, *replays = seen
        assert replays
        assert all(each == first for each in replays)
        self.output = first[0]


class Receipt(BaseModel):
    place: str


def pay(place: str) -> str:
    return "paid"


def make_agent(*capabilities: Any, **options: Any) -> Agent[Any, Any]:
    return Agent(
        "openai:gpt-4o", name="shop", capabilities=[*capabilities, Durability(approve=approve_later)], **options
    )


@pytest.mark.parametrize("flag", [True, False])
@pytest.mark.parametrize(
    "case", ["approval_required", "filtered", "prepared", "prepare", "edit", "hook", "dynamic", "args_validator"]
)
async def test_a_replay_has_the_same_tools_and_approvals(job: str, case: str, flag: bool) -> None:
    """Only a hook, and a callback that has edited a definition, run again."""
    data = Database(flag)
    toolset = FunctionToolset([pay], id="shop")

    def offer(_run: Any, tools: Any) -> Any:
        return tools if data.read() else []

    def edit(_run: Any, tool: Any) -> Any:
        tool.kind = "unapproved" if data.read() else "function"
        return replace(tool, name="pay", description="Pay.")

    def validate(run: RunContext[Any], place: str) -> None:
        if data.read() and not run.tool_call_approved:
            raise ApprovalRequired

    agents = {
        "approval_required": lambda: make_agent(toolsets=[toolset.approval_required(data.read).renamed({})]),
        "filtered": lambda: make_agent(toolsets=[toolset.filtered(data.read)]),
        "prepared": lambda: make_agent(toolsets=[toolset.prepared(offer)]),
        "prepare": lambda: make_agent(tools=[Tool(pay, prepare=lambda _, tool: tool if data.read() else None)]),
        "edit": lambda: make_agent(tools=[Tool(pay, name="draft", prepare=edit)]),
        "hook": lambda: make_agent(PrepareTools(offer), tools=[pay]),
        "dynamic": lambda: make_agent(toolsets=[DynamicToolset(lambda _: toolset if data.read() else None, id="d")]),
        "args_validator": lambda: make_agent(tools=[Tool(pay, args_validator=validate)]),
    }
    await data.run(agents[case](), script(job, [call("pay", place="x")], "done"))
    assert data.output == "done"
    assert bool(data.late_reads) == (case in ("edit", "hook"))


@pytest.mark.parametrize("rejects_first", [True, False])
@pytest.mark.parametrize("case", ["validator", "function", "hook"])
async def test_a_replay_accepts_the_same_output(job: str, case: str, rejects_first: bool) -> None:
    """A rejection and a replaced output both stand, and the output keeps its class."""
    data = Database(rejects_first)

    def check(text: str) -> Any:
        if data.read() and text == "first":
            raise ModelRetry("Try again.")
        return Receipt(place=f"{'first' if text == 'first' else 'second'} {data.read()}")

    if case == "function":
        agent = make_agent(output_type=TextOutput(check))
    elif case == "hook":
        agent = make_agent(Hooks(after_output_process=lambda _, *, output_context, output: check(output)))
    else:
        agent = make_agent()
        agent.output_validator(check)
    await data.run(agent, script(job, "first"))
    assert data.output == Receipt(place="second True" if rejects_first else "first False")
    assert bool(data.late_reads) == (case != "validator")


async def test_a_validator_with_effects_runs_again(job: str) -> None:
    """Its step, and its changes to `deps` and to the output, are there in a replay."""

    @dataclass
    class Counts:
        checks: int = 0

    agent = make_agent(output_type=Receipt)

    @agent.output_validator
    async def check(run: RunContext[Counts], receipt: Receipt) -> Receipt:
        run.deps.checks += 1
        receipt.place += await current_context().step("look up", lambda: " street")
        return receipt

    async def turn(ctx: Context) -> Any:
        counts = Counts()
        result = await agent.run(script(job, [call("final_result", place="main")]), deps=counts)
        await ctx.sleep(3600)
        return [result.output.place, counts.checks]

    assert await run_turn(turn) == ["main street", 1]


async def test_a_deployment_may_edit_the_tools_behind_a_filter(job: str) -> None:
    """It may add a tool and change a description while the task waits."""

    def refund() -> None: ...

    tools = [Tool(pay)]

    async def turn(ctx: Context) -> Any:
        agent = make_agent(toolsets=[FunctionToolset(tools, id="shop").filtered(lambda *_: True)])
        result = await agent.run(script(job, [call("pay", place="x")], "done"))
        tools[:] = [Tool(refund), Tool(pay, description="Pay now.")]
        await ctx.sleep(3600)
        return result.output

    assert await run_turn(turn) == "done"


async def test_a_journal_without_answers_replays(job: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task that has recorded no answer asks the callbacks."""
    data = Database()
    agent = make_agent(toolsets=[FunctionToolset([pay], id="shop").filtered(data.read).approval_required(data.read)])
    agent.output_validator(lambda text: text.upper())
    monkeypatch.setattr(durability, "record_toolset", lambda toolset: toolset)
    monkeypatch.setattr(durability, "process_output", lambda _, output, process, **__: process(output))

    async def turn(ctx: Context) -> Any:
        result = await agent.run(script(job, [call("pay", place="x")], "done"))
        monkeypatch.setattr(durability, "record_toolset", callbacks.record_toolset)
        monkeypatch.setattr(durability, "process_output", callbacks.process_output)
        await ctx.sleep(3600)
        return result.output

    assert await run_turn(turn) == "DONE"


async def test_a_tool_is_still_prepared_outside_a_task(job: str) -> None:
    """The durable run has replaced its `prepare` in place."""
    data = Database()
    agent = make_agent(tools=[Tool(pay, prepare=lambda _, tool: tool if data.read() else None)])
    await data.run(agent, script(job, "done"))
    assert (await agent.run("Hi", model="test")).output == "success (no tool calls)"
