"""Make a conversation acceptable to a model that has refused it.

Each turn sends the earlier messages again, so one refusal would otherwise be the end of the conversation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic

from worker_agent.integrations.common.messages import Dialect, M, decode_pdf
from worker_agent.runtime.history import ThreadHistory
from worker_agent.runtime.llm.errors import says_too_long
from worker_agent.sdk.adapter import Adapter

_BAD_REQUEST_STATUSES = (400, 415, 422)
_SHORTENED_TOKENS_MIN = 200


class Corrector(Generic[M]):
    """Corrects the prompts of one turn.

    Args:
        history: That of the task's thread, or None if the conversation comes from a chat client.
    """

    def __init__(self, adapter: Adapter, dialect: Dialect[M], history: ThreadHistory | None = None) -> None:
        self._adapter = adapter
        self._dialect = dialect
        self._history = history

    async def after_refusal(self, prompt: Sequence[M], error: Exception, *, has_history: bool = True) -> list[M] | None:
        """Return the prompt to send after a model call has failed, or None if no other prompt would help.

        Call it inside the model's step. Each result is smaller or plainer than the last, so a loop ends.

        Args:
            has_history: Whether the prompt continues the conversation, so that its oldest turns may be left out.
        """
        if says_too_long(str(error)):
            return await self._shorter(prompt, has_history=has_history)
        if getattr(error, "status_code", None) in _BAD_REQUEST_STATUSES:
            # Only the provider knows whether this model takes documents or images.
            return await self._with_pdf_texts(prompt) or self._without_earlier_files(prompt)
        return None

    async def _shorter(self, prompt: Sequence[M], *, has_history: bool) -> list[M] | None:
        """Leave out old turns. If only the last is left, shorten that."""
        dialect = self._dialect
        tokens = dialect.tokens(prompt)
        opening = self._history.opening if self._history else []
        fewer_turns = dialect.with_fewer_turns(prompt, opening) if has_history else None
        if fewer_turns:
            if self._history:
                self._adapter.report_history(self._history, tokens, is_refused=True)
            return fewer_turns
        with_texts = await self._with_pdf_texts(prompt)
        if with_texts:
            return with_texts
        text_tokens_max = tokens // 2
        while text_tokens_max >= _SHORTENED_TOKENS_MIN:
            shortened = dialect.shortened(prompt, text_tokens_max)
            if dialect.tokens(shortened) <= tokens * 3 // 4:  # A smaller gain would only take more requests.
                return shortened
            text_tokens_max //= 2
        return None

    async def _with_pdf_texts(self, prompt: Sequence[M]) -> list[M] | None:
        dialect = self._dialect
        texts = {each: await self._adapter.pdf_text(decode_pdf(each)) for each in dialect.pdfs(prompt)}
        with_texts = dialect.with_pdf_texts(prompt, texts)
        return with_texts if len(dialect.pdfs(with_texts)) < len(texts) else None

    def _without_earlier_files(self, prompt: Sequence[M]) -> list[M] | None:
        """Keep the files from the user's latest message on. If one of those is refused, only this turn fails."""
        dialect = self._dialect
        latest = max((index for index, each in enumerate(prompt) if dialect.role(each) == "user"), default=0)
        earlier = dialect.without_files(prompt[:latest])
        if dialect.tokens(earlier) == dialect.tokens(prompt[:latest]):
            return None
        return [*earlier, *prompt[latest:]]
