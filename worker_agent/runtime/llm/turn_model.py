"""Find the model of a turn: the one to which the turn has sent its conversation.

Invariant: a call counts only if its prompt has earlier messages of the thread. A turn may also call other providers, as
for an embedding or a check of the new message, and the summary must not give those the whole thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from urllib.parse import urlsplit

from coordinator.common.model.providers import AZURE
from worker_agent.common.conversation.history import Turn
from worker_agent.runtime.llm.accounts import Accounts, Api, ModelName
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.message_text import message_text

COMPARED_MESSAGES = 20
COMPARED_CHARS = 200
"""How many of the latest messages are looked for in a prompt, and how much of each. A long one may be shortened."""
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

    def __init__(self, accounts: Accounts) -> None:
        self.name = ""
        """The model's name for `ctx.llm`. Empty if no call has had the conversation, or if `ctx.llm` cannot call it."""
        self._accounts = accounts
        self._found_chars = 0

    def on_call(self, request: ModelRequest, turns: Sequence[Turn]) -> None:
        """Consider a call that is about to be sent. `turns` are the history that the turn has read."""
        if request.operation not in ("chat", "text_completion"):
            return
        earlier = _latest_texts(turns)
        prompt = "\n".join(map(message_text, request.messages))
        found_chars = sum(len(text) for text in earlier if text in prompt)
        # Any prompt may contain a "yes" by chance.
        needed_chars = min(COMPARED_CHARS, sum(map(len, earlier)) / 2)
        # Among equals the later one wins, which is the fallback that has answered.
        if found_chars >= max(needed_chars, self._found_chars, 1):
            self._found_chars = found_chars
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


def _latest_texts(turns: Sequence[Turn]) -> set[str]:
    texts = [event.text for turn in turns if not turn.is_own for event in turn.events if event.text]
    return {text[:COMPARED_CHARS].strip() for text in texts[-COMPARED_MESSAGES:]}
