"""Each turn takes its system prompt from the code that runs it, and never from the history."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelRequest, SystemPromptPart

from tests.support.apps.frameworks.tools import work_at
from tests.support.drivers.turn import run_turn
from tests.support.histories import with_history
from tests.support.servers.scripted_model import ScriptedModel, call, script
from worker_agent import App, Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.testing import AppTester

OLD = "Refund up to 500 dollars."
NEW = "Refund up to 50 dollars."


def make_agent(**options: Any) -> pydantic_ai.Agent[None, Any]:
    return pydantic_ai.Agent("openai:gpt-4o", name="shop", capabilities=[Durability(stream=False)], **options)


async def with_option(option: str, ctx: Context, prompt: str, message: str) -> str:
    agent = make_agent(**{option: prompt or ()})
    return str((await agent.run(message, **await with_history())).output)


async def with_function(options: dict[str, Any], ctx: Context, prompt: str, message: str) -> str:
    agent = make_agent()
    if prompt:

        @agent.system_prompt(**options)
        def policy() -> str:
            return prompt

    return str((await agent.run(message, **await with_history())).output)


async def with_added_messages(ctx: Context, prompt: str, message: str) -> str:
    history = History(ctx)
    result = await make_agent(system_prompt=prompt or ()).run(message, message_history=await history.load())
    await history.add(result.new_messages())
    return str(result.output)


async def with_own_storage(ctx: Context, prompt: str, message: str) -> str:
    messages = ModelMessagesTypeAdapter.validate_json(await ctx.state.get("messages", "[]"))
    result = await make_agent(system_prompt=prompt or ()).run(message, message_history=messages)
    await ctx.state.put("messages", result.all_messages_json().decode())
    return str(result.output)


async def with_openai_agents(ctx: Context, prompt: str, message: str) -> str:
    agent = agents.Agent[None](name="shop", model="gpt-4o", instructions=prompt or None)
    return str((await run(ctx, agent, message, session=StateSession(ctx))).final_output)


async def with_langgraph(ctx: Context, prompt: str, message: str) -> str:
    # LangChain shares its connections within a process, but each test has its own event loop.
    model = ChatOpenAI(model="gpt-4o", default_headers={"Connection": "close"})
    graph = durable(create_agent(model, [], system_prompt=prompt or None))
    return str((await graph.ainvoke({"messages": [("user", message)]}))["messages"][-1].text)


async def with_llm(ctx: Context, prompt: str, message: str) -> str:
    return (await ctx.llm.reply(system=prompt, model="openai:gpt-4o")).text


ANSWERS = {
    "static": partial(with_option, "system_prompt"),
    "instructions": partial(with_option, "instructions"),
    "function": partial(with_function, {}),
    "dynamic": partial(with_function, {"dynamic": True}),
    "appending": partial(with_function, {"dynamic": True, "on_change": "append"}),
    "added_messages": with_added_messages,
    "own_storage": with_own_storage,
    "openai_agents": with_openai_agents,
    "langgraph": with_langgraph,
    "llm": with_llm,
}


@pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)
async def test_an_edit_reaches_an_existing_thread(
    model: ScriptedModel, answer: Callable[[Context, str, str], Awaitable[str]]
) -> None:
    """The prompt is edited, removed, and added again."""
    app = App()
    deployed = ""

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str) -> str:
        return await answer(ctx, deployed, message)

    async with AppTester(app) as tester:
        for number, deployed in enumerate([OLD, NEW, "", OLD], start=1):
            turn = await tester.post(chat, "hi", user="ann", thread="a")
            assert await tester.result(turn) == f"{number}: hi"
            request = str(model.requests[-1])
            assert (request.count(OLD), request.count(NEW)) == (deployed == OLD, deployed == NEW)


async def test_a_system_message_of_the_application_stays(model: ScriptedModel) -> None:
    """It follows the agent's prompt, and no later run stores either again."""

    async def turn(ctx: Context) -> int:
        await History(ctx).add([ModelRequest([SystemPromptPart("Ann has a gold card.")])])
        for prompt in OLD, NEW:
            await make_agent(system_prompt=prompt).run("hi", **await with_history())
        return len(await History(ctx).load())

    assert await run_turn(turn) == 5
    system = [each["content"] for each in model.requests[-1]["input"] if each.get("role") == "system"]
    assert system == [NEW, "Ann has a gold card."]


async def test_a_run_that_continues_with_tool_results_has_the_prompt(model: ScriptedModel, job: str) -> None:
    """It has no message of the user."""
    tools = [pydantic_ai.Tool(work_at, name="pay", requires_approval=True)]

    def agent(prompt: str) -> pydantic_ai.Agent[None, Any]:
        return pydantic_ai.Agent(
            "openai:gpt-4o",
            name="shop",
            system_prompt=prompt,
            tools=tools,
            output_type=[str, pydantic_ai.DeferredToolRequests],
            capabilities=[Durability(approve=None)],
        )

    async def turn(ctx: Context) -> str:
        message = script(job, [call("pay", place=f"{job}/pay")], "done")
        requests = (await agent(OLD).run(message, **await with_history())).output
        results = requests.build_results(approve_all=True)
        return str((await agent(NEW).run(deferred_tool_results=results, **await with_history())).output)

    assert await run_turn(turn) == "done"
    request = str(model.requests[-1])
    assert (request.count(OLD), request.count(NEW)) == (0, 1)
