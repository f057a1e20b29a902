"""Make a conversation acceptable to a model that has refused it.

Each turn sends the earlier messages again, so one refusal would otherwise be the end of the conversation. Each remedy
is tried only if it changes something:

    The provider says       Remedies, in this order
    too long                fewer turns; PDFs as text; shorter texts
    any other bad request   no reasoning from earlier turns; their PDFs as text; all PDFs as text; no files from them

What has cured a bad request is applied to the later ones before they are sent (runtime/llm/refused.py).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Generic

from worker_agent.integrations.common.messages import Dialect, M, decode_pdf
from worker_agent.runtime.history import ThreadHistory
from worker_agent.runtime.llm.errors import says_too_long
from worker_agent.runtime.llm.refused import Refusals, RefusedParts, file_digest
from worker_agent.sdk.adapter import Adapter

_BAD_REQUEST_STATUSES = (400, 415, 422)
_NOT_FOUND_STATUS = 404
"""OpenAI's answer to the id of reasoning that it has stored for another key."""
_SHORTENED_TOKENS_MIN = 200


@dataclass(frozen=True)
class ConversationSource:
    """The thread or the chat client whose conversation a prompt continues. Such a prompt may lose turns and files."""

    history: ThreadHistory | None = None
    """That of the task's thread, or None if the conversation comes from a chat client."""


