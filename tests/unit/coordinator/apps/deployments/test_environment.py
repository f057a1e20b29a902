"""How deployed variables and settings combine with a machine's."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.apps.common.providers import GOOGLE, OPENAI
from coordinator.apps.deployments.environment import (
    AppSettings,
    check_carried_keys,
    combine,
    find_shadowed,
    format_llm,
    read_llm,
)
from coordinator.apps.deployments.variables import check_variables, variables_of_pools
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError, InvalidRequest

URL = "https://models.example/v1"
WITH_URL = json.dumps({"base_url": URL})


def test_a_deployed_key_replaces_the_machines_under_any_of_its_names() -> None:
    """Otherwise the old key would go on serving."""
    machine = AppSettings({"GEMINI_API_KEY": "old"}, LlmSettings(api_key="old"))
    combined = combine(machine, variables={"OPENAI_API_KEY": "new", "GOOGLE_API_KEY": "new"}, llm_json="")
    assert combined.key(OPENAI) == combined.key(GOOGLE) == "new"


def test_a_machines_key_goes_only_to_the_machines_address() -> None:
    """On `serve`, the release has the address from the machine's own file, which is fine."""
    variables = {"OPENAI_API_KEY": "own"}
    combine(AppSettings(variables, LlmSettings(base_url=URL)), variables={}, llm_json=WITH_URL)
    machine = AppSettings(variables, LlmSettings())
    with pytest.raises(ConfigError, match="this machine's OPENAI_API_KEY"):
        combine(machine, variables={}, llm_json=WITH_URL)
    assert not combine(machine, variables={"OPENAI_API_KEY": ""}, llm_json=WITH_URL).key(OPENAI)


def test_a_deployed_key_goes_only_to_the_deployed_address() -> None:
    """One machine may still name a former proxy."""
    machine = AppSettings({"ANTHROPIC_BASE_URL": URL}, LlmSettings())
    with pytest.raises(ConfigError, match="the deployed ANTHROPIC_API_KEY"):
        combine(machine, variables={"ANTHROPIC_API_KEY": "new"}, llm_json="")
    combine(machine, variables={"ANTHROPIC_API_KEY": "new", "ANTHROPIC_BASE_URL": URL}, llm_json="")


def test_all_of_llm_but_the_key_comes_from_the_release() -> None:
    """A machine's variable that would have changed it is reported like any other."""
    variables = {"CLUSTER__LLM__MODEL": "own", "CLUSTER__LLM__BATCH_SIZE": "2", "CLUSTER__LLM__API_KEY": "key"}
    machine = AppSettings(variables, LlmSettings(model="own", batch_size=2, api_key="key", timeout_s=1))
    combined = combine(machine, variables={}, llm_json=json.dumps({"batch_size": 2}))
    assert combined.llm == LlmSettings(batch_size=2, api_key="key")
    assert find_shadowed(machine, variables={}, llm=combined.llm) == ["CLUSTER__LLM__MODEL"]


def test_a_workers_settings_become_a_release_without_their_key() -> None:
    """Nested tables survive."""
    llm = read_llm(json.dumps({"base_url": URL, "fallback": ["gpu:a"], "endpoints": {"gpu": {"base_url": URL}}}))
    assert read_llm(format_llm(replace(llm, api_key="secret"))) == llm
    assert format_llm(LlmSettings()) == "{}"


def test_pools_on_one_instance_cannot_have_different_values() -> None:
    """One of them would silently get the other's."""
    variables = [AppVariable(name="KEY", value="app"), AppVariable(name="KEY", pool="voice", value="own")]
    assert variables_of_pools(variables, ["voice"]) == {"KEY": "own"}
    assert variables_of_pools(variables, ["chat"]) == {"KEY": "app"}
    with pytest.raises(ConfigError, match="pools chat and voice need different values of KEY"):
        variables_of_pools(variables, ["chat", "voice"])


def test_a_machines_setting_cannot_be_deployed() -> None:
    """Overrides of the configuration ignore case."""
    with pytest.raises(InvalidRequest, match="configures a machine"):
        check_variables([AppVariable(name="cluster__worker__confine", value="false")])


def test_a_rollback_does_not_take_a_key_to_the_former_provider() -> None:
    """The address is rolled back, but variables never are."""
    variables = [AppVariable(name="OPENAI_API_KEY", value="for the new address")]
    current = Deployment(release=Release(llm=WITH_URL), variables=variables)
    with pytest.raises(ConfigError, match="--env OPENAI_API_KEY"):
        check_carried_keys(current, Deployment(variables=variables), named=[])
    check_carried_keys(current, Deployment(variables=variables), named=["OPENAI_API_KEY"])
    check_carried_keys(current, current, named=[])


def test_a_key_without_an_address_goes_to_the_machines_azure_resource() -> None:
    """Once it has an address, it goes to no other."""
    machine = AppSettings({"AZURE_OPENAI_ENDPOINT": URL, "AZURE_OPENAI_API_KEY": "own"}, LlmSettings())
    combine(machine, variables={"AZURE_OPENAI_API_KEY": "new"}, llm_json="")
    with pytest.raises(ConfigError, match="this machine's AZURE_OPENAI_API_KEY"):
        combine(machine, variables={"AZURE_OPENAI_ENDPOINT": "https://other"}, llm_json="")


def test_a_deployed_key_does_not_follow_its_endpoint_to_another_address() -> None:
    """The same address is accepted."""

    def deployed_at(url: str) -> Deployment:
        llm = json.dumps({"endpoints": {"gpu": {"base_url": url, "api_key_variable": "GPU_KEY"}}})
        return Deployment(release=Release(llm=llm), variables=[AppVariable(name="GPU_KEY", value="secret")])

    check_carried_keys(deployed_at(URL), deployed_at(URL), named=[])
    with pytest.raises(ConfigError, match="--env GPU_KEY"):
        check_carried_keys(deployed_at(URL), deployed_at("https://other"), named=[])
