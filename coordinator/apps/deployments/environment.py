"""Combine what is deployed with a machine's own variables and [llm] settings. Pure.

1. A deployed variable replaces the machine's.
2. A release's [llm] replaces the machine's, from its file and its variables, apart from the key.
3. A provider's key is sent only to the address that goes with it where the key comes from.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.common.providers import OPENAI, PROVIDERS, Provider, endpoint_provider
from coordinator.apps.deployments.variables import variables_of_pools
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.environment import LLM_PREFIX
from coordinator.common.config.reader import Reader
from coordinator.common.config.schema import to_table
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError

KEY_OPTIONS = ("api_key", "api_key_file")
"""The part of [llm] that stays on its machine."""


@dataclass(frozen=True)
class AppSettings:
    """The variables and the models of an app, from one place or combined."""

    variables: Mapping[str, str] = field(repr=False)
    llm: LlmSettings

    @property
    def providers(self) -> list[Provider]:
        """The usual providers, and the endpoints."""
        return [*PROVIDERS, *map(endpoint_provider, self.llm.endpoints)]

    def url(self, provider: Provider) -> str:
        """Return where a provider's requests go."""
        configured = self.llm.base_url if provider is OPENAI else ""
        return (configured or self.variables.get(provider.url_variable) or provider.default_url).rstrip("/")

    def key(self, provider: Provider) -> str:
        """Return a provider's key or the path of its file, or "" if there is none."""
        configured = [self.llm.api_key_file, self.llm.api_key] if provider is OPENAI else []
        keys = [*configured, *(self.variables.get(name, "") for name in provider.key_variables)]
        return next(filter(None, keys), "")


def combine(machine: AppSettings, *, variables: Mapping[str, str], llm_json: str) -> AppSettings:
    """Return what an app runs with, given the deployed variables and `Release.llm`. Raises ConfigError."""
    deployed = AppSettings(variables, read_llm(llm_json))
    llm = machine.llm
    if llm_json:
        llm = replace(deployed.llm, api_key=llm.api_key, api_key_file=llm.api_key_file)
    with_deployed_key = [each for each in PROVIDERS if any(name in variables for name in each.key_variables)]
    if OPENAI in with_deployed_key:
        llm = replace(llm, api_key="", api_key_file="")
    # A provider's key may have two names, and the machine's may be the one that its client prefers.
    replaced = {name for provider in with_deployed_key for name in provider.key_variables}
    kept = {name: value for name, value in machine.variables.items() if name not in replaced}
    combined = AppSettings({**kept, **variables}, llm)
    for provider in PROVIDERS:
        _check_endpoint(provider, combined, machine=machine, deployed=deployed)
    return combined


def _check_endpoint(provider: Provider, combined: AppSettings, *, machine: AppSettings, deployed: AppSettings) -> None:
    key = combined.key(provider)
    url = combined.url(provider)
    sources = [place for place in (machine, deployed) if place.key(provider) == key]
    # A provider such as Azure has no default address, so a key that comes without one is not bound to any.
    if not key or any(place.url(provider) in (url, "") for place in sources):
        return
    key_name = provider.key_variables[0]
    url_name = f"llm.base_url or {provider.url_variable}" if provider is OPENAI else provider.url_variable
    if deployed.key(provider):
        problem = f"the deployed {key_name} would be sent to an address that only this machine names, in {url_name}"
        raise ConfigError([f"{problem}; deploy that address too, or remove it from the machine"])
    problem = f"this machine's {key_name} would be sent to another address than it has for it, in {url_name}"
    raise ConfigError([f"{problem}; deploy the key with the address, as with `--env {key_name}`, even an empty one"])


def check_carried_keys(current: Deployment, new: Deployment, *, named: Collection[str]) -> None:
    """Raise ConfigError if a deployed key would follow a change of its provider's address, as in a rollback.

    The variables that the operator has `named` in this deployment are meant for the new address.
    """
    for pool in {"", *(variable.pool for variable in new.variables)}:
        before = _deployed_settings(current, pool)
        after = _deployed_settings(new, pool)
        for provider in after.providers:
            old_urls = {before.url(each) for each in before.providers if each.key_variables == provider.key_variables}
            has_moved = any(old_urls) and after.url(provider) not in old_urls
            carried = [name for name in provider.key_variables if after.variables.get(name) and name not in named]
            if carried and has_moved:
                problem = (
                    f"this changes the address for {provider.name}, but the deployed {carried[0]} is for the old one"
                )
                raise ConfigError(
                    [f"{problem}; deploy the right key with it, as with `--env {carried[0]}`, or an empty one"]
                )


def _deployed_settings(deployment: Deployment, pool: str) -> AppSettings:
    return AppSettings(variables_of_pools(deployment.variables, [pool]), read_llm(deployment.release.llm))


def read_llm_table(config_text: str) -> str:
    """Return a configuration's [llm] as `Release.llm`, or "" if it has none or only a key."""
    table = tomllib.loads(config_text).get("llm")
    if table is None:
        return ""
    deployed = {name: value for name, value in table.items() if name not in KEY_OPTIONS}
    has_only_key = table and not deployed
    return "" if has_only_key else json.dumps(deployed, sort_keys=True)


def read_llm(llm_json: str) -> LlmSettings:
    """Parse `Release.llm`. Raises ConfigError."""
    report = Report("the release")
    llm: LlmSettings = Reader(report).read_table(LlmSettings, json.loads(llm_json or "{}"), ("llm",))
    report.raise_if_invalid()
    return llm


def format_llm(llm: LlmSettings) -> str:
    """Return settings as `Release.llm`."""
    return json.dumps(to_table(replace(llm, api_key="", api_key_file="")), sort_keys=True)


def find_shadowed(machine: AppSettings, *, variables: Mapping[str, str], llm: LlmSettings) -> list[str]:
    """Return the machine's variables that have no effect beside the deployed ones and the [llm] that serves."""
    shadowed = [name for name, value in variables.items() if machine.variables.get(name, value) != value]
    for name in machine.variables:
        if name.upper().startswith(LLM_PREFIX):
            option = name[len(LLM_PREFIX) :].lower().partition("__")[0]
            if option not in KEY_OPTIONS and getattr(machine.llm, option, None) != getattr(llm, option, None):
                shadowed.append(name)
    return sorted(shadowed)