class Corrector(Generic[M]):
    """Corrects the prompt of one model call. Use it inside the call's step.

    Args:
        model: The model's name.
        source: Without it, a prompt only loses reasoning. The call might be a check that must see all its input.
    """

    def __init__(self, adapter: Adapter, dialect: Dialect[M], *, model: str, source: ConversationSource | None) -> None:
        self._adapter = adapter
        self._dialect = dialect
        self._model = model
        self._source = source
        self._refusals = adapter.ctx._resources.get(Refusals)
        self._known = self._refusals.get(user=adapter.ctx.user, model=model)
        self._suspected = RefusedParts()
        """What the remedies for bad requests have changed so far."""

    @property
    def knows_refusals(self) -> bool:
        """Whether `before_request` may change anything."""
        return bool(self._known)

    async def before_request(self, prompt: Sequence[M]) -> list[M]:
        """Return a prompt without what the model is known to refuse."""
        dialect = self._dialect
        known = self._known
        if known.has_earlier_reasoning:
            prompt = self._without_reasoning(prompt, before=self._start_of_tool_loop(prompt))
        if self._source and known.pdfs_as_text:
            refused_pdfs = [each for each in dialect.pdfs(prompt) if file_digest(each) in known.pdfs_as_text]
            prompt = await self._with_pdf_texts(prompt, refused_pdfs)
        if self._source and known.files_left_out:
            earlier, latest = self._split_at_latest_turn(prompt)
            prompt = [*dialect.without_files(earlier, lambda file: file_digest(file) in known.files_left_out), *latest]
        return list(prompt)

    async def after_refusal(self, prompt: Sequence[M], error: Exception, *, has_history: bool = True) -> list[M] | None:
        """Return the prompt to send after the call has failed, or None if no other prompt would help.

        Each result is smaller or plainer than the last, so a loop ends.

        Args:
            has_history: Whether the prompt continues the conversation, so that its oldest turns may be left out.
        """
        corrected = await self._with_next_remedy(prompt, error, has_history=has_history)
        # A dialect leaves the files in some results as they are.
        return corrected if corrected != list(prompt) else None

    def after_success(self) -> None:
        """Remember the corrections for later calls, now that they have helped."""
        self._refusals.add(self._suspected, user=self._adapter.ctx.user, model=self._model)

    async def _with_next_remedy(self, prompt: Sequence[M], error: Exception, *, has_history: bool) -> list[M] | None:
        if says_too_long(str(error)):
            return await self._shorter(prompt, has_history=has_history)
        status = getattr(error, "status_code", None)
        earlier, _ = self._split_at_latest_turn(prompt)
        if status in (*_BAD_REQUEST_STATUSES, _NOT_FOUND_STATUS) and self._has_reasoning(earlier):
            self._suspected.has_earlier_reasoning = True
            return self._without_reasoning(prompt, before=len(earlier))
        if status in _BAD_REQUEST_STATUSES and self._source:
            # Leaving out the reasoning has not helped. If it is refused too, the next call finds that out.
            self._suspected.has_earlier_reasoning = False
            return await self._with_plainer_files(prompt)
        return None

    async def _shorter(self, prompt: Sequence[M], *, has_history: bool) -> list[M] | None:
        """Leave out old turns. If only the last is left, shorten that."""
        if not self._source:
            return None
        dialect = self._dialect
        history = self._source.history
        tokens = dialect.tokens(prompt)
        fewer_turns = dialect.with_fewer_turns(prompt, history.opening if history else []) if has_history else None
        if fewer_turns:
            if history:
                self._adapter.report_history(history, tokens, is_refused=True)
            return fewer_turns
        pdfs = dialect.pdfs(prompt)
        if pdfs:
            return await self._with_pdf_texts(prompt, pdfs)
        text_tokens_max = tokens // 2
        while text_tokens_max >= _SHORTENED_TOKENS_MIN:
            shortened = dialect.shortened(prompt, text_tokens_max)
            if dialect.tokens(shortened) <= tokens * 3 // 4:  # A smaller gain would only take more requests.
                return shortened
            text_tokens_max //= 2
        return None

    async def _with_plainer_files(self, prompt: Sequence[M]) -> list[M] | None:
        """Apply the next remedy for files. Only the provider knows whether this model takes documents or images."""
        dialect = self._dialect
        earlier, latest = self._split_at_latest_turn(prompt)
        # The latest PDFs stay at first, because an older one may be at fault, and a scan has no text.
        pdfs = dialect.pdfs(earlier) or dialect.pdfs(latest)
        if pdfs:
            self._suspected.pdfs_as_text.update(map(file_digest, pdfs))
            return await self._with_pdf_texts(prompt, pdfs)
        # The latest files always stay. If one of those is refused, only this turn fails.
        files = dialect.files(earlier)
        if files:
            self._suspected.files_left_out.update(map(file_digest, files))
            return [*dialect.without_files(earlier), *latest]
        return None

    async def _with_pdf_texts(self, prompt: Sequence[M], pdfs: Collection[str]) -> list[M]:
        texts = {each: await self._adapter.pdf_text(decode_pdf(each)) for each in pdfs}
        return self._dialect.with_pdf_texts(prompt, texts)

    def _has_reasoning(self, messages: Sequence[M]) -> bool:
        dialect = self._dialect
        return any(dialect.has_reasoning(each) for each in messages if dialect.role(each) == "assistant")

    def _without_reasoning(self, prompt: Sequence[M], *, before: int) -> list[M]:
        """Keep the reasoning from an index on. Some providers refuse an open tool loop without it."""
        dialect = self._dialect
        earlier = prompt[:before]
        edited = [dialect.without_reasoning(each) if dialect.role(each) == "assistant" else each for each in earlier]
        return [*(each for each in edited if each is not None), *prompt[before:]]

    def _start_of_tool_loop(self, prompt: Sequence[M]) -> int:
        """Return the index of the user's latest message. One directly after a result may only hold a tool's images."""
        roles = enumerate(pairwise(map(self._dialect.role, prompt)), start=1)
        return max((index for index, (previous, role) in roles if role == "user" and previous != "tool"), default=0)

    def _split_at_latest_turn(self, prompt: Sequence[M]) -> tuple[Sequence[M], Sequence[M]]:
        """Return the messages before the user's latest one, and the rest."""
        start = max((index for index, each in enumerate(prompt) if self._dialect.role(each) == "user"), default=0)
        return prompt[:start], prompt[start:]
