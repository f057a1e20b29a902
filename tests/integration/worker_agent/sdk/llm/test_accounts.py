"""A model's name decides who gets the prompt and which credentials, for `ctx.llm` and `ConfiguredModel`."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import test_utils, web
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from pydantic_ai import Agent

from coordinator.apps.common.providers import PROVIDERS, SERVICE_ACCOUNT_VARIABLE
from coordinator.common.config.sdk import EndpointSettings, LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, InvalidRequest
from tests.integration.worker_agent.sdk.llm.test_providers import (
    AZURE,
    BEDROCK,
    CLAUDE,
    DONE,
    HI,
    OLLAMA,
    OPENROUTER,
    RESPONSES,
    VERTEX,
    calling,
    chat,
    result,
    run,
    running,
)
from tests.integration.worker_agent.sdk.llm.test_proxy import post
from tests.support.waiting import WAIT_S
from worker_agent import App, Context, Outage
from worker_agent.common.model_errors import says_too_long
from worker_agent.integrations.pydantic_ai import Durability, emit_text
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.runtime.llm.accounts import Accounts, Api
from worker_agent.testing import AppTester, Hold, HttpError, ModelReply, StandInModel, ToolCall

agent = Agent(name="shop", capabilities=[ConfiguredModel(), Durability(event_stream_handler=emit_text)])


@agent.tool_plain
def refund(order: int) -> str:
    return f"refunded {order}"


async def ask_agent(ctx: Context) -> str:
    return (await agent.run("hi")).output


async def ask_llm(ctx: Context) -> str:
    return (await ctx.llm.chat([HI], stream=True)).text


each_caller = pytest.mark.parametrize("handler", [ask_llm, ask_agent])


@pytest.fixture
def model(small_trust_store: None) -> Iterator[StandInModel]:
    """Run a stand-in for which each provider has a key of its own. A test may change the environment."""
    keys = {name: f"key-{each.name}" for each in PROVIDERS for name in each.key_variables}
    with StandInModel() as stand_in, patch.dict(os.environ, stand_in.environment | keys):
        yield stand_in


@each_caller
async def test_all_providers_share_one_fallback_list(model: StandInModel, handler: Any) -> None:
    """Each fails in another way, sees only its own key, and is charged for what it has sent."""
    os.environ["GPU_KEY"] = "key-gpu"
    endpoints = (EndpointSettings("gpu", f"{model.url}/v1", "GPU_KEY"), EndpointSettings("keyless", model.url, "UNSET"))
    model.script += [
        HttpError(404),
        ModelReply("Half an answer", fault="error_event"),
        ModelReply("Half an answer", fault="early_end"),
        HttpError(402),
        ModelReply("Half an answer", fault="disconnect"),
        "Hello.",
    ]
    fallback = (BEDROCK, VERTEX, OPENROUTER, OLLAMA, "keyless:a", "gpu:qwen3:8b")
    async with running(
        handler, model=AZURE, fallback=fallback, endpoints=endpoints, refuse_unattributed=True
    ) as tester:
        assert await tester.run("task", user="ann") == "Hello."
    assert "".join(tester.output) == "Hello."
    owners = [request.api_key.removeprefix("key-") for request in model.requests]
    assert owners == ["azure", "bedrock", "google-cloud", "openrouter", "ollama", "gpu"]
    assert [bool(call.usage.tokens) for call in tester.model_calls] == [False, True, True, False, True, True]


@each_caller
async def test_an_unknown_model_falls_back_even_with_status_400(model: StandInModel, handler: Any) -> None:
    """If the fallback is down too, the task waits for it."""
    model.script.append(HttpError(503))
    with pytest.raises(Outage):
        await run(handler, model="bedrock:retired", fallback=(BEDROCK,))


async def test_an_agent_without_durability_falls_back(model: StandInModel) -> None:
    """It uses the same loop."""
    model.script += [HttpError(404), "Hello."]

    async def ask() -> str:
        return (await Agent(capabilities=[ConfiguredModel()]).run("hi")).output

    async def in_step(ctx: Context) -> str:
        return await ctx.step("agent", ask)

    assert await run(in_step, model=RESPONSES, fallback=(BEDROCK,)) == "Hello."


@pytest.mark.parametrize("name", [RESPONSES, CLAUDE, BEDROCK])
async def test_an_agent_corrects_unfinished_arguments(model: StandInModel, name: str) -> None:
    """The tool runs once, with the whole number."""
    model.script += [ToolCall("refund", '{"order": 12'), ToolCall("refund", {"order": 125}), "Done."]
    assert await run(ask_agent, model=name) == "Done."
    assert [part.text for part in model.requests[-1].parts if "refunded" in part.text] == ["refunded 125"]


async def test_the_stand_in_replaces_every_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes endpoints, the library's other providers, and an address that the app sets again."""
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    app = App()

    @app.task
    async def ask(ctx: Context, name: str) -> None:
        await ctx.llm.chat([HI], model=name)

    names = [AZURE, BEDROCK, VERTEX, OPENROUTER, OLLAMA, "gpu:a", "deepseek:b", "ft:gpt-4o:shop"]
    config = ClusterConfig(llm=LlmSettings(endpoints=(EndpointSettings("gpu", "http://gpu.invalid/v1", "GPU_KEY"),)))
    model = StandInModel(api_key="only-this")
    async with AppTester(app, config, model=model) as tester:
        os.environ.update({each.url_variable: "http://real.invalid" for each in PROVIDERS})
        for name in names:
            await tester.run(ask, {"name": name}, user="ann")
        with pytest.raises(InvalidRequest, match=r"unknown model provider 'vertex'.*google-cloud"):
            await tester.run(ask, {"name": "vertex:gemini"}, user="ann")
    assert len(model.requests) == len(names)


