"""Find the API, the address and the key that a model's name stands for."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from urllib.parse import urlsplit

from coordinator.common.config.environment import REPLACED_URL_VARIABLE
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.providers import ANTHROPIC, GOOGLE, OPENAI, Provider

NO_KEY = "no-key"
"""Sent to a private server for which no key is set, because the providers' clients insist on one."""


class Api(Enum):
    """A protocol for chat. The value is the prefix that selects it in a model's name."""

    RESPONSES = "openai"
    CHAT_COMPLETIONS = "openai-chat"
    MESSAGES = "anthropic"
    GEMINI = "google"

    @property
    def provider(self) -> Provider:
        """Whose address and key its requests use."""
        return {Api.MESSAGES: ANTHROPIC, Api.GEMINI: GOOGLE}.get(self, OPENAI)


@dataclass(frozen=True)
class ModelName:
    """A name such as "anthropic:NAME", taken apart."""

    api: Api
    name: str
    """Without the prefix, as the provider knows it."""


@dataclass(frozen=True)
class Account:
    """Where a provider's requests go, and the key that pays for them."""

    provider: Provider
    url: str
    """Without a slash at its end. Only OpenAI's includes the version, as in its own client."""
    key: str = field(repr=False)

    @property
    def host(self) -> str:
        """The host's name, for messages."""
        return urlsplit(self.url).hostname or ""


class Accounts:
    """The operator's accounts. Nothing is cached, so that a key can be replaced while the process runs.

    `llm.base_url`, `llm.api_key` and `llm.api_key_file` belong to OpenAI's APIs only. Otherwise a change of `llm.model`
    would send one provider's key to another.
    """

    def __init__(self, settings: LlmSettings) -> None:
        self._settings = settings
        self._replaced_url = ""
        if os.environ.get(REPLACED_URL_VARIABLE):
            # The stand-in model takes every request, through the API that the real address would get.
            self._replaced_url = settings.base_url or os.environ[REPLACED_URL_VARIABLE]
            self._settings = replace(settings, base_url="", api_key="", api_key_file="")

    def parse(self, model: str) -> ModelName:
        """Return the API and the provider's own name for a model."""
        prefix, _, name = model.partition(":")
        for api in Api:
            if name and prefix == api.value:
                return ModelName(api, name)
        # Any other colon is a part of the name, as in Ollama's "qwen3:8b".
        return ModelName(Api.RESPONSES if self.is_at_openai else Api.CHAT_COMPLETIONS, model)

    @property
    def is_at_openai(self) -> bool:
        """Whether the address for OpenAI's APIs is OpenAI's own, or Azure's service for its models."""
        host = urlsplit(self._replaced_url or self.url(OPENAI)).hostname or ""
        return host.endswith((".openai.com", ".openai.azure.com"))

    def takes_documents(self, name: ModelName) -> bool:
        """Return whether a model's API takes PDFs. Compatible servers usually do not."""
        if name.api is not Api.CHAT_COMPLETIONS:
            return True
        return self.is_at_openai or urlsplit(self.url(OPENAI)).hostname == "openrouter.ai"

    def url(self, provider: Provider) -> str:
        """Return a provider's address."""
        configured = self._settings.base_url if provider is OPENAI else ""
        url = configured or os.environ.get(provider.url_variable) or provider.default_url
        return url.rstrip("/")

    def is_configured(self, provider: Provider) -> bool:
        """Return whether the operator has given a key or an address for a provider."""
        if self._replaced_url:  # The stand-in sets the variables of all providers, so only `[llm]` says which are used.
            models = (self._settings.model, *self._settings.fallback)
            return any(self.parse(model).api.provider is provider for model in models)
        if provider is OPENAI and (self._settings.api_key or self._settings.api_key_file):
            return True
        return bool(_key_in_environment(provider)) or self.url(provider) != provider.default_url

    def get(self, provider: Provider) -> Account:
        """Return the account at a provider.

        Raises:
            ConfigError: Its key is missing, unreadable or malformed.
        """
        url = self.url(provider)
        key = self._read_key(provider).strip()
        if not key and url == provider.default_url:
            raise ConfigError([_missing_key_advice(provider)])
        if not re.fullmatch("[!-~]*", key):
            problem = f"the API key for {provider.name} has spaces or non-ASCII characters"
            raise ConfigError([f"{problem}; supply the key alone"])
        return Account(provider, url, key or NO_KEY)

    def _read_key(self, provider: Provider) -> str:
        if provider is not OPENAI:
            return _key_in_environment(provider)
        path = self._settings.api_key_file
        if not path:
            return self._settings.api_key or _key_in_environment(provider)
        try:
            return Path(path).read_text("utf-8-sig", errors="replace")
        except OSError as error:
            raise ConfigError([f"cannot read llm.api_key_file {path}: {error.strerror}"]) from None


def _key_in_environment(provider: Provider) -> str:
    keys = (os.environ.get(name, "") for name in provider.key_variables)
    return next(filter(None, keys), "")


def _missing_key_advice(provider: Provider) -> str:
    advice = f"ctx.llm has no key for {provider.name}; set {provider.key_variables[0]} where it runs"
    if provider is OPENAI:
        advice += ', or set llm.base_url, or name another provider\'s model, as in "anthropic:NAME" or "google:NAME"'
    return advice
