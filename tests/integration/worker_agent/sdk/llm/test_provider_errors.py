"""The errors that real providers send mean the same in a status and in a stream, and cost nothing."""

from dataclasses import replace
from typing import Any

import openai
import pytest

from tests.integration.worker_agent.sdk.integrations.test_half_a_tool_call import (
    with_langgraph,
    with_openai_agents,
    with_pydantic_ai,
)
from tests.integration.worker_agent.sdk.llm.test_accounts import ask_agent, ask_llm, model  # noqa: F401
from tests.integration.worker_agent.sdk.llm.test_providers import (
    BEDROCK,
    CHAT,
    CLAUDE,
    GEMINI,
    HI,
    OPENROUTER,
    RESPONSES,
    running,
)
from worker_agent import Context
from worker_agent.common.model_errors import ModelOutage, ModelRefusal
from worker_agent.runtime.llm.outages import classify, find_outage
from worker_agent.testing import HttpError, ModelReply

NO_CREDIT = HttpError(429, "You exceeded your current quota.", code="insufficient_quota", in_stream=True)
RATE_LIMIT = HttpError(429, "Rate limit reached on tokens per min (TPM).", retry_after_s=2.5, in_stream=True)
TOO_LARGE = HttpError(429, "Request too large on tokens per min (TPM): Limit 30000, Requested 41000.", in_stream=True)


@pytest.fixture
def fail(request: pytest.FixtureRequest) -> Any:
    """Return a function that runs a handler against an error, checks that it is free, and returns its meaning."""
    stand_in = request.getfixturevalue("model")

    async def run(handler: Any, error: HttpError, name: str = RESPONSES) -> Any:
        stand_in.script.clear()
        stand_in.script += [error] * 3  # Some clients retry.
        async with running(handler, model=name) as tester:
            with pytest.raises(Exception) as raised:  # noqa: PT011
                await tester.run("task", user="ann")
        assert tester.model_calls
        assert not any(call.usage.tokens or call.usage.cost_usd for call in tester.model_calls)
        return find_outage(raised.value) or classify(raised.value)

    return run


def refund(cents: int) -> str:
    """Pay money back."""
    return "refunded"


@pytest.mark.parametrize(
    "handler",
    [
        ask_llm,
        ask_agent,
        *(
            pytest.param(lambda ctx, run=run: run(ctx, refund, "responses"), id=run.__name__, marks=pytest.mark.full)
            for run in (with_openai_agents, with_pydantic_ai)
        ),
    ],
)
async def test_openais_errors_in_a_stream(fail: Any, handler: Any) -> None:
    """An empty account, a rate limit and a request that can never fit are told apart after the status 200."""
    assert "no credit" in (await fail(handler, NO_CREDIT)).fault
    limited = await fail(handler, RATE_LIMIT)
    assert (type(limited), limited.is_rate_limit, limited.delay_s) == (ModelOutage, True, 2.5)
    assert isinstance(await fail(handler, TOO_LARGE), ModelRefusal)


@pytest.mark.full
async def test_a_graph_waits_out_errors_in_a_stream(request: pytest.FixtureRequest) -> None:
    """Its model call is only a part of a node, so the call itself is sent again."""
    request.getfixturevalue("model").script += [NO_CREDIT, RATE_LIMIT, "Hello."]
    async with running(lambda ctx: with_langgraph(ctx, refund, "responses")) as tester:
        await tester.run("task", user="ann")
    assert [bool(call.usage.tokens) for call in tester.model_calls] == [False, False, True]


async def test_a_programs_errors(fail: Any) -> None:
    """The proxy charges nothing for an error in a stream, and passes on the reason of a 403."""

    async def handler(ctx: Context) -> None:
        async with (
            ctx.llm.proxy(models=[CHAT]) as proxy,
            openai.AsyncOpenAI(base_url=proxy.base_url, api_key=proxy.api_key, max_retries=0) as client,
        ):
            async for _ in await client.chat.completions.create(model=CHAT, messages=[HI], stream=True):
                pass

    assert "no credit" in (await fail(handler, NO_CREDIT, CHAT)).fault
    assert "not in your country" in str(await fail(handler, HttpError(403, "It is not in your country."), CHAT))