async def test_any_provider_of_the_library_works_by_its_prefix(model: StandInModel) -> None:
    """But with `base_url`, such a prefix is a part of a local model's name."""
    await chat("hi", model="mistral:7b")
    del os.environ["OPENAI_BASE_URL"]
    os.environ["VLLM_BASE_URL"] = f"{model.url}/v1"
    assert (await chat("hi", model="vllm:qwen3")).prompt_tokens
    assert [request.model for request in model.requests] == ["mistral:7b", "qwen3"]
    assert model.requests[1].api_key != "key-openai"
    with pytest.raises(ConfigError, match="TOGETHER_API_KEY"):
        await chat("hi", model="together:a/b")


@pytest.mark.parametrize(
    ("name", "variable"),
    [(OLLAMA, "OLLAMA_BASE_URL"), (AZURE, "AZURE_OPENAI_ENDPOINT"), (AZURE, "AZURE_OPENAI_API_KEY")],
)
async def test_a_missing_variable_is_named(model: StandInModel, name: str, variable: str) -> None:
    """The prompt goes nowhere else."""
    del os.environ[variable]
    with pytest.raises(ConfigError, match=variable):
        await chat("hi", model=name)
    assert model.requests == []


async def test_completions_and_programs_use_the_models_own_provider(model: StandInModel) -> None:
    """Neither goes to OpenAI."""

    async def handler(ctx: Context) -> None:
        await ctx.llm.complete("hi")
        async with ctx.llm.proxy() as proxy:
            await post(proxy, {"model": proxy.models[0], "messages": [HI]})

    await run(handler, model=OLLAMA)
    with pytest.raises(InvalidRequest, match="no Completions API"):
        await run(handler, model=CLAUDE)
    assert {(each.api, each.api_key) for each in model.requests} == {
        ("completions", "key-ollama"),
        ("chat", "key-ollama"),
    }


