"""A trial calls a model only if its name, its key or its address has changed."""

from dataclasses import replace

import pytest

from coordinator.common.config.sdk import LlmSettings
from worker_agent.common.protocol.commands import CallChangedModels
from worker_agent.runtime.llm.trial import find_changed_models, is_chosen

LLM = LlmSettings(model="gpt", fallback=("anthropic:claude",))
KEYS = {"OPENAI_API_KEY": "one", "ANTHROPIC_API_KEY": "two"}


@pytest.mark.parametrize(
    ("previous_llm", "previous_variables", "expected"),
    [
        (replace(LLM, timeout_s=1), {"GREETING": "hi"}, []),
        (replace(LLM, model="other"), {}, ["gpt"]),
        (replace(LLM, base_url="http://proxy/v1"), {}, ["gpt"]),
        (replace(LLM, api_key="other"), {}, ["gpt"]),
        (replace(LLM, fallback=()), {}, ["anthropic:claude"]),
        (LlmSettings(model="anthropic:claude", fallback=("gpt",)), {}, ["gpt"]),
        (LLM, {"OPENAI_API_KEY": ""}, ["gpt"]),
        (LLM, {"ANTHROPIC_API_KEY": "other"}, ["anthropic:claude"]),
        (LLM, {"ANTHROPIC_BASE_URL": "http://proxy"}, ["anthropic:claude"]),
    ],
)
def test_each_change_selects_its_model(
    previous_llm: LlmSettings, previous_variables: dict[str, str], expected: list[str]
) -> None:
    """Fallbacks count too."""
    command = CallChangedModels(previous_llm=previous_llm, previous_variables=previous_variables, serves_all_pools=True)
    assert find_changed_models(LLM, command, KEYS) == expected


@pytest.mark.parametrize(("llm", "expected"), [(LlmSettings(), []), (LlmSettings(model="groq:a"), ["groq:a"])])
def test_any_variable_may_be_the_key_of_another_provider(llm: LlmSettings, expected: list[str]) -> None:
    """An app without a model calls none."""
    command = CallChangedModels(previous_llm=llm, previous_variables={"GROQ_API_KEY": "old"}, serves_all_pools=True)
    assert find_changed_models(llm, command, {}) == expected


def test_a_return_to_the_default_model_is_a_change_even_without_its_key() -> None:
    """The operator may have dropped the line by mistake."""
    command = CallChangedModels(previous_llm=LlmSettings(model="groq:a"), previous_variables={}, serves_all_pools=True)
    assert find_changed_models(LlmSettings(), command, {}) == [LlmSettings().model]


@pytest.mark.parametrize(
    ("llm", "is_named", "expected"),
    [
        (LlmSettings(), False, False),
        (LlmSettings(), True, True),
        (LlmSettings(base_url="http://proxy/v1"), False, True),
        (LlmSettings(model="other", fallback=(LlmSettings().model,)), False, True),
    ],
)
def test_the_default_model_must_exist_if_the_operator_chose_it(
    llm: LlmSettings, is_named: bool, expected: bool
) -> None:
    """Otherwise the app may never call it."""
    command = CallChangedModels(previous_llm=LLM, previous_variables={}, serves_all_pools=True, is_model_named=is_named)
    assert is_chosen(LlmSettings().model, llm, command) == expected
