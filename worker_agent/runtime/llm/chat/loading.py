"""Import Pydantic AI and the providers' clients, which takes seconds, before a turn needs them.

Before it takes tasks, a handler process loads the client of each provider that has a key or an address, or that `[llm]`
names. Any other is loaded in a thread, by its first call.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from worker_agent.common.process.heap import without_garbage_collection
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import PREFIXES, Accounts, Api
from worker_agent.runtime.llm.library.catalog import import_factory
from worker_agent.runtime.metering.prices import Prices
from worker_agent.runtime.resources import Resources

if TYPE_CHECKING:
    from worker_agent.runtime.llm.chat.client import ChatClient

_is_imported = False


def import_clients(settings: LlmSettings) -> list[Api]:
    """Import the clients of the configured providers, as far as they are installed, and return their APIs."""
    accounts = Accounts(settings)
    wanted = {api for provider, api in PREFIXES.values() if accounts.is_configured(provider)}
    wanted |= {model.api for model in accounts.named_models() if accounts.is_configured(model.provider)}
    imported = []
    for api in wanted:
        # The app may use other clients. If it does call `ctx.llm`, that reports the error.
        with suppress(ConfigError), without_garbage_collection():
            import_factory(api)
            _import_common()
            imported.append(api)
    return imported


def import_ahead(settings: SdkSettings) -> None:
    """Import all that `preload` would, without a thread or a connection, so that the process can be forked."""
    apis = import_clients(settings.llm)
    if not apis:
        return
    from worker_agent.runtime.llm.chat.client import ChatClient

    client = ChatClient(settings)
    for api in apis:
        client.warm_up(api)
    import_module("genai_prices.data_snapshot").get_snapshot()


async def preload(resources: Resources) -> None:
    """Do all the slow work of a process's first call. It blocks the event loop, so call it before any task."""
    for api in import_clients(resources.settings.llm):
        client = await chat_client(resources)
        client.warm_up(api)
        await resources.get(Prices).load()


async def chat_client(resources: Resources) -> ChatClient:
    """Return the process's client. Raises ConfigError if the llm extra is missing."""
    if not _is_imported:  # As in AppTester, or if a handler has set the key.
        await asyncio.to_thread(_import_common)
    from worker_agent.runtime.llm.chat.client import ChatClient

    return resources.get(ChatClient)


def _import_common() -> None:
    global _is_imported
    with requires_extra("llm", "ctx.llm"):
        import_module("worker_agent.sdk.llm")
        import_module("worker_agent.runtime.llm.chat.client")
    _is_imported = True