async def test_bedrock_needs_its_extra(model: StandInModel, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error has the command."""
    monkeypatch.delitem(sys.modules, "worker_agent.runtime.llm.library.bedrock", raising=False)
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(ConfigError, match=r"fleet-coordinator\[bedrock\]"):
        await chat("hi", model=BEDROCK)


async def test_bedrock_signs_a_history_of_tool_calls_without_tools(model: StandInModel) -> None:
    """An empty key does not hide the account's other credentials."""
    os.environ.update(
        AWS_BEARER_TOKEN_BEDROCK="", AWS_ACCESS_KEY_ID="AKIA1", AWS_SECRET_ACCESS_KEY="s", AWS_REGION="eu-west-1"
    )
    await chat([HI, calling("a"), result("a", "paid"), DONE, HI], model=BEDROCK)
    [request] = model.requests
    assert request.api_key == "AKIA1"
    assert "paid" in json.dumps(request.body)


async def test_bedrocks_outages_are_waited_for(model: StandInModel) -> None:
    """Its rate limit reads like a prompt that is too long, and boto3 has its own errors for connections."""
    model.script += [
        HttpError(429, "Too many tokens, please wait before trying again."),
        ModelReply("a b", fault="error_event"),
    ]
    for _ in range(2):
        with pytest.raises(Outage) as raised:
            await chat("hi", model=BEDROCK, stream=True)
        assert not says_too_long(str(raised.value))
    os.environ["AWS_ENDPOINT_URL_BEDROCK_RUNTIME"] = "http://127.0.0.1:1"
    with pytest.raises(Outage, match="unreachable"):
        await chat("hi", model=BEDROCK)


@pytest.mark.full
async def test_many_stalled_streams_of_bedrock_are_stopped_and_charged(model: StandInModel) -> None:
    """More calls run at once than AnyIO has threads by default."""
    holds = [Hold() for _ in range(50)]
    model.script += [ModelReply("One two three four", hold=hold) for hold in holds]

    async def handler(ctx: Context) -> None:
        await asyncio.gather(*(ctx.llm.chat(str(number), stream=True) for number in range(len(holds))))

    async with running(handler, model=BEDROCK) as tester:
        task = asyncio.create_task(tester.run("task", user="ann", task_id="t"))
        await asyncio.wait_for(holds[-1].wait(), WAIT_S)
        tester.cancel("t")
        await asyncio.gather(task, return_exceptions=True)
    assert [call.usage.input_tokens > 0 for call in tester.model_calls] == [True] * len(holds)


@pytest.fixture
async def token_server(model: StandInModel) -> AsyncIterator[test_utils.BaseTestServer]:
    """Replace the key for Vertex AI with a service account, and issue its tokens."""

    async def issue(request: web.BaseRequest) -> web.Response:
        return web.json_response({"access_token": "token", "expires_in": 3_600}, headers={"Connection": "close"})

    key = rsa.generate_private_key(public_exponent=65_537, key_size=1_024)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    async with test_utils.RawTestServer(issue) as server:
        account = {"project_id": "shop", "client_email": "a@shop", "private_key": pem.decode()}
        os.environ[SERVICE_ACCOUNT_VARIABLE] = json.dumps(account | {"token_uri": str(server.make_url("/"))})
        del os.environ["GOOGLE_CLOUD_API_KEY"]
        yield server


@each_caller
async def test_vertex_uses_its_service_account_beside_a_key_for_gemini(
    model: StandInModel, token_server: test_utils.BaseTestServer, handler: Any
) -> None:
    """While it gets no token, the task waits."""
    await run(handler, model=VERTEX)
    assert [request.api_key for request in model.requests] == ["token"]
    await token_server.close()
    with pytest.raises(Outage):
        await run(handler, model=VERTEX)


@pytest.mark.parametrize(
    ("url", "api"),
    [
        ("https://shop.cognitiveservices.azure.com/openai/v1/", Api.RESPONSES),
        ("https://shop.services.ai.azure.com/openai/v1", Api.RESPONSES),
        ("https://shop.services.ai.azure.com/models", Api.CHAT_COMPLETIONS),
        ("https://api.groq.com/openai/v1", Api.CHAT_COMPLETIONS),
    ],
)
def test_every_address_of_azure_gets_the_api_that_reasons_with_tools(url: str, api: Api) -> None:
    assert Accounts(LlmSettings(base_url=url)).parse("gpt-6.1-terra").api is api
