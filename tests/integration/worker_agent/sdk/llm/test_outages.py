"""A provider's error is an ordinary exception, and is classified only if it ends the attempt."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import anthropic
import httpx
import openai
import pytest
import requests
from aiohttp import web

from tests.integration.worker_agent.sdk.llm.conftest import KEY, Tasks
from tests.integration.worker_agent.sdk.llm.test_other_clients import openai_agent, pydantic_agent
from tests.integration.worker_agent.sdk.llm.test_proxy import post
from tests.support.servers.llm import HI, MODEL, Provider, failure, sse, stream_of
from worker_agent import PermanentError, current_context
from worker_agent.common.model_errors import ModelError, ModelOutage, ModelRefusal
from worker_agent.errors import Outage
from worker_agent.runtime.llm.outages import classify, find_outage
from worker_agent.runtime.replay.entries.failures import restore_failure, store_failure

CHAT: dict[str, Any] = {"model": MODEL, "messages": [HI]}


def with_openai(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    with openai.OpenAI(base_url=url, max_retries=0, timeout=timeout_s) as client:
        list(client.chat.completions.create(**CHAT, stream=stream))


async def with_anthropic(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    async with anthropic.AsyncAnthropic(base_url=url, api_key=KEY, max_retries=0, timeout=timeout_s) as client:
        async for _ in await client.messages.create(**CHAT, max_tokens=9, stream=stream):
            pass


async def with_httpx(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    async with httpx.AsyncClient(timeout=timeout_s) as client:
        (await client.post(f"{url}/chat/completions?key={KEY}", json=CHAT)).raise_for_status()


def with_requests(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    requests.post(f"{url}/chat/completions?key={KEY}", json=CHAT, timeout=timeout_s).raise_for_status()


class WrapperError(Exception):
    """Like LiteLLM's errors, which are raised without `from`."""

    status_code = 500


