"""What Pydantic AI's `deps` and the OpenAI Agents SDK's `context` hold after a parallel tool has run again."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import agents
import pydantic_ai
import pytest

from tests.support.servers.scripted_model import call, script
from worker_agent import App, Context, Outage, PermanentError
from worker_agent.integrations import openai_agents
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import AppTester


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)
    notes: dict[str, str] = field(default_factory=dict)


class Play:
    """The parallel tools of one turn. They act in the order of the lines, such as "tea adds".

    A tool "adds" its name to the items, "notes" it under its own key, "looks" without a change, "fails" or "ends".
    A later try leaves out the failure.
    """

    def __init__(self, lines: str) -> None:
        self._lines = [each.split() for each in lines.split(", ")]
        self.tools = list(dict.fromkeys(tool for tool, _ in self._lines))
        self._tries = Counter[str]()
        self._all_begun = asyncio.Barrier(len(self.tools))
        self._played = [asyncio.Event() for _ in self._lines]

    async def act(self, basket: Basket, name: str) -> str:
        self._tries[name] += 1
        is_first = self._tries[name] == 1
        if is_first:
            await self._all_begun.wait()
        for index, (tool, action) in enumerate(self._lines):
            if tool != name:
                continue
            if index:
                await self._played[index - 1].wait()
                await _let_the_last_tool_end()
            if action == "adds":
                basket.items.append(name)
            elif action == "notes":
                basket.notes[name] = "noted"
            self._played[index].set()
            if is_first and action == "fails":
                raise Outage("the shop is down")
        return "ok"


async def _let_the_last_tool_end() -> None:
    """Give a result or an exception the event-loop iterations that it needs to leave the framework."""
    for _ in range(100):
        await asyncio.sleep(0)


async def with_pydantic_ai(ctx: Context, play: Play, basket: Basket, message: str, retries: int) -> None:
    agent = pydantic_ai.Agent("openai:gpt-4o", name="shop", deps_type=Basket, capabilities=[Durability[Basket]()])

    @agent.tool(metadata={"step": {"retries": retries}})
    async def act(run: pydantic_ai.RunContext[Basket], name: str) -> str:
        return await play.act(run.deps, name)

    await agent.run(message, deps=basket)


async def with_openai_agents(ctx: Context, play: Play, basket: Basket, message: str, retries: int) -> None:
    @openai_agents.step_options(retries=retries)
    @agents.function_tool
    async def act(run: agents.RunContextWrapper[Basket], name: str) -> str:
        return await play.act(run.context, name)

    agent = agents.Agent[Basket](name="shop", model="gpt-4o", tools=[act])
    await openai_agents.run(ctx, agent, message, context=basket)


RunAgent = Callable[[Context, Play, Basket, str, int], Awaitable[None]]
pytestmark = [
    pytest.mark.parametrize("run_agent", [with_pydantic_ai, with_openai_agents]),
    pytest.mark.parametrize("retries", [0, 1], ids=["task_retried", "step_retried"]),
]


async def shop(run_agent: RunAgent, lines: str, *, job: str, retries: int) -> list[str]:
    """Run a turn, and return the basket's items followed by the keys of its notes."""
    app = App()
    play = Play(lines)
    message = script(job, [call("act", name=each) for each in play.tools], "done")

    @app.task
    async def turn(ctx: Context) -> list[str]:
        basket = Basket()
        await run_agent(ctx, play, basket, message, retries)
        return [*basket.items, *sorted(basket.notes)]

    async with AppTester(app) as tester:
        if not retries:
            with pytest.raises(Exception, match="the shop is down"):
                await tester.run(turn, user="ann", task_id=job)
        return await tester.run(turn, user="ann", task_id=job)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        pytest.param("jam looks, tea fails", [], id="no change"),
        pytest.param("jam adds, tea fails", ["jam"], id="the other tool changes it"),
        pytest.param("jam notes, tea notes, jam ends, tea fails", ["jam", "tea"], id="own keys"),
        pytest.param("bag fails, jam adds, tea adds, bag adds", ["jam", "tea", "bag"], id="failure before any change"),
    ],
)
async def test_a_retry_keeps_the_changes_of_the_other_tools(
    run_agent: RunAgent, retries: int, job: str, lines: str, expected: list[str]
) -> None:
    """The changes of parallel tools keep their order."""
    assert await shop(run_agent, lines, job=job, retries=retries) == expected


async def test_a_failed_try_is_undone_only_by_a_new_attempt(run_agent: RunAgent, retries: int, job: str) -> None:
    """A step's retry is a loop around the tool. The tester's replay sees the changes of both tries."""
    expected = ["tea", "tea"] if retries else ["tea"]
    assert await shop(run_agent, "tea adds, tea fails", job=job, retries=retries) == expected


@pytest.mark.parametrize(
    "lines", ["tea adds, jam adds, tea fails", "tea adds, tea fails, jam adds", "tea adds, jam looks, tea fails"]
)
async def test_a_new_attempt_never_repeats_a_change_in_silence(
    run_agent: RunAgent, retries: int, job: str, lines: str
) -> None:
    """The record of the other tool has the change. A step's own retry is the loop that its author has asked for."""
    if retries:
        assert (await shop(run_agent, lines, job=job, retries=retries)).count("tea") == 2
        return
    with pytest.raises(PermanentError, match=r"act' may have changed (deps|context)\.items twice.*one at a time"):
        await shop(run_agent, lines, job=job, retries=retries)
