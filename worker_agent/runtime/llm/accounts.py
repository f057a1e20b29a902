"""Find the API, the address and the key that a model's name stands for."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from urllib.parse import urlsplit

from coordinator.apps.common.providers import (
    ANTHROPIC,
    AZURE,
    BEDROCK,
    GOOGLE,
    OLLAMA,
    OPENAI,
    OPENROUTER,
    VERTEX,
    Provider,
    endpoint_provider,
)
from coordinator.common.config.environment import REPLACED_URL_VARIABLE, STAND_IN_URL_VARIABLE
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import ConfigError

NO_KEY = "no-key"
"""The placeholder API key of an account without one, as at a private server. The providers' clients require a key."""


class Api(Enum):
    """A chat protocol. The value is the model name prefix that selects it at the provider that defined it."""

    RESPONSES = "openai"
    CHAT_COMPLETIONS = "openai-chat"
    MESSAGES = "anthropic"
    GEMINI = "google"
    CONVERSE = "bedrock"
    OTHER = "other"
    """Any other provider's API. Pydantic AI chooses the protocol, and finds the address and the key."""

    @property
    def maker(self) -> Provider | None:
        """The provider that defined this API, or None for OTHER. Other providers may serve the API too."""
        return None if self is Api.OTHER else PREFIXES[self.value][0]


PREFIXES = {
    "openai": (OPENAI, Api.RESPONSES),
    "openai-chat": (OPENAI, Api.CHAT_COMPLETIONS),
    "openai-responses": (OPENAI, Api.RESPONSES),
    "anthropic": (ANTHROPIC, Api.MESSAGES),
    "google": (GOOGLE, Api.GEMINI),
    "google-cloud": (VERTEX, Api.GEMINI),
    "azure": (AZURE, Api.CHAT_COMPLETIONS),
    "azure-responses": (AZURE, Api.RESPONSES),
    "bedrock": (BEDROCK, Api.CONVERSE),
    "openrouter": (OPENROUTER, Api.CHAT_COMPLETIONS),
    "ollama": (OLLAMA, Api.CHAT_COMPLETIONS),
}
"""Maps a model name's prefix to its provider and API, for the providers whose accounts we look up.

The prefixes are Pydantic AI's provider names. No local model has one of these names.
"""
_FINE_TUNED_PREFIX = "ft"
_API_PATHS = {AZURE: "/openai/v1", OLLAMA: "/v1"}
"""The path to append to a provider's configured URL, unless that already ends in "/v1".

These providers have no default URL, and show their users one without this path.
"""
_AZURE_DOMAINS = (
    ".cognitiveservices.azure.com",
    ".services.ai.azure.com",
    ".api.cognitive.microsoft.com",
    ".azure.us",
    ".azure.cn",
)
"""Host suffixes of Azure OpenAI besides ".openai.azure.com". They have the Responses API only at "/openai/v1"."""


@dataclass(frozen=True)
class ModelName:
    """A parsed model name, such as "anthropic:NAME"."""

    provider: Provider
    api: Api
    name: str
    """The model's name as the provider knows it, without the prefix."""


@dataclass(frozen=True)
class Account:
    """Where a provider's requests go, and the key that pays for them."""

    provider: Provider
    url: str
    """The API's base URL without a trailing slash, or "" if the provider's client chooses it.

    It includes the version, such as "/v1", only for OpenAI's APIs.
    """
    key: str = field(repr=False)

    @property
    def host(self) -> str:
        """The URL's host name, or else the provider's name, for error messages."""
        return urlsplit(self.url).hostname or self.provider.name