def with_wrapper(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    try:
        with_openai(url, timeout_s, stream)
    except openai.APIError:
        raise WrapperError  # noqa: B904


async def with_ctx(url: str, timeout_s: float = 60, stream: bool = False) -> None:
    await current_context().llm.chat("hi", stream=stream)


CLIENTS = [with_openai, with_anthropic, with_httpx, with_requests, with_wrapper]


async def ending(tasks: Tasks, function: Callable[[], Any]) -> Any:
    """Return how the error of a task is classified."""
    with pytest.raises(Exception) as raised:  # noqa: PT011
        await tasks.call(function)
    found = classify(raised.value)
    assert KEY not in str(found)
    return found


@pytest.mark.parametrize("client", [with_ctx, *(pytest.param(each, marks=pytest.mark.full) for each in CLIENTS)])
async def test_the_status_decides(tasks: Tasks, provider: Provider, client: Any) -> None:
    """Every client's error for a status has the same meaning, with the provider's delay."""
    for status in (401, 402, 408, 429, 500, 503, 529, 400, 403, 404, 422):
        provider.script.append(failure(status, f"no, {KEY}", "7"))
        found = await ending(tasks, partial(client, provider.url))
        assert f"HTTP {status}" in str(found)
        assert type(found) is ModelRefusal if status in (400, 403, 404, 422) else found.delay_s == 7


@pytest.mark.full
@pytest.mark.parametrize("client", CLIENTS)
async def test_a_failed_connection_keeps_its_cause(
    tasks: Tasks, provider: Provider, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task and the alert name what has failed, and give no advice about the key."""

    async def fault(url: str) -> str:
        found = await ending(tasks, partial(client, url))
        assert isinstance(found, ModelOutage)
        assert found.fault == str(found)
        assert "key" not in str(found)
        return str(found)

    def fail(error: OSError, *_: object, **__: object) -> None:
        raise error

    assert "Connection refused" in await fault(Provider().url)
    (expired := ssl.SSLCertVerificationError(1, "verify failed")).verify_message = "certificate has expired"
    for kind in (ssl.SSLSocket, ssl.SSLObject):
        monkeypatch.setattr(kind, "do_handshake", partial(fail, expired))
    assert "TLS: certificate has expired" in await fault(provider.url.replace("http", "https"))
    monkeypatch.setattr(socket, "getaddrinfo", partial(fail, socket.gaierror(-2, "Name or service not known")))
    assert "llm.invalid is unreachable: DNS: Name or service not known" in await fault("http://llm.invalid/v1")


@pytest.mark.full
@pytest.mark.parametrize("client", CLIENTS)
async def test_a_timeout_uses_an_attempt(tasks: Tasks, provider: Provider, client: Any) -> None:
    """The provider has the request, so it is paid for."""
    provider.is_open.clear()
    assert type(await ending(tasks, partial(client, provider.url, 0.2))) is ModelError


@pytest.mark.parametrize("client", [*CLIENTS, with_ctx])
async def test_a_broken_connection_is_an_outage(tasks: Tasks, provider: Provider, client: Any) -> None:
    """A provider that dies in the middle of a stream is unavailable."""

    async def die(request: web.BaseRequest) -> web.StreamResponse:
        await (response := web.StreamResponse(headers={"Content-Type": "text/event-stream"})).prepare(request)
        await response.write(sse({"choices": [{"delta": {"content": "word"}}]}))
        assert request.transport
        request.transport.close()
        return response

    provider.script.append(die)
    assert isinstance(await ending(tasks, partial(client, provider.url, stream=True)), ModelOutage)


@pytest.mark.parametrize("client", [with_openai, with_anthropic, with_ctx])
async def test_an_error_event_counts(tasks: Tasks, provider: Provider, client: Any) -> None:
    """An error after the status 200 is an outage, unless it blames the request."""
    for kind, expected in (("overloaded_error", ModelOutage), ("invalid_request_error", ModelRefusal)):
        provider.script.append(stream_of({"type": "error", "error": {"type": kind, "message": "no"}}))
        assert type(await ending(tasks, partial(client, provider.url, stream=True))) is expected
        assert kind in tasks.model_calls[-1].error


async def test_only_the_error_that_ends_the_attempt_counts(tasks: Tasks, provider: Provider) -> None:
    """Causes and groups are followed. Handled errors, replayed ones and those of other services are no outage."""
    provider.script += [failure(503), failure(503), failure(404)]
    with pytest.raises(openai.InternalServerError) as raised:
        await tasks.call(partial(with_openai, provider.url))

    def wrapped(error: Exception, link: str = "__cause__") -> Exception:
        setattr(error, link, raised.value)
        return error

    assert find_outage(ExceptionGroup("", [KeyError(), wrapped(RuntimeError())]))
    own = Outage("the bank is closed", 5)
    assert find_outage(ExceptionGroup("", [own])) is own
    assert not classify(wrapped(KeyError(), "__context__"))
    assert not classify(wrapped(PermanentError()))
    for error in (raised.value, own):
        assert not classify(restore_failure(store_failure(error)))
    for url in (provider.url, provider.url, Provider().url):
        assert not await ending(tasks, partial(lambda url: httpx.post(f"{url}/weather").raise_for_status(), url))


async def test_a_fallback_works_after_a_429(tasks: Tasks, provider: Provider) -> None:
    """LangChain's `with_fallbacks` uses its other model."""
    from langchain_openai import ChatOpenAI

    first, second = (ChatOpenAI(model=name, base_url=provider.url, max_retries=0) for name in ("gpt-5.2", "gpt-4o"))
    reply = {"choices": [{"message": {"role": "assistant", "content": "HI"}}]}
    provider.script += [failure(429, retry_after="200"), web.json_response(reply)]
    assert await tasks.call(lambda: first.with_fallbacks([second]).invoke("hi").content) == "HI"


@pytest.mark.full
@pytest.mark.parametrize("build", [pydantic_agent, openai_agent])
async def test_a_frameworks_error_is_classified(tasks: Tasks, provider: Provider, build: Any) -> None:
    """It does not matter how a framework wraps the client's error."""
    async with openai.AsyncOpenAI(base_url=provider.url, max_retries=0) as client:
        provider.script += [failure(400), failure(503, retry_after="7"), stream_of({"error": {"message": "no"}})]
        assert isinstance(await ending(tasks, build(client, False)), ModelRefusal)
        assert (await ending(tasks, build(client, False))).delay_s == 7
        assert isinstance(await ending(tasks, build(client, True)), ModelOutage)


@pytest.mark.full
async def test_a_failed_response_is_an_outage(tasks: Tasks, provider: Provider) -> None:
    """The client does not raise for this event, but the OpenAI Agents SDK does."""
    from agents import Agent, OpenAIResponsesModel, RunConfig, Runner

    async def stream() -> None:
        async with openai.AsyncOpenAI(base_url=provider.url) as client:
            agent = Agent("a", model=OpenAIResponsesModel("gpt-5.2", client))
            async for _ in Runner.run_streamed(agent, "", run_config=RunConfig(tracing_disabled=True)).stream_events():
                pass

    response = {"status": "failed", "output": [], "error": {"code": "server_error", "message": "no"}}
    provider.script.append(stream_of({"type": "response.failed", "response": response}))
    assert isinstance(await ending(tasks, stream), ModelOutage)


async def test_calls_beside_a_429_keep_their_replies(tasks: Tasks, provider: Provider) -> None:
    """Otherwise a task that makes more calls at once than the provider admits would never finish."""

    async def handler() -> Any:
        async def ask(text: str) -> Any:
            async with places:
                return await current_context().llm.chat(text)

        places = asyncio.Semaphore(2)
        return await asyncio.gather(*map(ask, "abcd"))

    provider.script.append(failure(429))
    with pytest.raises(ModelOutage):
        await tasks.call(handler, task_id="t")
    assert [each.text for each in await tasks.call(handler, task_id="t")] == list("ABCD")
    refused, *answered = (each["messages"][0]["content"] for each in provider.requests)
    assert refused in ("a", "b"), "the first two calls are sent together"
    assert sorted(answered) == list("abcd")


async def test_a_program_gets_the_error_before_its_task(tasks: Tasks, provider: Provider) -> None:
    """The proxy's block raises an outage only if the program's last call met one."""

    async def handler(calls: int) -> None:
        async with current_context().llm.proxy() as proxy:
            assert [(await post(proxy, CHAT))[0] for _ in range(calls)] == [429, 200][:calls]

    provider.script += [failure(429, retry_after="7"), failure(429)]
    assert (await ending(tasks, partial(handler, 1))).delay_s == 7
    await tasks.call(partial(handler, 2))


@pytest.mark.parametrize("status", [503, 404])
@pytest.mark.parametrize("module", ["agents.crm", "litellm", "shop"])
async def test_an_apps_own_error_is_no_providers(tasks: Tasks, provider: Provider, module: str, status: int) -> None:
    """It does not matter what its package is called, or that a model call has failed before it."""
    crm_error = type("CrmError", (Exception,), {"__module__": module, "status_code": status})

    def look_up() -> None:
        with suppress(openai.APIError):
            with_openai(provider.url, stream=True)
        raise crm_error(f"the CRM returned {status}")

    provider.script.append(stream_of({"error": {"code": 503, "message": "The model is overloaded."}}))
    assert await ending(tasks, look_up) is None


async def test_an_error_with_a_providers_words_is_no_providers(tasks: Tasks, provider: Provider) -> None:
    """The handler has recovered from the provider's error, and its CRM happens to use the same words."""

    def look_up() -> None:
        with suppress(openai.APIError):
            with_openai(provider.url, stream=True)
        raise RuntimeError("the CRM said: Internal server error")

    provider.script.append(stream_of({"error": {"message": "Internal server error"}}))
    assert await ending(tasks, look_up) is None


@pytest.mark.full
@pytest.mark.parametrize(("code", "expected"), [("server_error", ModelOutage), ("invalid_request_error", ModelRefusal)])
async def test_an_error_with_the_status_200_counts(tasks: Tasks, provider: Provider, code: str, expected: type) -> None:
    """These clients would keep only its text."""
    from google import genai
    from langchain_openai import ChatOpenAI

    def with_langchain() -> None:
        ChatOpenAI(model=MODEL, base_url=provider.url, max_retries=0).invoke("hi")

    def with_responses() -> None:
        list(ChatOpenAI(model=MODEL, base_url=provider.url, max_retries=0, use_responses_api=True).stream("hi"))

    def with_gemini() -> None:
        with genai.Client(api_key=KEY, http_options={"base_url": provider.url}) as client:
            list(client.models.generate_content_stream(model="gemini-2.5-flash", contents="hi"))

    error = {"code": code, "message": "try later"}
    failed = {"type": "response.failed", "response": {"status": "failed", "output": [], "error": error}}
    for client, reply in (
        (with_langchain, web.json_response({"error": error})),
        (with_responses, stream_of(failed)),
        (with_responses, stream_of({"type": "error", **error})),
        (with_gemini, stream_of({"error": {"code": 503 if expected is ModelOutage else 400, "message": "try later"}})),
    ):
        provider.script.append(reply)
        found = await ending(tasks, client)
        assert type(found) is expected, client
        assert "try later" in str(found)
