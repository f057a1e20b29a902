"""ctx.llm against a scripted provider, over real HTTP."""

import asyncio
import sys
import traceback
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pydantic
import pytest
from aiohttp import web
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, InvalidRequest
from tests.integration.worker_agent.sdk.llm.conftest import KEY, Tasks
from tests.support.servers.llm import HI, TOKENS, Provider, app, events, failure
from worker_agent import App, ModelError, PermanentError, current_context
from worker_agent.base import metrics
from worker_agent.common.model_errors import ModelOutage, ModelRefusal, requested_delay_s
from worker_agent.examples.models import OPENAI_MODEL
from worker_agent.testing import AppTester

THINKING = {"reasoning_effort": "high", "max_completion_tokens": 32_768}


def completion(message: dict[str, Any], **fields: Any) -> web.Response:
    """Return a whole reply of Chat Completions."""
    choice = {"index": 0, "message": {"role": "assistant"} | message, "finish_reason": "stop"}
    head = {"id": "r1", "object": "chat.completion", "created": 1, "model": "m"}
    return web.json_response(head | {"choices": [choice]} | fields)


def connect(provider: Provider, application: App = app, **settings: Any) -> AppTester:
    return AppTester(application, ClusterConfig(llm=LlmSettings(base_url=provider.url, **settings)))


@pytest.fixture
async def tester(provider: Provider) -> AsyncIterator[AppTester]:
    async with connect(provider) as running:
        yield running


async def ask(tester: AppTester, user: str = "ann", task_id: str = "", **request: Any) -> Any:
    request = request if "prompt" in request else {"messages": "hi"} | request
    return await tester.run("ask", {"request": request}, user=user, task_id=task_id)


async def test_calls_share_a_connection_and_are_charged_and_measured(tester: AppTester, provider: Provider) -> None:
    metrics.drain()
    assert (await ask(tester, stream=True))["text"] == (await ask(tester, seed=3))["text"] == "HI"
    messages = [{"role": "user", "content": "hi"}]
    assert provider.requests[1] == {"model": OPENAI_MODEL, "messages": messages, "seed": 3, "stream": False} | THINKING
    assert await tester.run("ask_blocking", user="ann") == "AB"
    # Chat has one pool, and completions have another.
    assert (len(provider.connections), provider.authorization) == (2, f"Bearer {KEY}")
    assert tester.tokens_used["ann"] == 4 * TOKENS
    recorded = {name: (total, count) for _, name, total, count in metrics.drain()}
    assert recorded["gpt_tokens_per_min"] == (4 * TOKENS, 4)
    assert recorded["gpt_rate_limit_percent"] == (4 * 75, 4)
    assert 0 < recorded["gpt_first_token_time"][0] < recorded["gpt_thinking_time"][0] < recorded["gpt_response_time"][0]


async def test_the_writing_of_an_unstreamed_reply_is_not_latency(tester: AppTester) -> None:
    """Otherwise many long and healthy calls would look like a provider that throttles."""
    metrics.drain()
    await ask(tester)
    totals = {name: total for _, name, total, _ in metrics.drain()}
    assert totals["gpt_latency"] < totals["gpt_response_time"]


async def test_a_retry_replays_the_reply_for_free(tasks: Tasks) -> None:
    async def call() -> str:
        return (await current_context().llm.chat("hi", stream=True)).text

    assert await tasks.call_and_crash(call) == await tasks.call_and_crash(call)
    assert (tasks.output, tasks.tokens_used["ann"]) == (["H", "I"], TOKENS)


@pytest.mark.parametrize(
    ("settings", "request_", "effort", "limit"),
    [
        ({}, {"model": "o3"}, "high", 32_768),
        ({}, {"reasoning_effort": "low"}, "low", 32_768),
        ({}, {"reasoning_effort": None}, "", 32_768),
        ({}, {"temperature": 0}, "none", 4_096),
        ({}, {"max_tokens": 50}, "none", 50),
        ({"model": "gpt-4o"}, {}, "", 4_096),
        ({"model": "qwen3:8b", "effort": "low"}, {}, "low", 32_768),
        ({"effort": "low", "reply_tokens_max": 9}, {"model": "gpt-4o"}, "", 9),
        ({"effort": ""}, {}, "", 32_768),
    ],
)
async def test_a_model_thinks_hard_where_it_can(
    provider: Provider, settings: dict[str, Any], request_: dict[str, Any], effort: str, limit: int
) -> None:
    """The default effort goes only to requests that accept it, and the token limit leaves room for it."""
    async with connect(provider, **settings) as tester:
        await ask(tester, **request_)
    [sent] = provider.requests
    assert sent.get("reasoning_effort", "") == effort
    assert sent.get("max_tokens", sent.get("max_completion_tokens")) == limit