@pytest.mark.parametrize("name", [CHAT, CLAUDE, GEMINI, BEDROCK])
async def test_every_apis_rate_limit_in_a_stream(fail: Any, name: str) -> None:
    """It is free even if the stream has opened with a count of the prompt."""
    limited = await fail(ask_llm, RATE_LIMIT, name)
    assert (limited.is_rate_limit, limited.delay_s, limited.is_unanswered) == (True, 2.5, True)


@pytest.mark.parametrize("name", [RESPONSES, CLAUDE, BEDROCK])
async def test_an_error_after_output_is_charged(request: pytest.FixtureRequest, name: str) -> None:
    """The provider has worked on the request, and the caller has seen some of the reply."""
    request.getfixturevalue("model").script.append(ModelReply("One two three four", fault="error_event"))
    async with running(ask_llm, model=name) as tester:
        with pytest.raises(ModelOutage) as raised:
            await tester.run("task", user="ann")
    assert tester.model_calls[0].usage.output_tokens
    assert not raised.value.is_unanswered


@pytest.mark.parametrize(
    ("name", "error"),
    [
        (RESPONSES, HttpError(429, code="credit_balance_exhausted")),
        (CLAUDE, HttpError(429, code="enforced_spend_limit_reached")),
        (GEMINI, HttpError(429, "Quota exceeded. " * 50, code="GenerateRequestsPerDayPerProjectPerModel-FreeTier")),
        (BEDROCK, HttpError(400, code="ServiceQuotaExceededException")),
    ],
)
async def test_a_spent_quota_is_no_rate_limit(fail: Any, name: str, error: HttpError) -> None:
    """The alert names it, so that the operator does not wait for it to pass."""
    spent = await fail(ask_llm, error, name)
    assert (type(spent), spent.is_rate_limit, "no credit or quota" in spent.fault) == (ModelOutage, False, True)


@pytest.mark.parametrize("handler", [ask_llm, ask_agent])
async def test_a_flagged_prompt_is_not_an_unavailable_model(fail: Any, handler: Any) -> None:
    """Only Pydantic AI knows that this 403 of OpenRouter is about the prompt."""
    flagged = HttpError(403, "Your input was flagged.", code="harassment")
    assert not (await fail(handler, flagged, OPENROUTER)).is_model_unavailable


async def test_gemini_names_its_delay_in_the_body(fail: Any) -> None:
    """A quota for each minute is a rate limit."""
    error = HttpError(429, retry_after_s=14, code="GenerateRequestsPerMinutePerProjectPerModel-FreeTier")
    limited = await fail(ask_llm, error, GEMINI)
    assert (limited.is_rate_limit, limited.delay_s) == (True, 14)


async def test_a_403_keeps_its_reason(fail: Any) -> None:
    """The task shows the reason. Alerts do not, because it may quote the prompt."""
    error = HttpError(403, "Project does not have access to this model.")
    for name in RESPONSES, BEDROCK:
        refusal = await fail(ask_llm, error, name)
        assert error.message in str(refusal)
        assert "API key" not in str(refusal)
        assert "Project" not in refusal.fault
    assert isinstance(await fail(ask_llm, replace(error, code="MPAgreementBeingCreated"), BEDROCK), ModelOutage)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        (BEDROCK, "The model returned the following errors: Input Tokens Exceeded: Number of input tokens exceeds"),
        (CHAT, "Please reduce the length of the messages or completion."),
    ],
)
async def test_other_words_for_too_long(fail: Any, name: str, message: str) -> None:
    """Bedrock's and Groq's refusals let the caller shorten the prompt."""
    assert (await fail(ask_llm, HttpError(400, message), name)).is_too_long
