"""No adapter runs a tool from half of its call, in any API."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import agents
import openai
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.chat_models import init_chat_model
from langchain_core.tools import tool

from worker_agent import App, Context
from worker_agent.common.model_errors import ModelError, ModelRefusal
from worker_agent.integrations import openai_agents
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.langgraph.models import UNFINISHED_CALL
from worker_agent.integrations.pydantic_ai import Durability, emit_text
from worker_agent.runtime.llm.outages import classify, find_outage
from worker_agent.testing import AppTester, ModelReply, ModelRequest, StandInModel, ToolCall

Refund = Callable[[int], str]
CLOSE = {"Connection": "close"}
"""LangChain shares its connections within a process, but each test has its own event loop."""


async def with_langgraph(ctx: Context, refund: Refund, api: str) -> None:
    options: dict[str, Any] = {"use_responses_api": True} if api == "responses" else {}
    name = "anthropic:claude-haiku-4-5" if api == "messages" else "openai:gpt-4o"
    model = init_chat_model(name, streaming=True, default_headers=CLOSE, **options)
    await durable(create_agent(model, [tool(refund)])).ainvoke({"messages": [("user", "hi")]})


async def with_pydantic_ai(ctx: Context, refund: Refund, api: str) -> None:
    name = {
        "chat": "openai-chat:gpt-4o",
        "responses": "openai-responses:gpt-4o",
        "messages": "anthropic:claude-haiku-4-5",
        "gemini": "google:gemini-3.5-flash-lite",
    }[api]
    durability: Any = Durability(event_stream_handler=emit_text)
    async with pydantic_ai.Agent(name, name="shop", tools=[refund], capabilities=[durability]) as agent:
        await agent.run("hi")


async def with_openai_agents(ctx: Context, refund: Refund, api: str) -> None:
    kind = agents.OpenAIResponsesModel if api == "responses" else agents.OpenAIChatCompletionsModel
    async with openai.AsyncOpenAI() as client:
        agent = agents.Agent("shop", model=kind("gpt-4o", client), tools=[agents.function_tool(refund)])
        await openai_agents.run(ctx, agent, "hi", stream=True)


@pytest.mark.parametrize("fault", ["early_end", "token_limit"])
@pytest.mark.parametrize(
    ("run", "api"),
    [
        (with_langgraph, "chat"),
        *(pytest.param(with_langgraph, api, marks=pytest.mark.full) for api in ("responses", "messages")),
        *(
            pytest.param(with_pydantic_ai, api, marks=pytest.mark.full)
            for api in ("chat", "responses", "messages", "gemini")
        ),
        *(pytest.param(with_openai_agents, api, marks=pytest.mark.full) for api in ("chat", "responses")),
    ],
)
async def test_half_a_call_fails_the_attempt(run: Any, api: str, fault: Any) -> None:
    refunds: list[int] = []
    app = App()

    def refund(cents: int) -> str:
        """Pay money back."""
        refunds.append(cents)
        return "refunded"

    @app.task
    async def turn(ctx: Context) -> None:
        await run(ctx, refund, api)

    half = ModelReply(tool_calls=[ToolCall("refund", {"cents": 125_000})], fault=fault, after="12")
    model = StandInModel([half])
    async with AppTester(app, model=model) as tester:
        with pytest.raises(Exception) as raised:  # noqa: PT011
            await tester.run(turn, user="ann")
    assert (refunds, [each.api for each in model.requests]) == ([], [api])
    if fault == "early_end":
        assert find_outage(raised.value)
    elif api != "gemini":  # It leaves out a call that is cut off, so the framework gets an empty reply.
        assert isinstance(classify(raised.value), ModelRefusal)


@pytest.mark.parametrize("learns", [True, False])
@pytest.mark.parametrize("streaming", [True, False])
async def test_a_graphs_model_is_told_of_a_missing_brace(streaming: bool, learns: bool) -> None:
    """If that does not help, the error blames the model and not the connection."""
    refunds: list[int] = []
    app = App()

    @tool
    def refund(cents: int) -> str:
        """Pay money back."""
        refunds.append(cents)
        return "refunded"

    @app.task
    async def turn() -> None:
        model = init_chat_model("openai:gpt-4o", streaming=streaming, default_headers=CLOSE, max_retries=0)
        await durable(create_agent(model, [refund])).ainvoke({"messages": [("user", "hi")]})

    def reply(request: ModelRequest) -> str | ToolCall:
        if learns and request.parts[-1].text == UNFINISHED_CALL:
            return ToolCall("refund", {"cents": 125})
        return "Done." if refunds else ToolCall("refund", '{"cents": 12')

    async with AppTester(app, model=StandInModel(default=reply)) as tester:
        with nullcontext() if learns else pytest.raises(ModelError, match="did not finish the arguments"):
            await tester.run(turn, user="ann")
    assert refunds == ([125] if learns else [])