class Accounts:
    """Looks up the operator's base URL and API key for each model provider.

    Nothing is cached, so that a key can be replaced while the process runs.

    `llm.base_url`, `llm.api_key` and `llm.api_key_file` belong to OPENAI only. Otherwise a change of `llm.model`
    would send one provider's key to another.
    """

    def __init__(self, settings: LlmSettings, environment: Mapping[str, str] | None = None) -> None:
        self._environment = os.environ if environment is None else environment
        self._settings = settings
        endpoints = {each.name: (endpoint_provider(each), Api.CHAT_COMPLETIONS) for each in settings.endpoints}
        self._prefixes = PREFIXES | endpoints
        self._stand_in_url = self._environment.get(STAND_IN_URL_VARIABLE, "")
        self._replaced_url = ""
        if self._stand_in_url:
            # The stand-in model takes every request, through the API that the real address would get.
            self._replaced_url = settings.base_url or self._environment.get(REPLACED_URL_VARIABLE, "")
            self._settings = replace(settings, base_url="", api_key="", api_key_file="")

    def parse(self, model: str) -> ModelName:
        """Split a model name into its provider, API and bare name.

        A prefix that even Pydantic AI does not know is refused only later, when the model is created.
        """
        prefix, colon, name = model.partition(":")
        if colon and prefix in self._prefixes:
            provider, api = self._prefixes[prefix]
            return ModelName(provider, api, name)
        if not self.is_at_openai:  # On such a server, "mistral:7b" is the name of a model.
            return ModelName(OPENAI, Api.CHAT_COMPLETIONS, model)
        if colon and prefix != _FINE_TUNED_PREFIX:
            return ModelName(Provider(prefix), Api.OTHER, name)
        return ModelName(OPENAI, Api.RESPONSES, model)

    @property
    def is_at_openai(self) -> bool:
        """Whether the address for OpenAI's APIs is OpenAI's own, or Azure's service for its models."""
        url = urlsplit(self._replaced_url or self.url(OPENAI))
        host = url.hostname or ""
        if host.endswith(_AZURE_DOMAINS):
            return url.path.rstrip("/") == _API_PATHS[AZURE]
        return host.endswith((".openai.com", ".openai.azure.com"))

    def takes_documents(self, name: ModelName) -> bool:
        """Return whether a model's API takes PDFs. Compatible servers usually do not."""
        if name.api not in (Api.CHAT_COMPLETIONS, Api.OTHER):
            return True
        if name.provider is OPENAI:
            return self.is_at_openai or urlsplit(self.url(OPENAI)).hostname == "openrouter.ai"
        return name.provider is OPENROUTER

    def url(self, provider: Provider) -> str:
        """Return a provider's address, or "" if none is set."""
        if self._stand_in_url:  # The provider's variable is not read, because the app's .env file may have reset it.
            url = self._stand_in_url + provider.stand_in_path
        else:
            configured = self._settings.base_url if provider is OPENAI else ""
            url = configured or self._environment.get(provider.url_variable) or provider.default_url
        url = url.rstrip("/")
        if url and not url.endswith("/v1"):
            url += _API_PATHS.get(provider, "")
        return url

    @property
    def prefixes(self) -> list[str]:
        """The prefixes of the providers and endpoints whose accounts are looked up here."""
        return list(self._prefixes)

    @property
    def configured_names(self) -> list[str]:
        """The names of the models that `[llm]` chooses."""
        settings = self._settings
        return [name for name in (settings.model, *settings.fallback, settings.summary_model) if name]

    def named_models(self) -> list[ModelName]:
        """Return the models that `[llm]` chooses."""
        return [self.parse(model) for model in self.configured_names]

    def is_configured(self, provider: Provider) -> bool:
        """Return whether the operator has given a key or an address for a provider, or has chosen one of its models."""
        is_named = any(model.provider == provider for model in self.named_models())
        if self._stand_in_url:  # The stand-in sets the variables of all providers, so only `[llm]` says which are used.
            return is_named
        if is_named and provider is not OPENAI:  # OpenAI is named by default.
            return True
        if provider is OPENAI and (self._settings.api_key or self._settings.api_key_file):
            return True
        return bool(self._key_in_environment(provider)) or self.url(provider) != provider.default_url

    def get(self, provider: Provider) -> Account:
        """Return the account at a provider.

        Raises:
            ConfigError: Its address is missing, or its key is missing, unreadable or malformed.
        """
        url = self.url(provider)
        if not url and provider in _API_PATHS:
            raise ConfigError(
                [f"ctx.llm has no address for {provider.name}; set {provider.url_variable} where it runs"]
            )
        key = self._read_key(provider).strip()
        if not key and _needs_key(provider, url):
            raise ConfigError([_missing_key_advice(provider)])
        if not re.fullmatch("[!-~]*", key):
            problem = f"the API key for {provider.name} has spaces or non-ASCII characters"
            raise ConfigError([f"{problem}; supply the key alone"])
        return Account(provider, url, key or NO_KEY)

    def _read_key(self, provider: Provider) -> str:
        if self._stand_in_url and not provider.url_variable:  # The stand-in has set no variables for this provider.
            return self._key_in_environment(OPENAI)
        if provider is not OPENAI:
            return self._key_in_environment(provider)
        path = self._settings.api_key_file
        if not path:
            return self._settings.api_key or self._key_in_environment(provider)
        try:
            return read_text(Path(path))
        except ConfigError as error:
            raise ConfigError([f"cannot read llm.api_key_file {error}"]) from None

    def _key_in_environment(self, provider: Provider) -> str:
        keys = (self._environment.get(name, "") for name in provider.key_variables)
        return next(filter(None, keys), "")


def _needs_key(provider: Provider, url: str) -> bool:
    if provider in (BEDROCK, VERTEX):  # Their clients can use the machine's identity.
        return False
    is_private_server = url != provider.default_url and provider is not AZURE
    return bool(provider.key_variables) and not is_private_server


def _missing_key_advice(provider: Provider) -> str:
    advice = f"ctx.llm has no key for {provider.name}; set {provider.key_variables[0]} where it runs"
    if provider is OPENAI:
        advice += ', or set llm.base_url, or name another provider\'s model, as in "anthropic:NAME" or "google:NAME"'
    return advice
