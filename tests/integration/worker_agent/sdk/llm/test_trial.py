"""A trial's call to a changed model, through each provider's real client."""

import pytest

from coordinator.common.config.sdk import LlmSettings
from worker_agent.common.protocol.commands import CallChangedModels, ModelVerdict
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.runtime.llm.trial import call_changed_models
from worker_agent.testing import HttpError, StandInModel

pytestmark = pytest.mark.usefixtures("small_trust_store")

each_api = pytest.mark.parametrize(
    "model",
    [
        "own",
        f"openai:{OPENAI_MODEL}",
        f"anthropic:{ANTHROPIC_MODEL}",
        f"google:{GOOGLE_MODEL}",
        f"bedrock:global.anthropic.{ANTHROPIC_MODEL}",
    ],
)


async def verdict_of(
    model: str, provider: StandInModel, *, serves_all_pools: bool = True, **variables: str
) -> ModelVerdict:
    command = CallChangedModels(
        previous_llm=LlmSettings(model="earlier"), previous_variables={}, serves_all_pools=serves_all_pools
    )
    with provider, pytest.MonkeyPatch.context() as patch:
        for name, value in (provider.environment | variables).items():
            patch.setenv(name, value)
        (verdict,) = await call_changed_models(LlmSettings(model=model), command)
    return verdict


@each_api
async def test_a_reply_that_is_cut_off_proves_a_model(model: str) -> None:
    """A reasoning model uses up the short limit."""
    assert await verdict_of(model, StandInModel(["word " * 100])) == ModelVerdict(model=model)


@each_api
@pytest.mark.parametrize("status", [400, 401, 403, 404, 422, 429, 503])
async def test_only_a_rejected_key_or_name_stops_a_deployment(model: str, status: int) -> None:
    """Anything else warns, after one request."""
    provider = StandInModel(default=HttpError(status))
    verdict = await verdict_of(model, provider)
    assert str(status) in verdict.problem
    assert verdict.is_rejected == (status in (401, 403, 404))
    assert len(provider.requests) == 1


@each_api
async def test_a_mistyped_key_is_rejected_and_not_shown(model: str) -> None:
    """Gemini answers it with 400."""
    names = ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "GEMINI_API_KEY", "AWS_BEARER_TOKEN_BEDROCK")
    verdict = await verdict_of(
        model, StandInModel(api_key="right"), serves_all_pools=True, **dict.fromkeys(names, "hush")
    )
    assert verdict.is_rejected, verdict
    assert "hush" not in verdict.problem


async def test_a_mistyped_provider_is_rejected() -> None:
    """No request is needed to tell."""
    verdict = await verdict_of("antropic:claude", StandInModel(), OPENAI_BASE_URL="")
    assert verdict.is_rejected


async def test_what_the_app_may_not_need_only_warns() -> None:
    """That is the default model, a key that another pool may have, and a server that is down."""
    for verdict in (
        await verdict_of(LlmSettings().model, StandInModel([HttpError(404)])),
        await verdict_of("own", StandInModel(api_key="right"), serves_all_pools=False, OPENAI_API_KEY=""),
        await verdict_of("own", StandInModel(), OPENAI_BASE_URL="http://127.0.0.1:1/v1"),
    ):
        assert verdict.problem
        assert not verdict.is_rejected
