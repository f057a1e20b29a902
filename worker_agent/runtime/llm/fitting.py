"""Make a conversation acceptable to a model that has refused it, for `ctx.llm` and for every adapter.

Each turn sends the earlier messages again, so one refusal would otherwise be the end of the conversation. A refused
request costs nothing, so it is cheap to find out what the model takes. A remedy is tried only if it changes something:

    The provider says       Remedies, in this order
    too long                PDFs as text; half as many tokens, again and again
    any other bad request   alternating roles; no reasoning from earlier turns; their PDFs as text; all PDFs as text;
                            no files from earlier turns

All this happens inside the call's step, so a replay does not depend on it. What has cured a bad request is applied to
later ones before they are sent (refused.py).
"""

from __future__ import annotations

import base64
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from worker_agent.common.model_errors import BAD_REQUEST_STATUSES, ModelRefusal, says_too_long
from worker_agent.runtime.llm.dialect import Dialect
from worker_agent.runtime.llm.documents import DocumentTexts
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.outages import classify, find_outage
from worker_agent.runtime.llm.refused import Refusals, file_digest
from worker_agent.runtime.resources import Resources

BUDGET_TOKENS_MIN = 256
_NOT_FOUND_STATUS = 404
"""The HTTP status that OpenAI returns if a prompt has the id of reasoning stored under another API key."""
_log = logging.getLogger("task")


@dataclass
class Capacity:
    """The known limits of one model for one conversation: its token budget, and whether it accepts PDFs."""

    budget_tokens: int = 0
    """The maximum tokens of the prompt, excluding system messages, or 0 if the limit is unknown."""
    takes_documents: bool = True


