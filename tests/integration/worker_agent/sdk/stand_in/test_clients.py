"""The providers' own clients, and the frameworks on top of them, take the stand-in model for the real thing."""

import os
from collections.abc import Iterator
from typing import Any, Literal

import agents
import anthropic
import openai
import pytest
from google import genai
from langchain.agents import create_agent
from langchain.chat_models import init_chat_model
from pydantic import BaseModel
from pydantic_ai import Agent, BinaryContent, NativeOutput

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, Context, Step
from worker_agent.testing import AppTester, HttpError, ModelReply, StandInModel, ToolCall

pytestmark = pytest.mark.usefixtures("small_trust_store")

MODELS = ["openai:gpt-5.6-sol", "openai-chat:qwen3", "anthropic:claude-sonnet-5-6", "google:gemini-3.8-flash"]
CALLS = [ToolCall("weather", {"city": "Oslo"}), ToolCall("weather", {"city": "Rome"})]
TOOL_LOOP: list[ModelReply | str] = [
    ModelReply("Let me look.", tool_calls=CALLS, reasoning="Two cities."),
    "Take a coat.",
]


def weather(city: str) -> str:
    """Look up the weather."""
    return f"rain in {city}"


class Trip(BaseModel):
    nights: int
    kind: Literal["work", "holiday"]
    stops: list[str]


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInModel]:
    with StandInModel() as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running
    assert running.refusals == []


def tool_results(model: StandInModel) -> str:
    return " ".join(part.text for part in model.requests[-1].parts if part.kind == "tool_result")


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("is_streamed", [False, True])
async def test_pydantic_ai_runs_a_tool_loop_and_a_second_turn(
    model: StandInModel, name: str, is_streamed: bool
) -> None:
    async def consume(_: object, events: Any) -> None:
        async for _ in events:
            pass

    model.script.extend(TOOL_LOOP)
    handler = consume if is_streamed else None
    async with Agent(name, tools=[weather]) as agent:
        first = await agent.run("Oslo or Rome?", event_stream_handler=handler)
        second = await agent.run("Thanks", message_history=first.all_messages(), event_stream_handler=handler)

    assert first.output == "Take a coat."
    assert first.usage.output_tokens > 0
    assert second.output == 'I am a stand-in, not a real model. Your message number 2 was: "Thanks"'
    assert "rain in Oslo" in tool_results(model)
    assert "rain in Rome" in tool_results(model)
    assert model.requests[0].is_streamed or not is_streamed


@pytest.mark.parametrize("name", MODELS)
async def test_files_go_in_and_structured_output_comes_out(model: StandInModel, name: str) -> None:
    files = [BinaryContent(b"image", media_type="image/png"), BinaryContent(b"%PDF", media_type="application/pdf")]
    async with Agent(name, output_type=NativeOutput(Trip) if name != "openai-chat:qwen3" else Trip) as agent:
        result = await agent.run(["Plan it", *files])

    assert isinstance(result.output, Trip)
    assert [part.name for part in model.requests[0].parts if part.kind == "file"] == ["image/png", "application/pdf"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["openai:gpt-5.2", "anthropic:claude-sonnet-5-6", "google_genai:gemini-3.8-flash"])
@pytest.mark.parametrize("stream_mode", [["values"], ["messages", "values"]])
def test_langchain_runs_a_tool_loop(model: StandInModel, name: str, stream_mode: Any) -> None:
    model.script.extend(TOOL_LOOP)
    agent: Any = create_agent(init_chat_model(name), tools=[weather])
    *_, (_, state) = agent.stream({"messages": ["Oslo or Rome?"]}, stream_mode=stream_mode)

    assert state["messages"][-1].text == "Take a coat."
    assert "rain in Rome" in tool_results(model)


