"""ctx.llm.proxy serves Anthropic's API under the same rules as OpenAI's."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import aiohttp
import anthropic
import pytest

from coordinator.common.model.errors import ConfigError
from tests.support.providers import openai_environment
from worker_agent import App, Context
from worker_agent.runtime.llm.proxy.server import Proxy
from worker_agent.testing import AppTester, HttpError, ModelReply, StandInModel, ToolCall

KEY = "sk-ant-secret"
CLAUDE = "claude-sonnet-4-6"
ASK: dict[str, Any] = {"model": CLAUDE, "max_tokens": 100, "messages": [{"role": "user", "content": "hi"}]}
LOOK = {"name": "look", "input_schema": {"type": "object"}}
LINKED = {"type": "image", "source": {"type": "url", "url": "http://10.0.0.1/a.png"}}
WEB_FETCH = {"type": "web_fetch_20260318", "name": "web_fetch"}

pytestmark = pytest.mark.usefixtures("small_trust_store")


async def run(
    model: StandInModel, program: Callable[[Proxy], Awaitable[None]], models: Sequence[str] = (f"anthropic:{CLAUDE}",)
) -> AppTester:
    """Run a function in place of a program, and return the tester that has charged it."""
    app = App()

    @app.task
    async def host(ctx: Context) -> None:
        async with ctx.llm.proxy(models=models) as proxy:
            await program(proxy)

    async with AppTester(app, model=model, replay=False) as tester:
        await tester.run(host, user="ann")
    return tester


def client_of(proxy: Proxy) -> anthropic.AsyncAnthropic:
    variables = proxy.environment
    return anthropic.AsyncAnthropic(
        base_url=variables["ANTHROPIC_BASE_URL"], api_key=variables["ANTHROPIC_API_KEY"], max_retries=0
    )


async def post(proxy: Proxy, body: object, path: str = "messages", **headers: str) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {proxy.api_key}"} | headers
    async with aiohttp.request("POST", f"{proxy.base_url}/{path}", json=body, headers=headers) as response:
        return response.status, await response.json()


def saying(*blocks: object) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": list(blocks)}]}


async def test_a_cached_tool_loop_is_charged() -> None:
    """Signed thinking survives the proxy, streamed or not, and counting tokens is free."""
    model = StandInModel([ModelReply(reasoning="Hm.", tool_calls=[ToolCall("look")]), "A fjord."], api_key=KEY)
    system = [{"type": "text", "text": "Be brief. " * 2_000, "cache_control": {"type": "ephemeral"}}]
    request = ASK | {"system": system, "tools": [LOOK], "thinking": {"type": "adaptive"}}

    async def program(proxy: Proxy) -> None:
        async with client_of(proxy) as client:
            assert [each.id async for each in client.models.list()] == [CLAUDE]
            counted = await client.beta.messages.count_tokens(model=CLAUDE, messages=ASK["messages"])
            assert counted.input_tokens > 0
            async with client.beta.messages.stream(**request) as stream:
                first = await stream.get_final_message()
            result = {"type": "tool_result", "tool_use_id": first.content[-1].id, "content": "Water."}
            turn = [{"role": "assistant", "content": first.content}, {"role": "user", "content": [result]}]
            second = await client.messages.create(**request | {"messages": ASK["messages"] + turn})
            assert second.content[-1].text == "A fjord."

    written, read = (call.usage for call in (await run(model, program)).model_calls)
    assert (written.cached_tokens, written.is_estimate, model.refusals) == (0, False, [])
    assert read.cached_tokens > 5_000
    assert 0 < (read.cost_usd or 0) < (written.cost_usd or 0) / 5


async def test_beta_headers_reach_the_provider() -> None:
    """The provider accepts a beta's field only with its header."""
    binding = {"prefix_mismatch_behavior": "drop_block"}
    request = ASK | {"thinking": {"type": "adaptive", "block_binding": binding}}

    async def program(proxy: Proxy) -> None:
        assert (await post(proxy, request))[0] == 400
        betas = {"anthropic-beta": "new-2027-01-01,thinking-binding-controls-2026-08-01"}
        assert (await post(proxy, request, "messages?beta=true", **betas))[0] == 200

    await run(StandInModel(), program)


