"""The OpenAI Agents SDK's records of tool calls are right in a durable run."""

from __future__ import annotations

import agents
import pytest

from tests.support.drivers.turn import run_turn
from tests.support.servers.scripted_model import call, script
from worker_agent import Context
from worker_agent.integrations.openai_agents import repeatable, run, step_options


@pytest.mark.parametrize("kind", ["step", "retried", "repeatable"])
async def test_a_tool_that_raised_is_recorded_as_failed(job: str, kind: str) -> None:
    """The first attempt and the replay agree."""
    decorate = {"step": step_options(), "retried": step_options(retries=1), "repeatable": repeatable}[kind]
    attempts = []

    @decorate
    @agents.function_tool
    async def divide(by: int) -> float:
        return 1 / by

    async def turn(ctx: Context) -> None:
        agent = agents.Agent(name="clerk", model="gpt-4o", tools=[divide])
        result = await run(ctx, agent, script(job, [call("divide", by=0)], [call("divide", by=1)], "done"))
        attempts.append([each.status for each in agents.get_tool_executions(result)])
        await ctx.sleep(3600)

    await run_turn(turn)
    assert len(attempts) > 1
    assert all(statuses == ["failed", "succeeded"] for statuses in attempts), attempts
