"""Create each model of a process once."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING

from cachetools import LRUCache

from coordinator.apps.common.providers import Provider
from coordinator.common.model.extras import requires_extra
from worker_agent.runtime.llm.accounts import Account, Api, ModelName

if TYPE_CHECKING:
    import httpx2
    from pydantic_ai.models import Model

    CreateModel = Callable[[ModelName, Account, httpx2.AsyncClient], Model]

MODELS_MAX = 64


def import_factory(api: Api) -> CreateModel:
    """Return the function that creates the models of an API. Blocks, and raises ConfigError.

    No model retries by itself. The task does, and holds no slot while it waits.
    """
    module = api.maker.name if api.maker else "others"
    with requires_extra("bedrock" if api is Api.CONVERSE else "llm", "ctx.llm"):
        create_model: CreateModel = import_module(f"{__package__}.{module}").create_model
    return create_model


class Catalog:
    """A cache of Pydantic AI models that share one HTTP client. A changed API key gets a new model object."""

    def __init__(self, http: httpx2.AsyncClient) -> None:
        self._http = http
        self._models: LRUCache[tuple[ModelName, Account], Model] = LRUCache(MODELS_MAX)
        self._creating: defaultdict[Provider, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def get(self, name: ModelName, account: Account) -> Model:
        """Return the Pydantic AI model for a name and an account, creating it on first use.

        Raises:
            ConfigError: Its library or its credentials are missing.
            InvalidRequest: Its name is invalid.
        """
        if (name, account) not in self._models:
            async with self._creating[name.provider]:
                if (name, account) not in self._models:
                    # A cloud's client may look for its credentials on the network.
                    self._models[name, account] = await asyncio.to_thread(self._create, name, account)
        return self._models[name, account]

    def _create(self, name: ModelName, account: Account) -> Model:
        create_model = import_factory(name.api)
        from worker_agent.runtime.llm.library.shortcuts import cache_tool_schemas

        model = create_model(name, account, self._http)
        cache_tool_schemas(model)
        return model
