"""Two runs of one agent with the same prompt never get each other's replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import agents
import openai
import pytest
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from tests.integration.worker_agent.sdk.llm.test_edits import Code, Deployment, then_wait
from worker_agent import Context
from worker_agent.errors import NonDeterministic
from worker_agent.integrations import openai_agents
from worker_agent.integrations.pydantic_ai import Durability

pytestmark = pytest.mark.usefixtures("small_trust_store")

Ask = Callable[[Context, openai.AsyncOpenAI, str], Awaitable[str]]


async def with_pydantic_ai(ctx: Context, client: openai.AsyncOpenAI, instructions: str) -> str:
    model = OpenAIChatModel("gpt-4.1", provider=OpenAIProvider(openai_client=client))
    agent = Agent(model, name="critic", capabilities=[Durability()])
    return (await agent.run("the text", instructions=instructions)).output


async def with_openai_agents(ctx: Context, client: openai.AsyncOpenAI, instructions: str) -> str:
    model = agents.OpenAIChatCompletionsModel("gpt-4.1", client)
    agent = agents.Agent(name="critic", instructions=instructions, model=model)
    result = await openai_agents.run(ctx, agent, "the text", run_config=agents.RunConfig(tracing_disabled=True))
    return str(result.final_output)


def runs(ask: Ask, instructions: str) -> Code:
    """Return code that makes one run for each letter, and then waits."""

    async def code(ctx: Context) -> str:
        async with openai.AsyncOpenAI() as client:
            return "".join([await ask(ctx, client, each) for each in instructions])

    return then_wait(code)


@pytest.mark.parametrize("ask", [with_pydantic_ai, with_openai_agents])
@pytest.mark.parametrize(
    ("old", "new", "pauses"), [("ab", "ba", True), ("ab", "BA", True), ("ab", "aB", False), ("aa", "AA", False)]
)
async def test_an_edit_continues_unless_it_may_be_a_swap(ask: Ask, old: str, new: str, pauses: bool) -> None:
    """A paused task stays paused, until a rollback."""
    deployment = Deployment(runs(ask, old))
    async with deployment.running() as tester:
        await tester.start("job", user="ann", task_id="t")
        deployment.code = runs(ask, new)
        await tester.signal("t", "approval")
        if pauses:
            with pytest.raises(NonDeterministic, match="as if swapped"):
                await tester.run("job", user="ann", task_id="t")
            deployment.code = runs(ask, old)
            await tester.run("job", user="ann", task_id="t")
        assert await tester.result("t") == old
