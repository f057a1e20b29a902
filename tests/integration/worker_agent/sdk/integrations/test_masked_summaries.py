"""A summary gives a model nothing that the app has masked, and everything that the app has not."""

import json
from collections.abc import Awaitable, Callable
from typing import Any

import agents
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import PIIMiddleware
from langchain_openai import ChatOpenAI
from pydantic_ai import Agent

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, Context, File, PermanentError
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.integrations.langgraph import durable
from worker_agent.integrations.openai_agents import StateSession, run
from worker_agent.integrations.pydantic_ai import Durability, History
from worker_agent.runtime.llm.sent_history import WITHHELD
from worker_agent.sdk import summaries
from worker_agent.testing import AppTester, ModelRequest, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

SECRET = "ann@example.com"
MESSAGES = [f"Message {number}: " + "word " * 240 for number in range(6)]
WITH_SECRET = [MESSAGES[0], f"Write to {SECRET}.", *MESSAGES[1:]]
Turn = Callable[[Context, str], Awaitable[Any]]


def mask(text: str) -> str:
    return text.replace(SECRET, "[mail]")


def look_up() -> dict[str, Any]:
    """Find the order."""
    return {"order": 4711, "city": 'Tromsø "nord"\nNorge', "is_paid": True, "items": [None, 1.5]}


def answer(request: ModelRequest) -> Any:
    if request.tools and request.parts[-1].text.startswith("Message 0"):
        return ToolCall("look_up", {})
    return "Fine."


async def talk(turn: Turn, messages: list[str], *, file: bytes = b"", **llm: Any) -> tuple[str, str]:
    """Return the text of all prompts, and that of those for a summary. The second message has the file."""
    app = App()

    @app.task(serial="thread")
    async def chat(ctx: Context, message: str) -> Any:
        return await turn(ctx, message)

    model = StandInModel(default=answer)
    async with AppTester(app, ClusterConfig(llm=LlmSettings(history_tokens_max=1_000, **llm)), model=model) as tester:
        for index, message in enumerate(messages):
            files = [File(file, "text/plain")] if file and index == 1 else []
            await tester.result(await tester.post("chat", message, user="ann", thread="a", attachments=files))
    everything = "\n".join(part.text for request in model.requests for part in request.parts)
    return everything, "\n".join(each.prompt for each in model.requests if each.prompt.startswith("<notes>"))


async def by_hand(ctx: Context, message: str) -> None:
    await ctx.llm.chat(json.loads(mask(json.dumps(await ctx.history()))), stream=True)


def with_pydantic_ai(model: str) -> Turn:
    async def turn(ctx: Context, message: str) -> None:
        agent = Agent(model, name="a", tools=[look_up], capabilities=[Durability()])
        history = History(ctx)
        await agent.run(mask(message), message_history=await history.load(), capabilities=[history])

    return turn


async def with_openai_agents(ctx: Context, message: str) -> None:
    agent = agents.Agent(name="a", model=OPENAI_MODEL, tools=[agents.function_tool(look_up)])
    await run(ctx, agent, mask(message), session=StateSession(ctx), run_config=agents.RunConfig(tracing_disabled=True))


async def with_middleware(ctx: Context, message: str) -> None:
    graph = create_agent(ChatOpenAI(model="gpt-4o"), [look_up], middleware=[PIIMiddleware("email")])
    await durable(graph).ainvoke({"messages": [("user", message)]})


FRAMEWORKS = {
    "pydantic-ai on OpenAI": with_pydantic_ai(f"openai:{OPENAI_MODEL}"),
    "pydantic-ai on Anthropic": with_pydantic_ai(f"anthropic:{ANTHROPIC_MODEL}"),
    "pydantic-ai on Google": with_pydantic_ai(f"google:{GOOGLE_MODEL}"),
    "openai-agents": with_openai_agents,
    "langgraph": with_middleware,
}


@pytest.mark.parametrize("llm", [{}, {"summary_model": "ollama:small"}])
async def test_what_a_handler_masks_reaches_no_model(llm: dict[str, Any]) -> None:
    everything, summarized = await talk(by_hand, WITH_SECRET, **llm)
    assert SECRET not in everything
    assert "Message 0" in summarized
    assert summarized.count(WITHHELD) == 1


async def test_a_masked_file_reaches_no_model() -> None:
    everything, summarized = await talk(by_hand, [MESSAGES[0], "Read this.", *MESSAGES[1:]], file=SECRET.encode())
    assert SECRET not in everything
    assert summarized.count(WITHHELD) == 1


@pytest.mark.filterwarnings("ignore:.*rejected a replayed thinking block")  # The library recovers after a summary.
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_only_the_masked_message_is_left_out(framework: str) -> None:
    """The tool's result is in the summary, however the framework has encoded it for the provider."""
    everything, summarized = await talk(FRAMEWORKS[framework], WITH_SECRET)
    assert SECRET not in everything
    assert "4711" in summarized
    assert summarized.count(WITHHELD) == 1


async def test_a_reply_that_the_handler_has_unmasked_is_left_out() -> None:
    async def turn(ctx: Context, message: str) -> str:
        await ctx.llm.chat(json.loads(mask(json.dumps(await ctx.history()))))
        return f"I have noted: {message[:30]}"

    everything, summarized = await talk(turn, WITH_SECRET)
    assert SECRET not in everything
    assert summarized.count(WITHHELD) == 2


async def test_a_message_that_was_only_shortened_is_summarized() -> None:
    _, summarized = await talk(lambda ctx, _: ctx.llm.reply(), ["Start " + "long " * 3_000, *MESSAGES])
    assert "Start long" in summarized
    assert WITHHELD not in summarized


async def test_a_thread_that_is_mostly_masked_is_not_summarized() -> None:
    """The summary fails with the remedy, and the turns go on."""
    everything, summarized = await talk(by_hand, [f"{each} {SECRET}" for each in MESSAGES])
    assert SECRET not in everything
    assert not summarized
    with pytest.raises(PermanentError, match="mask in the task's `guard`"):
        summaries._as_sent([], None)


async def test_an_app_that_sends_only_its_latest_messages_gets_a_whole_summary() -> None:
    async def turn(ctx: Context, message: str) -> None:
        await ctx.llm.chat((await ctx.history())[-3:], stream=True)

    _, summarized = await talk(turn, MESSAGES)
    assert "Message 0" in summarized
    assert WITHHELD not in summarized


async def test_a_masked_first_message_is_not_taken_for_one_that_was_trimmed() -> None:
    everything, summarized = await talk(by_hand, [f"Write to {SECRET}.", *MESSAGES])
    assert WITHHELD in summarized
    assert SECRET not in everything