@dataclass(frozen=True)
class ConversationSource:
    """The thread or the chat client whose conversation a prompt continues. Such a prompt may lose turns and files."""

    on_too_long: Callable[[int], None] | None = None
    """Called with the estimated tokens of each prompt that a model has refused as too long."""
    capacities: dict[str, Capacity] = field(default_factory=lambda: defaultdict(Capacity))
    """The known limits of each model, by name. Later calls of a tool loop reuse what earlier ones have learned."""

    def add_configured_model(self, model: str, endpoint: ModelEndpoint) -> None:
        """Initialize a model's entry in `capacities` from `[llm]` and the model's API, unless it has one."""
        if model in self.capacities:
            return
        settings = endpoint.settings
        # Some servers silently drop the beginning of a long prompt, so a window that is known is not left to them.
        window_tokens = settings.window_tokens if model == settings.model else 0
        takes_documents = endpoint.accounts.takes_documents(endpoint.accounts.parse(model))
        self.capacities[model] = Capacity(window_tokens * 3 // 4, takes_documents)


class Fitting[M]:
    """Shortens or simplifies the prompt of one model call until the model accepts it.

    Args:
        source: The conversation that the prompt continues. If it is None, only reasoning is ever removed, because the
            call might be a check that must see all its input.
    """

    def __init__(
        self, dialect: Dialect[M], resources: Resources, *, user: str, model: str, source: ConversationSource | None
    ) -> None:
        self._dialect = dialect
        self._resources = resources
        self._user = user
        self._model = model
        self._source = source
        self._capacity = source.capacities[model] if source else Capacity()
        self._refusals = resources.get(Refusals)
        self._known = self._refusals.get(user=user, model=model)
        self._suspected = self._known
        """The prompt parts to change: those that the model is known to refuse, and those that this call suspects."""
        self._has_dropped_reasoning = False

    @property
    def has_remedies(self) -> bool:
        """Whether `fit` may change anything."""
        return bool(self._suspected or self._capacity.budget_tokens or not self._capacity.takes_documents)

    async def send[T](self, prompt: Sequence[M], call: Callable[[list[M]], Awaitable[T]]) -> T:
        """Return the result of a call with as much of a prompt as the model accepts. Raises what `call` raises."""
        fitted = await self.fit(prompt)
        while True:
            try:
                result = await call(fitted)
            except Exception as error:
                fitted = await self.after_refusal(prompt, error)
                if not fitted:
                    raise
            else:
                self.after_success()
                return result

    async def fit(self, prompt: Sequence[M]) -> list[M]:
        """Return the prompt with all changes chosen so far applied, such as PDFs as text or old turns dropped."""
        dialect = self._dialect
        suspected = self._suspected
        if self._has_dropped_reasoning:
            prompt = self._without_reasoning(prompt, before=self._latest_message(prompt))
        elif suspected.has_earlier_reasoning:  # Some providers refuse an open tool loop without its reasoning.
            prompt = self._without_reasoning(prompt, before=dialect.turn_starts(prompt)[-1])
        if not self._source:
            return list(prompt)
        if suspected.pdfs_as_text or not self._capacity.takes_documents:
            prompt = await self._with_pdf_texts(prompt)
        if suspected.files_left_out:
            latest = self._latest_message(prompt)
            earlier = dialect.without_files(prompt[:latest], lambda file: file_digest(file) in suspected.files_left_out)
            prompt = [*earlier, *prompt[latest:]]
        if self._capacity.budget_tokens:
            prompt = dialect.within_budget(prompt, self._capacity.budget_tokens)
        return dialect.alternating(prompt) if suspected.has_repeated_roles else list(prompt)

    async def after_refusal(self, prompt: Sequence[M], error: Exception) -> list[M]:
        """Return what to send of the original prompt after a call has failed, or nothing if no remedy is left."""
        if find_outage(error):  # An account without credit can get the status of a bad request.
            return []
        refused = await self.fit(prompt)
        is_too_long = says_too_long(str(error)) or says_too_long(str(classify(error)))
        remedies = self._shorten(refused) if is_too_long else self._simplify(prompt, error)
        suspected = self._suspected
        for remedy in remedies:
            fitted = await self.fit(prompt)
            if fitted != refused:
                _log.warning("model %s refused the conversation; trying again %s", self._model, remedy)
                return fitted
            self._suspected = suspected
        return []

    def after_success(self) -> None:
        """Cache the changes that made the model accept the prompt, for the same user's later calls."""
        if self._suspected is not self._known:
            self._refusals.add(self._suspected, user=self._user, model=self._model)

    def _shorten(self, refused: list[M]) -> Iterator[str]:
        """Enable one more way to shorten a too long prompt on each iteration, and yield its description for the log."""
        if not self._source:
            return
        capacity = self._capacity
        if self._dialect.pdfs(refused):
            capacity.takes_documents = False
            yield "with the text of its PDFs"
        tokens = self._dialect.tokens(refused)
        if self._source.on_too_long:
            self._source.on_too_long(tokens)
        # With a power of two, the next turn arrives at the same budget, and so at the same cut.
        budget_tokens = 1 << (tokens * 3 // 4).bit_length() >> 1
        if capacity.budget_tokens:
            budget_tokens = min(budget_tokens, capacity.budget_tokens // 2)
        while budget_tokens >= BUDGET_TOKENS_MIN:
            capacity.budget_tokens = budget_tokens
            yield f"with about {budget_tokens:,} tokens of it"
            budget_tokens //= 2

    def _simplify(self, prompt: Sequence[M], error: Exception) -> Iterator[str]:
        """Enable the next fix for an error unrelated to length on each iteration, and yield its description."""
        dialect = self._dialect
        status = getattr(error, "status_code", None)
        refusal = error if isinstance(error, ModelRefusal) else classify(error)  # An error in a stream has no status.
        is_bad_request = refusal.is_bad_request if isinstance(refusal, ModelRefusal) else status in BAD_REQUEST_STATUSES
        earlier = prompt[: self._latest_message(prompt)]
        if is_bad_request:  # This comes first, because it loses nothing.
            self._suspected = replace(self._suspected, has_repeated_roles=True)
            yield "with alternating roles"
        has_reasoning = any(dialect.has_reasoning(each) for each in earlier if dialect.role(each) == "assistant")
        if has_reasoning and (is_bad_request or status == _NOT_FOUND_STATUS):
            self._has_dropped_reasoning = True
            self._suspected = replace(self._suspected, has_earlier_reasoning=True)
            yield "without the reasoning of earlier turns"
        if not is_bad_request:
            return

        # Leaving out the reasoning has not helped. If it is refused too, the next call finds that out.
        so_far = replace(self._suspected, has_earlier_reasoning=self._known.has_earlier_reasoning)
        # The latest PDFs stay at first, because an older one may be at fault, and a scan has no text.
        for messages in earlier, prompt:
            pdfs = set(map(file_digest, dialect.pdfs(messages)))
            self._suspected = replace(so_far, pdfs_as_text=so_far.pdfs_as_text | pdfs)
            yield "with the text of PDFs"
        # The latest files always stay. If one of those is refused, only this turn fails.
        files = set(map(file_digest, dialect.files(earlier)))
        self._suspected = replace(so_far, files_left_out=so_far.files_left_out | files)
        yield "without the files of earlier turns"

    async def _with_pdf_texts(self, prompt: Sequence[M]) -> Sequence[M]:
        texts = {}
        for pdf in self._dialect.pdfs(prompt):
            if not self._capacity.takes_documents or file_digest(pdf) in self._suspected.pdfs_as_text:
                texts[pdf] = await self._resources.get(DocumentTexts).text_of(_decode(pdf), user=self._user)
        return self._dialect.with_pdf_texts(prompt, texts) if texts else prompt

    def _without_reasoning(self, prompt: Sequence[M], *, before: int) -> list[M]:
        dialect = self._dialect
        earlier = prompt[:before]
        edited = [dialect.without_reasoning(each) if dialect.role(each) == "assistant" else each for each in earlier]
        return [*(each for each in edited if each is not None), *prompt[before:]]

    def _latest_message(self, prompt: Sequence[M]) -> int:
        """Return the index of the user's latest message."""
        return max((index for index, each in enumerate(prompt) if self._dialect.role(each) == "user"), default=0)


def _decode(pdf: str) -> bytes:
    try:
        return base64.b64decode(pdf.replace("-", "+").replace("_", "/"))  # Pydantic uses the URL-safe alphabet.
    except ValueError:
        return b""