async def test_a_reply_that_is_all_thinking_is_an_error(tasks: Tasks, provider: Provider) -> None:
    """An empty reply that the token limit has cut short is charged, and fails the task with advice."""
    provider.script.append(events({"reasoning_content": "hm"}, finish_reason="length"))
    with pytest.raises(ModelRefusal, match="32,768 tokens on thinking"):
        await tasks.call(lambda: current_context().llm.chat("hi", stream=True))
    assert tasks.tokens_used["ann"] == TOKENS


async def test_caching_is_opt_in_and_per_user_and_request(tester: AppTester, provider: Provider) -> None:
    replies = await asyncio.gather(*(ask(tester, cache_ttl_s=600) for _ in range(5)))
    assert sum(reply["is_cached"] for reply in replies) == 4
    await ask(tester, cache_ttl_s=600, stream=True)
    assert (tester.output, tester.tokens_used["ann"], len(provider.requests)) == (["HI"], TOKENS, 1)
    assert not (await ask(tester))["is_cached"]
    assert not (await ask(tester, "bob", cache_ttl_s=600))["is_cached"]
    assert not (await ask(tester, cache_ttl_s=600, model="other"))["is_cached"]


@pytest.mark.parametrize(("user", "cache_ttl_s"), [("", 600), ("ann", 1e9)])
async def test_caching_errors_name_the_argument(tester: AppTester, user: str, cache_ttl_s: float) -> None:
    with pytest.raises(InvalidRequest, match="cache_ttl_s"):
        await ask(tester, user, cache_ttl_s=cache_ttl_s)


async def test_a_call_beyond_the_budget_waits_for_the_open_ones(tester: AppTester, provider: Provider) -> None:
    """Throttling the task at once would abandon their replies."""
    tester.token_budgets["ann"] = 200  # Two reservations at a time.
    assert await tester.run("ask_all", {"questions": list("abc")}, user="ann", task_id="t") == list("ABC")
    assert len(provider.requests) == 3


async def test_streamed_tool_calls_are_assembled(tester: AppTester, provider: Provider) -> None:
    fragments = [
        {"index": 0, "id": "a", "type": "function", "function": {"name": "look"}},
        {"index": 0, "function": {"arguments": '{"x":'}},
        {"index": 0, "function": {"arguments": "1}"}},
    ]
    provider.script.append(events({"reasoning_content": "hm"}, *({"tool_calls": [each]} for each in fragments)))
    expected = {"id": "a", "type": "function", "function": {"name": "look", "arguments": '{"x":1}'}}
    assert ((await ask(tester, stream=True))["tool_calls"], tester.output) == ([expected], [])


class City(pydantic.BaseModel):
    name: str


async def test_a_response_format_is_validated_before_it_is_stored(tasks: Tasks, provider: Provider) -> None:
    def call() -> Any:
        return current_context().llm.chat("hi", response_format=City)

    with pytest.raises(ModelError, match="not a valid City"):
        await tasks.call(call, task_id="t")
    provider.script.append(completion({"content": '{"name": "Oslo"}'}))
    assert [(await tasks.call_and_crash(call)).parsed for _ in range(2)] == 2 * [City(name="Oslo")]
    assert [each["response_format"]["json_schema"]["schema"]["required"] for each in provider.requests] == 4 * [
        ["name"]
    ]


