"""Find the context window of `llm.model`, and the limits of a history that follow from it."""

from __future__ import annotations

from worker_agent.common.conversation.budget import HistoryLimits
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.metering.prices import Prices, listed_window_tokens
from worker_agent.runtime.resources import Resources


async def history_limits(resources: Resources) -> HistoryLimits:
    """Return the token limits of a thread's history, from `[llm]` and the context window of `llm.model`."""
    settings = resources.settings.llm
    window_tokens = settings.window_tokens
    if not window_tokens:
        accounts = resources.get(ModelEndpoint).accounts
        model = accounts.parse(settings.model)
        if accounts.is_configured(model.provider):  # An app without a model should not load the table.
            await resources.get(Prices).load()
            window_tokens = listed_window_tokens(model.name)
    return HistoryLimits(settings.history_tokens_max, window_tokens)