async def test_the_agents_sdk_continues_a_stored_response(model: StandInModel) -> None:
    model.script.extend(TOOL_LOOP)
    config = agents.RunConfig(tracing_disabled=True)
    async with openai.AsyncOpenAI() as client:
        responses = agents.OpenAIResponsesModel("gpt-5.6-sol", client)
        agent = agents.Agent("guide", model=responses, tools=[agents.function_tool(weather)])
        first = await agents.Runner.run(agent, "Oslo or Rome?", run_config=config)
        await agents.Runner.run(agent, "Thanks", previous_response_id=first.last_response_id, run_config=config)

    assert first.final_output == "Take a coat."
    assert tool_results(model) == "rain in Oslo rain in Rome"


def test_each_client_raises_its_own_error_for_a_scripted_status(model: StandInModel) -> None:
    model.script.extend([HttpError(429, "slow down", retry_after_s=7)] * 3)
    with openai.OpenAI(max_retries=0) as gpt, pytest.raises(openai.RateLimitError, match="slow down") as raised:
        gpt.responses.create(model="gpt-5.6-sol", input="hi")
    assert raised.value.response.headers["Retry-After"] == "7"
    with anthropic.Anthropic(max_retries=0) as claude, pytest.raises(anthropic.RateLimitError, match="slow down"):
        claude.messages.create(model="claude-sonnet-5-6", max_tokens=9, messages=[{"role": "user", "content": "hi"}])
    with genai.Client() as gemini, pytest.raises(genai.errors.ClientError, match="RESOURCE_EXHAUSTED"):
        gemini.models.generate_content(model="gemini-3.8-flash", contents="hi")


def test_the_clients_stream_helpers_accept_every_event(model: StandInModel) -> None:
    model.script.extend([TOOL_LOOP[0]] * 3)
    question: Any = [{"role": "user", "content": "hi"}]
    with openai.OpenAI(_strict_response_validation=True) as gpt:
        with gpt.responses.stream(model="gpt-5.6-sol", input="hi") as response:
            assert response.get_final_response().output_text == "Let me look."
        with gpt.chat.completions.stream(model="gpt-5.2", messages=question) as completion:
            assert len(completion.get_final_completion().choices[0].message.tool_calls or ()) == 2
    with anthropic.Anthropic(_strict_response_validation=True) as claude:
        counted = claude.messages.count_tokens(model="claude-sonnet-5-6", messages=question)
        with claude.messages.stream(model="claude-sonnet-5-6", max_tokens=99, messages=question) as stream:
            message = stream.get_final_message()
    assert [block.type for block in message.content] == ["thinking", "text", "tool_use", "tool_use"]
    assert message.usage.input_tokens == counted.input_tokens


async def test_the_tester_redirects_ctx_llm_and_a_client_that_was_created_at_import(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "real")
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    client = openai.AsyncOpenAI()
    app = App()

    async def call_own_client() -> str:
        return str((await client.responses.create(model="gpt-5.6-sol", input="second")).output_text)

    @app.task()
    async def ask(ctx: Context) -> list[str]:
        return [(await ctx.llm.chat("first")).text, await ctx.step(Step("own", inputs=[]), call_own_client)]

    model = StandInModel(["one", "two"])
    async with client, AppTester(app, model=model) as tester:
        assert await tester.run(ask, user="ann") == ["one", "two"]

    # The tester's replay asked nothing, and both calls were metered.
    assert [request.prompt for request in model.requests] == ["first", "second"]
    assert len(tester.model_calls) == 2
    assert os.environ["OPENAI_API_KEY"] == "real"


@pytest.mark.parametrize(("base_url", "api"), [("", "responses"), ("http://gpu.example/v1", "chat")])
async def test_a_bare_name_keeps_its_api_and_the_configured_key_is_not_used(
    monkeypatch: pytest.MonkeyPatch, base_url: str, api: str
) -> None:
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    app = App()

    @app.task()
    async def ask(ctx: Context) -> str:
        return (await ctx.llm.chat("hi")).text

    model = StandInModel(["Hello"])
    config = ClusterConfig(llm=LlmSettings(base_url=base_url, api_key="real"))
    async with AppTester(app, config, model=model) as tester:
        assert await tester.run(ask, user="ann") == "Hello"
    assert [(request.api, request.api_key) for request in model.requests] == [(api, "sk-stand-in-key")]