@pytest.mark.parametrize("stream", [False, True])
async def test_a_compatible_server_gets_its_reasoning_back(tasks: Tasks, provider: Provider, stream: bool) -> None:
    call = {"index": 0, "id": "a", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    message = {"role": "assistant", "content": "x", "reasoning_content": "hm", "tool_calls": [call]}
    provider.script.append(events(message) if stream else completion(message))

    async def loop() -> str:
        llm = current_context().llm
        reply = await llm.chat([HI], stream=stream, model="qwen")
        await llm.chat([HI, reply.message, {"role": "tool", "tool_call_id": "a", "content": "seen"}], model="qwen")
        return reply.reasoning

    assert await tasks.call(loop) == "hm"
    assert provider.requests[1]["messages"][1]["reasoning_content"] == "hm"


async def test_a_models_refusal_is_text_only_for_a_reader(tester: AppTester, provider: Provider) -> None:
    message = {"refusal": "I cannot help with that."}
    provider.script += [events(message), completion(message)]
    reply = await ask(tester, stream=True)
    assert (reply["text"], reply["finish_reason"]) == (message["refusal"], "content_filter")
    assert tester.output == [reply["text"]]
    with pytest.raises(ModelRefusal, match="declined"):
        await ask(tester)


@pytest.mark.parametrize("model", ["qwen3", "ollama:qwen3"])
async def test_parallel_calls_with_one_index_stay_apart(
    tester: AppTester, provider: Provider, monkeypatch: pytest.MonkeyPatch, model: str
) -> None:
    """A new id starts a new call."""
    monkeypatch.setenv("OLLAMA_BASE_URL", provider.url.removesuffix("/v1"))
    calls = [{"id": each, "type": "function", "function": {"name": "lookup", "arguments": "{}"}} for each in "ab"]
    provider.script.append(events(*({"tool_calls": [{"index": 0, **each}]} for each in calls)))
    assert (await ask(tester, stream=True, model=model))["tool_calls"] == calls
    assert "lookuplookup" not in tester.model_calls[0].reply


@pytest.fixture
async def pairs(provider: Provider, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AppTester]:
    """Return a tester that sends a batch exactly when it has two prompts."""
    monkeypatch.setattr("worker_agent.runtime.llm.completions.BATCH_WAIT_S", 600)
    async with connect(provider, batch_size=2) as running:
        yield running


async def test_prompts_with_equal_parameters_share_a_request(pairs: AppTester, provider: Provider) -> None:
    replies = await asyncio.gather(*(ask(pairs, each, prompt=each, seed=ord(each) % 2) for each in "abcd"))
    assert [reply["text"] for reply in replies] == list("ABCD")
    assert sorted(request["prompt"] for request in provider.requests) == [["a", "c"], ["b", "d"]]
    assert pairs.tokens_used == dict.fromkeys("abcd", 2)


async def test_a_bad_prompt_does_not_fail_its_batch(pairs: AppTester) -> None:
    bad = asyncio.create_task(ask(pairs, "bob", prompt="bad"))
    assert (await ask(pairs, prompt="good"))["text"] == "GOOD"
    with pytest.raises(PermanentError):
        await bad
    assert pairs.tokens_used == {"ann": TOKENS, "bob": 0}


async def test_batching_stops_if_the_endpoint_refuses_lists(pairs: AppTester, provider: Provider) -> None:
    provider.script.append(failure(400))
    for _ in range(2):
        await asyncio.gather(ask(pairs, prompt="a"), ask(pairs, prompt="a"))
    assert [request["prompt"] for request in provider.requests] == [["a", "a"], *"aaaa"]


@pytest.mark.parametrize(
    ("status", "message", "retry_after", "expected"),
    [
        (400, KEY, "", ModelRefusal),
        (401, KEY[:6], "", ModelOutage),
        (403, KEY[:6], "5", ModelRefusal),
        (404, KEY, "", ModelRefusal),
        (408, KEY, "", ModelOutage),
        (429, KEY, "", ModelOutage),
        (429, "Request too large for gpt-5.2", "", ModelRefusal),
        (402, KEY, "", ModelOutage),
        (400, "Your credit balance is too low", "", ModelOutage),
        (400, "You have reached your specified API usage limits.", "", ModelOutage),
        (400, "You have reached your specified workspace API usage limits.", "", ModelOutage),
        (400, "Invalid value: Your credit balance is too low", "", ModelRefusal),
        (503, KEY, "5", ModelOutage),
    ],
)
async def test_a_refusal_costs_nothing_and_hides_the_key(
    tester: AppTester, provider: Provider, status: int, message: str, retry_after: str, expected: type[BaseException]
) -> None:
    provider.script.append(failure(status, message, retry_after))
    with pytest.raises(expected, match=f"HTTP {status}") as raised:
        await ask(tester)
    assert KEY[:6] not in "".join(traceback.format_exception(raised.value))
    assert (tester.tokens_used["ann"], len(provider.requests)) == (0, 1)


async def test_exhausted_credit_is_named(tester: AppTester, provider: Provider) -> None:
    provider.script.append(failure(429, "insufficient_quota of org-secret", "200"))
    with pytest.raises(ModelOutage) as raised:
        await ask(tester)
    fault = raised.value.fault
    assert fault == "the model endpoint at 127.0.0.1 returned HTTP 429; the account has no credit or quota left"
    assert (await ask(tester))["text"] == "HI"


@pytest.mark.parametrize(("total", "output"), [(3_100, 2_100), (1_100, 100), (5, 100), (10**12, 100)])
async def test_reasoning_that_only_the_total_counts_is_charged_as_output(
    tester: AppTester, provider: Provider, total: int | None, output: int
) -> None:
    usage = {"prompt_tokens": 1_000, "completion_tokens": 100, "total_tokens": total}
    provider.script.append(completion({"content": "a"}, usage=usage))
    assert ((await ask(tester))["completion_tokens"], tester.tokens_used["ann"]) == (output, 1_000 + output)


@pytest.mark.parametrize(
    ("value", "delay_s"),
    [("2.5", 2.5), ("Thu, 01 Jan 1970 00:00:17 GMT", 7), ("7200", 7200), ("nan", 0), ("-1", 0), ("soon", 0)],
)
def test_retry_after(value: str, delay_s: float) -> None:
    assert requested_delay_s({"retry-after": value}, now_unix_s=10) == delay_s


async def test_a_broken_stream_is_charged_but_not_stored(tester: AppTester, provider: Provider) -> None:
    provider.script.append(events({"content": "word" * 100}, finish_reason=""))
    with pytest.raises(ModelError, match="before the reply was complete"):
        await ask(tester, task_id="t", stream=True, cache_ttl_s=600)
    assert 100 < tester.tokens_used["ann"] < 120
    assert (await ask(tester, task_id="t", stream=True, cache_ttl_s=600))["text"] == "HI"


async def test_a_fallback_retracts_the_text_of_the_failed_call(provider: Provider) -> None:
    fallback = App()

    @fallback.task
    async def talk() -> None:
        try:
            await current_context().llm.chat("hi", stream=True)
        except ModelError:
            await current_context().llm.chat("hi", stream=True, model="other")

    provider.script.append(events({"content": "half"}, finish_reason=""))
    async with connect(provider, fallback) as tester:
        await tester.run("talk", user="ann")
    assert "".join(tester.output) == "HI"


async def test_broken_off_reasoning_is_charged(tester: AppTester, provider: Provider) -> None:
    provider.script.append(events({"reasoning_content": "word" * 100}, finish_reason=""))
    with pytest.raises(ModelError):
        await ask(tester, stream=True)
    assert [(call.usage.output_tokens, call.usage.is_estimate) for call in tester.model_calls] == [(100, True)]


async def test_each_call_is_recorded_once_however_it_ends(tester: AppTester, provider: Provider) -> None:
    provider.script.append(failure(500))
    with pytest.raises(ModelError):
        await ask(tester, task_id="t", cache_ttl_s=600)
    for task_id in ("t", "other"):
        await ask(tester, task_id=task_id, cache_ttl_s=600)
    failed, answered, cached = tester.model_calls
    assert ("HTTP 500" in failed.error, failed.usage.cost_usd, failed.prompt[0].text) == (True, 0, "hi")
    assert answered.reply == "HI"
    assert answered.usage.cost_usd == pytest.approx((30 * 1 + 12 * 5) / 1e6)
    assert (cached.reply, cached.usage.cost_usd, cached.is_cached) == ("HI", 0, True)


async def test_a_call_is_a_span(tester: AppTester, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    (tracing := TracerProvider()).add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
    monkeypatch.setattr(trace, "get_tracer", tracing.get_tracer)
    usage = {"prompt_tokens": 30, "completion_tokens": 12, "prompt_tokens_details": {"cached_tokens": 20}}
    provider.script.append(completion({"content": "x"}, model="gpt-5.2-x", usage=usage | {"total_tokens": 42}))
    await ask(tester, temperature=0.5)
    call, task, *_ = exporter.get_finished_spans()
    assert (call.name, call.kind, call.parent) == (f"chat {OPENAI_MODEL}", trace.SpanKind.CLIENT, task.context)
    assert {key[7:]: value for key, value in (call.attributes or {}).items() if key.startswith("gen_ai.")} == {
        "operation.name": "chat",
        "provider.name": "openai",
        "request.model": OPENAI_MODEL,
        "request.max_tokens": 4_096,
        "request.temperature": 0.5,
        "response.id": "r1",
        "response.model": "gpt-5.2-x",
        "response.finish_reasons": ("stop",),
        "usage.input_tokens": 30,
        "usage.cache_read.input_tokens": 20,
        "usage.output_tokens": 12,
    }


@pytest.mark.filterwarnings("ignore::pydantic_ai.UsageExtractionFailedWarning")
async def test_invalid_responses(tester: AppTester, provider: Provider) -> None:
    for response in (web.Response(text="<html>"), web.json_response({"choices": []}), web.json_response(text="{")):
        provider.script.append(response)
        with pytest.raises(ModelError, match="invalid response"):
            await ask(tester)
    usage = {"prompt_tokens": -5, "completion_tokens": 1, "total_tokens": 1}
    provider.script.append(completion({"content": "x"}, usage=usage))
    assert (await ask(tester))["prompt_tokens"] > 0


async def test_a_timeout_is_charged_for_its_prompt_but_an_unreachable_endpoint_is_not(provider: Provider) -> None:
    provider.is_open.clear()
    for endpoint in (provider, Provider()):
        async with connect(endpoint, timeout_s=0.3) as tester:
            with pytest.raises(ModelError, match=r"127\.0\.0\.1 (failed|is unreachable)"):
                await ask(tester)
            assert bool(tester.tokens_used["ann"]) == (endpoint is provider)


async def test_bad_input_sends_and_charges_nothing(tester: AppTester, provider: Provider) -> None:
    requests: list[dict[str, Any]] = [
        *({"messages": value} for value in ([], ["hi"], {"role": "user"}, None)),
        *({"max_tokens": value} for value in (0, -1, "9", None)),
        *({"cache_ttl_s": value} for value in (-1, "1")),
        {"prompt_tokens_max": 1},
        {"n": 2},
        *({"extra_body": value} for value in ("x", {"n": 2}, {"stream": True}, {"messages": ""}, {"max_tokens": -1})),
        *({name: "x"} for name in ("timeout", "api_key", "base_url", "extra_headers", "extra_query")),
        {"prompt": ["a"]},
        {"prompt": "a", "stream": True},
    ]
    for request in requests:
        with pytest.raises(InvalidRequest):
            await ask(tester, **request)
    assert (provider.requests, tester.tokens_used["ann"]) == ([], 0)


async def test_extra_body_is_merged_into_the_request(tester: AppTester, provider: Provider) -> None:
    await ask(tester, model="qwen3", top_k=3, max_tokens=5)
    await ask(tester, model="qwen3", extra_body={"top_k": 3, "max_tokens": 5})
    assert provider.requests[0] == provider.requests[1]


async def test_the_key_file_can_be_rotated(provider: Provider, tmp_path: Path) -> None:
    async with connect(provider, api_key_file=str(tmp_path / "key")) as tester:
        with pytest.raises(ConfigError, match="cannot read"):
            await ask(tester)
        for key in ("old", "new"):
            (tmp_path / "key").write_text(f"{key}\n")
            await ask(tester)
            assert provider.authorization == f"Bearer {key}"


async def test_a_missing_extra_gives_the_install_command(tester: AppTester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "worker_agent.runtime.llm.library.openai", raising=False)
    monkeypatch.setitem(sys.modules, "pydantic_ai.models.openai", None)
    with pytest.raises(ConfigError, match=r"^ctx.llm needs .*fleet-coordinator\[llm\]"):
        await ask(tester)
