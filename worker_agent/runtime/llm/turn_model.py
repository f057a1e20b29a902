"""Find the model of a turn: the one to which the turn has sent most of its conversation.

A turn may also call other providers, as for an embedding or a check of the new message. The summary gives those
nothing, and its own model only what that has had (sent_history.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from urllib.parse import urlsplit

from coordinator.apps.common.providers import AZURE
from worker_agent.common.conversation.history import Turn
from worker_agent.runtime.llm.accounts import Accounts, Api, ModelName
from worker_agent.runtime.llm.sent_history import Comparison, Prompt, compare
from worker_agent.runtime.metering.call import ModelRequest

_API_OF_PATH = {
    "/responses": Api.RESPONSES,
    "/chat/completions": Api.CHAT_COMPLETIONS,
    "/messages": Api.MESSAGES,
    "enerateContent": Api.GEMINI,  # Also streamGenerateContent.
}

called_model = ContextVar("called_model", default="")
"""The name of the model that `ctx.llm` or `ConfiguredModel` is calling. Empty for the app's own client."""


class TurnModel:
    """Follows a turn's model calls, and keeps the model that has been sent most of the conversation."""

    def __init__(self, accounts: Accounts, *, position: int, file_texts: Mapping[str, str]) -> None:
        """`position` is that of the turn's message. See `compare` for `file_texts`."""
        self.name = ""
        """The model's name for `ctx.llm`. Empty if no call has had the conversation, or if `ctx.llm` cannot call it."""
        self.best: Comparison | None = None
        """What that model was sent. None if no call has had the conversation."""
        self._accounts = accounts
        self._position = position
        self._file_texts = file_texts

    def on_call(self, request: ModelRequest, turns: Sequence[Turn]) -> None:
        """Consider a call that is about to be sent. `turns` are the history that the turn has read."""
        if request.operation not in ("chat", "text_completion"):
            return
        found = compare(Prompt(request.messages), turns, file_texts=self._file_texts, end=self._position)
        # Among equals the later one wins, which is the fallback that has answered.
        if found and (not self.best or found.sent_chars >= self.best.sent_chars):
            self.best = found
            self.name = called_model.get() or name_of(request, self._accounts)


def name_of(request: ModelRequest, accounts: Accounts) -> str:
    """Return the name under which `ctx.llm` calls the same model at the same address, or "" if there is none."""
    candidates = [*accounts.configured_names, *(f"{prefix}:{request.model}" for prefix in accounts.prefixes)]
    names = [name for name in candidates if _is_sent_to(request, accounts.parse(name), accounts)]
    # One server may be known under several prefixes, and yet lack one of their APIs.
    api = next((api for path, api in _API_OF_PATH.items() if path in request.url), None)
    with_same_api = [name for name in names if accounts.parse(name).api is api]
    return next(iter(with_same_api or names), "")


def _is_sent_to(request: ModelRequest, model: ModelName, accounts: Accounts) -> bool:
    if model.name != request.model:
        return False
    url = accounts.url(model.provider)
    if model.provider is AZURE:  # Its clients call "/openai/deployments" as well as "/openai/v1".
        url = url.removesuffix("/v1")
    if url:
        return f"{request.url}/".startswith(f"{url}/")
    # The provider's client chooses the address, such as api.groq.com, so only the operator's choice of it counts.
    host = urlsplit(request.url).hostname or ""
    return model in accounts.named_models() and model.provider.name in host
