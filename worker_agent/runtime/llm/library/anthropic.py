"""The models of Anthropic."""

from __future__ import annotations

import httpx2
from anthropic import AsyncAnthropic
from pydantic_ai.models import Model
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.providers.anthropic import AnthropicProvider

from worker_agent.runtime.llm.accounts import Account, ModelName


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return a model that sends its requests through `http`."""
    client = AsyncAnthropic(
        base_url=account.url, api_key=account.key, http_client=http, timeout=http.timeout, max_retries=0
    )
    return AnthropicModel(name.name, provider=AnthropicProvider(anthropic_client=client))
