"""Whether an agent gets a conversation's history never depends on the text that it is given."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from pydantic import BaseModel

from coordinator.common.model.errors import InvalidRequest, TaskFailed
from tests.integration.worker_agent.sdk.integrations.test_long_threads import (
    TURNS,
    Chat,
    assistant,
    each_framework,
    user,
)
from tests.support.apps.frameworks.threads import chat_model, outline
from worker_agent import Context
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import run
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.testing import StandInModel, ToolCall

PASSAGE = " (We open at nine.)"


class Verdict(BaseModel):
    is_fine: bool


def pydantic_agent(**options: Any) -> pydantic_ai.Agent[None, str]:
    return pydantic_ai.Agent("openai:gpt-4o", name="a", capabilities=[Durability(**options)])


def openai_agent() -> agents.Agent[None]:
    return agents.Agent(name="a", model="gpt-4o")


@pytest.mark.parametrize("added", ["", PASSAGE])
@pytest.mark.parametrize(("framework", "advice"), [("pydantic_ai", "History"), ("openai_agents", "StateSession")])
async def test_a_reply_without_a_history_is_refused(framework: str, advice: str, added: str) -> None:
    async def turn(ctx: Context, message: str) -> None:
        if framework == "pydantic_ai":
            await pydantic_agent().run(message + added)
        else:
            await run(ctx, openai_agent(), message + added)

    async with Chat(lambda: turn) as chat:
        with pytest.raises(TaskFailed, match=f"without a history.*{advice}"):
            await chat.say("hi")
        with pytest.raises(InvalidRequest, match=f"without a history.*{advice}"):
            await chat.complete(user("hi"), text="hi")
        assert not chat.model.requests


@each_framework
async def test_a_message_with_added_text_has_the_history(framework: str) -> None:
    def make_turn() -> Callable[[Context, str], Any]:
        agent_turn = TURNS[framework]()
        return lambda ctx, message: agent_turn(ctx, message + PASSAGE)

    async with Chat(make_turn) as chat:
        await chat.say("hi")
        await chat.say("when?")
        assert chat.texts == ["hi" + PASSAGE, "Fine.", "when?" + PASSAGE]
        await chat.complete(user("hello"), assistant("Welcome"), user("when?"), text="when?")
        assert chat.texts == ["hello", "Welcome", "when?" + PASSAGE]


async def test_a_graph_with_an_added_message_has_a_chat_clients_history() -> None:
    async def turn(_: Context, message: str) -> None:
        graph: Any = durable(create_agent(chat_model()))
        await graph.ainvoke({"messages": [("system", "Be brief."), ("user", PASSAGE), ("user", message)]})

    async with Chat(lambda: turn) as chat:
        await chat.complete(user("hello"), assistant("Welcome"), user("when?"), text="when?")
        assert chat.texts == ["hello", "Welcome", PASSAGE, "when?"]
        assert chat.request.parts[0].role == "system"


async def test_a_private_run_gets_only_its_prompt_even_if_that_is_the_message() -> None:
    async def turn(ctx: Context, message: str) -> None:
        await pydantic_agent().run(message, output_type=Verdict)
        await pydantic_agent(stream=False).run(message)
        await run(ctx, openai_agent(), message, stream=False)
        await run(ctx, openai_agent(), [{"role": "user", "content": message}])

    model = StandInModel([ToolCall("final_result", {"is_fine": True})], default="Fine.")
    async with Chat(lambda: turn, model) as chat:
        await chat.say("hi")
        assert [each.prompt for each in model.requests] == ["hi"] * 4
        assert outline(chat.transcript("a", user="ann")) == ["end succeeded"]


async def test_a_graph_that_is_given_a_chat_clients_history_has_it_once() -> None:
    async def turn(ctx: Context, _: str) -> None:
        graph: Any = durable(create_agent(chat_model()))
        await graph.ainvoke({"messages": await ctx.history()})

    async with Chat(lambda: turn) as chat:
        await chat.complete(user("hello"), assistant("Welcome"), user("when?"), text="when?")
        assert chat.texts == ["hello", "Welcome", "when?"]


async def test_a_sub_agent_of_another_framework_needs_no_history() -> None:
    async def turn(ctx: Context, message: str) -> None:
        async def ask_expert() -> str:
            return str((await run(ctx, openai_agent(), "Advise me.")).final_output)

        agent = pydantic_agent(stream=False)
        agent.tool_plain(durable=False, sequential=True)(ask_expert)
        await agent.run(message)

    model = StandInModel([ToolCall("ask_expert", {})], default="Fine.")
    async with Chat(lambda: turn, model) as chat:
        await chat.say("hi")
        assert model.requests[1].prompt == "Advise me."
