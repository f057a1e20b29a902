"""Run a request of `ConfiguredModel` in the fallback loop of `ctx.llm`.

A model cannot take back a stream that it has handed over. So `Durability` puts the loop around the whole operation,
which finds its model, sends the request and reads the stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from pydantic_ai import UserError

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.variables import setting
from worker_agent.common.model_errors import ModelError
from worker_agent.runtime.llm.chat.fallback import first_reply
from worker_agent.runtime.llm.outages import classify
from worker_agent.sdk.context import current_context
from worker_agent.sdk.internals import Internals

CONFIGURED_MODEL_ID = "configured"

tried_model = ContextVar("tried_model", default="")
"""The name of the model that `with_fallbacks` is trying, or "" outside that function."""


async def with_fallbacks[T](request: Callable[[], Awaitable[T]], retract: Callable[[], None] = lambda: None) -> T:
    """Call `request` with each model of `[llm]` in `tried_model`, until one answers."""

    async def ask(model: str) -> T:
        with setting(tried_model, model):
            return await request()

    if tried_model.get():  # A loop further out is running already.
        return await request()
    settings = Internals(current_context()).resources.settings.llm
    models = list(dict.fromkeys([settings.model, *settings.fallback]))
    return await first_reply(models, ask, retract, classify=_meaning)


def _meaning(error: Exception) -> Exception:
    meaning = classify(error)
    if isinstance(meaning, ModelError):
        return meaning
    return InvalidRequest(str(error)) if isinstance(error, UserError) else error