@pytest.mark.parametrize("path", ["messages", "messages/count_tokens"])
async def test_forbidden_requests_never_reach_the_provider(path: str) -> None:
    """References and hosted tools are found wherever the API lets them be nested."""
    addition = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": WEB_FETCH}}
    forbidden: list[dict[str, Any]] = [
        *({name: "x"} for name in ("container", "mcp_servers", "thread", "fallbacks", "speed", "service_tier")),
        *({"model": name} for name in ("claude-opus-4-8", f"anthropic:{CLAUDE}", "gpt-5.6", [CLAUDE])),
        *({"tools": [{"type": kind}]} for kind in ("web_search_20250305", "code_execution_20260521", "mcp_toolset")),
        {"system": [LINKED]},
        saying(LINKED),
        saying({"type": "document", "source": {"type": "file", "file_id": "file_1"}}),
        saying({"type": "document", "source": {"type": "content", "content": [LINKED]}}),
        saying({"type": "tool_result", "tool_use_id": "1", "content": [LINKED]}),
        saying({"type": "container_upload", "file_id": "file_1"}),
        saying({"type": "server_tool_use", "name": "web_fetch"}),
        saying(addition),
        saying({"type": "compaction", "tool_changes": [addition]}),
        saying({"type": "tool_addition", "tool": {"type": "mcp_toolset_reference"}}),
    ]

    async def program(proxy: Proxy) -> None:
        for fields in forbidden:
            status, body = await post(proxy, ASK | fields, path)
            assert (status, body["type"], body["error"]["type"]) == (400, "error", "invalid_request_error"), fields
        for other_path in ("messages/batches", "files", f"{path}?beta=true&x=1", "responses?beta=true"):
            assert (await post(proxy, ASK, other_path))[0] == 404, other_path
        status, body = await post(proxy, ASK, path, Authorization="", **{"x-api-key": "wrong"})
        assert (status, body["error"]["type"]) == (401, "authentication_error")

    model = StandInModel()
    await run(model, program, models=[f"anthropic:{CLAUDE}", "openai:gpt-5.6"])
    assert (model.requests, model.refusals) == ([], [])


async def test_a_tools_arguments_and_results_may_mention_urls() -> None:
    """Only what the provider would fetch is a reference."""
    call = {"type": "tool_use", "id": "toolu_1", "name": "look", "input": {"url": "http://a", "file_id": "1"}}
    result = {"type": "tool_result", "tool_use_id": "toolu_1", "content": [{"type": "text", "text": "http://b"}]}
    turn = [{"role": "assistant", "content": [call]}, {"role": "user", "content": [result]}]
    tools = [LOOK, {"type": "bash_20250124", "name": "bash"}]

    async def program(proxy: Proxy) -> None:
        assert (await post(proxy, ASK | {"tools": tools, "messages": ASK["messages"] + turn}))[0] == 200

    await run(StandInModel(), program)


async def test_the_providers_errors_keep_their_form_without_the_key() -> None:
    """Claude Code decides by an error's text whether to compact, or to drop a beta."""

    async def program(proxy: Proxy) -> None:
        async with client_of(proxy) as client:
            with pytest.raises(anthropic.BadRequestError, match=r"too long for \[key\]"):
                await client.messages.create(**ASK)

    await run(StandInModel([HttpError(400, f"too long for {KEY}")], api_key=KEY), program)


async def test_each_model_goes_to_its_own_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that knows only Chat Completions can use Claude too, and no key goes to the other provider."""
    app = App()

    @app.task
    async def host(ctx: Context) -> None:
        async with ctx.llm.proxy(models=["openai:gpt-4o", f"anthropic:{CLAUDE}"]) as proxy:
            assert proxy.models == ("gpt-4o", CLAUDE)
            for name, text in (("gpt-4o", "From GPT."), (CLAUDE, "From Claude.")):
                _, body = await post(proxy, ASK | {"model": name}, "chat/completions")
                assert body["choices"][0]["message"]["content"] == text

    with StandInModel(["From Claude."], api_key=KEY) as claude, StandInModel(["From GPT."], api_key="sk-openai") as gpt:
        for variable, value in (claude.environment | openai_environment(gpt)).items():
            monkeypatch.setenv(variable, value)
        async with AppTester(app, replay=False) as tester:
            await tester.run(host, user="ann")


async def test_models_that_an_api_does_not_serve() -> None:
    """The errors say how to name a model, and a program is not pointed at an API that has none."""

    async def program(proxy: Proxy) -> None:
        assert "ANTHROPIC_BASE_URL" not in proxy.environment
        assert "'anthropic:NAME'" in (await post(proxy, ASK))[1]["error"]["message"]

    await run(StandInModel(), program, models=[CLAUDE])
    with pytest.raises(ConfigError, match="does not serve the google API"):
        await run(StandInModel(), program, models=["google:gemini-3-flash"])
