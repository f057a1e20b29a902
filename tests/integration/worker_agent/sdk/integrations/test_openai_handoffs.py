"""A replay continues with the agent that a `Handoff` of the app's own has first chosen, when its data has changed."""

from __future__ import annotations

from typing import Any

import agents
import pytest
from agents import Agent, Handoff

from tests.support.drivers.turn import make_tester, run_turn
from tests.support.servers.scripted_model import call, script
from worker_agent import Context, TaskFailed
from worker_agent.integrations.openai_agents import run


def clerk(name: str, instructions: str = "") -> Agent[Any]:
    return Agent(name=name, model="gpt-4o", instructions=instructions or name)


GOLD = clerk("gold")
BASIC = clerk("basic")
BY_TIER = {"gold": clerk("clerk", "gold"), "basic": clerk("clerk", "basic")}
latest: Any = None


def routing(choose: Any, **options: Any) -> Handoff[Any, Any]:
    return Handoff("route", "Route.", {}, choose, "clerk", **options)


async def served_by(ctx: Context, job: str, *handoffs: Any, stream: bool = False) -> Any:
    """Return the instructions of the agent that answers."""
    desk = Agent(name="desk", model="gpt-4o", handoffs=list(handoffs))
    result = await run(ctx, desk, script(job, [call("route")], "done"), stream=stream)
    return result.last_agent.instructions


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("case", ["module", "dictionary", "closure", "targets", "handoffs", "edited", "raises"])
async def test_a_replay_continues_with_the_first_agent(job: str, case: str, stream: bool) -> None:
    """Each attempt builds its agents anew, like a fresh process. In two cases the agents share a name."""
    tier = "gold"
    calls = []

    async def turn(ctx: Context) -> Any:
        nonlocal tier
        own = clerk("own", "gold")
        hidden = [clerk("hidden", "gold"), clerk("hidden" if case == "targets" else "other", "basic")]
        if case == "edited" and tier == "basic":
            hidden[0].model = "gpt-4.1"

        async def choose(*_: Any) -> Agent[Any]:
            calls.append(tier)
            match case:
                case "module":
                    return GOLD if tier == "gold" else BASIC
                case "dictionary":
                    return BY_TIER[tier]
                case "closure":
                    return own if tier == "gold" else BASIC
                case "raises":
                    return {"gold": GOLD}[tier]
            return hidden[0] if tier == "gold" else hidden[1]

        handoff = routing(choose, target_agents=hidden if case in ("targets", "edited") else ())
        served = await served_by(ctx, job, handoff, *(hidden if case == "handoffs" else ()), stream=stream)
        tier = "basic"
        await ctx.sleep(3600)
        return served

    assert await run_turn(turn) == "gold"
    assert calls[:2] == ["gold", "basic"]


async def test_an_agent_that_is_gone_pauses_the_task_until_it_is_listed(job: str) -> None:
    """The handoff's `failure_error_function` cannot hide that."""
    tier = "gold"
    targets = []

    async def choose(*_: Any) -> Agent[Any]:
        return clerk(tier)

    async def turn(ctx: Context) -> Any:
        handoff = routing(choose, target_agents=targets, failure_error_function=agents.default_tool_error_function)
        served = await served_by(ctx, job, handoff)
        await ctx.wait_for("go")
        return served

    async with make_tester(turn) as tester:
        await tester.start("turn", user="ann", task_id="t")
        tier = "basic"
        await tester.signal("t", "go")
        with pytest.raises(TaskFailed, match=r"'route' now chooses agent 'basic'.*'gold'.*target_agents"):
            await tester.result("t")
        targets.append(clerk("gold"))
        assert await tester.run("turn", user="ann", task_id="t") == "gold"


async def test_a_replay_never_gets_the_agent_of_another_user(job: str) -> None:
    """Bob's agent looks just like Ann's, and is in the variable in which hers was."""
    members = {"ann", "bob"}

    async def turn(ctx: Context) -> Any:
        async def choose(*_: Any) -> Agent[Any]:
            global latest
            if ctx.user not in members:
                return BASIC
            latest = Agent(name="personal", model="gpt-4o", instructions=lambda _run, _agent: f"Serve {ctx.user}.")
            return latest

        instructions = await served_by(ctx, job, routing(choose))
        await ctx.wait_for("go")
        return instructions(None, None)

    async with make_tester(turn) as tester:
        anns = await tester.start("turn", user="ann")
        bobs = await tester.start("turn", user="bob")
        members.remove("ann")
        await tester.signal(anns, "go")
        with pytest.raises(TaskFailed, match="first choice 'personal' cannot be found"):
            await tester.result(anns)
        await tester.signal(bobs, "go")
        assert await tester.result(bobs) == "Serve bob."


async def test_on_handoff_runs_in_every_attempt(job: str) -> None:
    """It is a hook, and decides nothing."""
    events = []

    async def turn(ctx: Context) -> None:
        events.append("attempt")
        handoff = agents.handoff(GOLD, tool_name_override="route", on_handoff=lambda _: events.append("hook"))
        await served_by(ctx, job, handoff)
        await ctx.sleep(3600)

    await run_turn(turn)
    assert events[:4] == ["attempt", "hook", "attempt", "hook"]
