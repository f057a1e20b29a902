"""The models of any other provider that Pydantic AI knows. It reads their addresses and keys."""

from __future__ import annotations

from typing import Any

import httpx2
from pydantic_ai.exceptions import UserError
from pydantic_ai.models import Model, infer_model
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers import infer_provider_class

from coordinator.common.model.errors import ConfigError, InvalidRequest
from worker_agent.runtime.llm.accounts import PREFIXES, Account, ModelName
from worker_agent.runtime.llm.library import openai
from worker_agent.runtime.llm.library.reported import ReportedModel


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return the model that Pydantic AI infers from a name, with metering. Raises ConfigError or InvalidRequest."""
    full_name = f"{name.provider.name}:{name.name}"
    try:
        provider_class = _provider_class(name.provider.name)
        if account.url:  # Only the stand-in model gives such a provider an address.
            return openai.create_model(name, account, http)
        model = infer_model(full_name)
        is_gateway = name.provider.name.startswith("gateway/")  # Its class alone would bypass the gateway.
        if isinstance(model, OpenAIChatModel) and not is_gateway:  # The meter reads this API.
            return infer_model(full_name, lambda _: provider_class(http_client=http))
    except (ImportError, UserError) as error:
        raise ConfigError([f"ctx.llm cannot use {full_name!r:.100}: {error}"]) from None
    return ReportedModel(model)


def _provider_class(prefix: str) -> Any:
    try:
        return infer_provider_class(prefix)
    except ValueError:
        raise InvalidRequest(
            f"unknown model provider {prefix!r:.60}; begin the model's name with {', '.join(PREFIXES)}, "
            "another provider of Pydantic AI, or the NAME of an [llm.endpoints.NAME] table"
        ) from None
