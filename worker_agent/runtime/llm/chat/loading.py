"""Import Pydantic AI and the providers' clients, which takes seconds, before a turn needs them.

A handler process loads the client of each provider for which the worker has a key or an address, before it takes tasks.
Without either, no call to that provider can succeed, so nothing is loaded.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.providers import ANTHROPIC, GOOGLE, OPENAI, PROVIDERS, Provider
from worker_agent.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import Accounts
from worker_agent.runtime.metering.prices import Prices
from worker_agent.runtime.resources import Resources

if TYPE_CHECKING:
    from worker_agent.runtime.llm.chat.client import ChatClient

_COMMON_MODULES = ("worker_agent.sdk.llm", "worker_agent.runtime.llm.chat.client")
_MODULES = {
    OPENAI: "pydantic_ai.models.openai",
    ANTHROPIC: "pydantic_ai.models.anthropic",
    GOOGLE: "pydantic_ai.models.google",
}
_imported: set[Provider] = set()


def import_clients(settings: LlmSettings) -> list[Provider]:
    """Import the clients of the configured providers, as far as they are installed, and return those providers."""
    accounts = Accounts(settings)
    for provider in PROVIDERS:
        if accounts.is_configured(provider):
            # The app may use other clients. If it does call `ctx.llm`, that reports the error.
            with suppress(ConfigError), _without_garbage_collection():
                _import(provider)
    return list(_imported)


def import_ahead(settings: SdkSettings) -> None:
    """Import all that `preload` would, without a thread or a connection, so that the process can be forked."""
    for provider in import_clients(settings.llm):
        from worker_agent.runtime.llm.chat.client import ChatClient

        ChatClient(settings).warm_up(provider)
        import_module("genai_prices.data_snapshot").get_snapshot()


async def preload(resources: Resources) -> None:
    """Do all the slow work of a process's first call. It blocks the event loop, so call it before any task."""
    for provider in import_clients(resources.settings.llm):
        client = await chat_client(resources, provider)
        client.warm_up(provider)
        await resources.get(Prices).load()


async def chat_client(resources: Resources, provider: Provider) -> ChatClient:
    """Return the process's client, ready for a provider. Raises ConfigError if the llm extra is missing."""
    if provider not in _imported:  # As in AppTester, or if a handler has set the key.
        await asyncio.to_thread(_import, provider)
    from worker_agent.runtime.llm.chat.client import ChatClient

    return resources.get(ChatClient)


def _import(provider: Provider) -> None:
    with requires_extra("llm", "ctx.llm"):
        for module in (*_COMMON_MODULES, _MODULES[provider]):
            import_module(module)
    _imported.add(provider)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Pause the collector. The imports leave almost no garbage, and looking for it takes a tenth of their time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # Otherwise the next collection would do the work that was saved.
        if was_enabled:
            gc.enable()
