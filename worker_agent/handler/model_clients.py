"""Load `ctx.llm` and the providers' clients, which takes seconds, before a turn needs them.

Before it takes tasks, a handler process loads the client of each provider that has a key or an address, or that `[llm]`
names. Any other is loaded in a thread, by its first call.
"""

from __future__ import annotations

from contextlib import suppress

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.heap import without_garbage_collection
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import PREFIXES, Accounts, Api
from worker_agent.runtime.llm.chat.loading import chat_client, import_client_class
from worker_agent.runtime.llm.library.catalog import import_factory
from worker_agent.runtime.metering.prices import Prices
from worker_agent.runtime.resources import Resources


async def preload(resources: Resources) -> None:
    """Do all the slow work of a process's first call. It blocks the event loop, so call it before any task."""
    for api in _import_clients(resources.settings.llm):
        client = await chat_client(resources)
        client.warm_up(api)
        await resources.get(Prices).load()


def import_ahead(settings: SdkSettings) -> None:
    """Import all that `preload` would, without a thread or a connection, so that the process can be forked."""
    apis = _import_clients(settings.llm)
    if not apis:
        return
    client_class = import_client_class()
    client = client_class(settings)
    for api in apis:
        client.warm_up(api)

    from genai_prices.data_snapshot import get_snapshot

    get_snapshot()


def _import_clients(settings: LlmSettings) -> list[Api]:
    """Import the clients of the configured providers, as far as they are installed, and return their APIs."""
    accounts = Accounts(settings)
    wanted = {api for provider, api in PREFIXES.values() if accounts.is_configured(provider)}
    wanted |= {model.api for model in accounts.named_models() if accounts.is_configured(model.provider)}
    imported = []
    for api in wanted:
        # The app may use other clients. If it does call `ctx.llm`, that reports the error.
        with suppress(ConfigError), without_garbage_collection():
            import_factory(api)
            import_client_class()
            # `Context` imports this on first use, so that an app without a model never pays for it.
            import worker_agent.sdk.llm  # noqa: F401

            imported.append(api)
    return imported
