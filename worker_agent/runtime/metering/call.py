"""How a model client describes a call to the meter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.usage import Usage


class CallRefused(InvalidRequest):
    """A model call was not sent, because it could not be metered."""


@dataclass(frozen=True)
class ModelRequest:
    """The description of a model call before it is sent, from which the meter reserves quota."""

    operation: str
    """The kind of call, named as in OpenTelemetry's GenAI conventions: "chat", "text_completion" and so on."""
    url: str
    model: str
    messages: Sequence[Mapping[str, Any]]
    """The prompt, as messages in the format of the Chat Completions API."""
    parameters: Mapping[str, Any]
    input_tokens: int
    """The best estimate of the prompt's tokens. This amount must fit the quota's limits."""
    input_tokens_max: int
    """An upper bound on the prompt's tokens, not capped by the model's context window."""
    output_tokens_max: int
    output_tokens_reserved: int
    """The output tokens to reserve against rate limits and shared limits.

    The user's budget reserves `output_tokens_max` instead.
    """
    units: Mapping[str, float] = field(default_factory=dict)
    """Estimates of other priced amounts, by their names in genai-prices, such as "audio_seconds"."""
    needs_final_count: bool = False
    """Whether a stopped call should still be read to its end, to get the provider's token count.

    No estimate shows files, hidden reasoning or searches, and a crafted text has four times the estimated tokens. So
    this is true of every chat call, unless the provider runs tools that would go on acting.
    """
    has_document: bool = False
    """Whether the prompt has a file such as a PDF, of which `input_tokens` counts only one page."""
    quota_wait_s: float = 0
    """How long to wait in place for a reservation, before the task is throttled."""
    priced_as: str = ""
    """The provider's id in genai-prices, for an address that may not show it, such as a VPC endpoint."""


@dataclass(frozen=True)
class ModelResponse:
    """The reply and the usage of a model call so far. The defaults describe a call that used nothing."""

    usage: Usage = Usage()  # noqa: RUF009  # Immutable.
    """The tokens used so far. The meter adds their cost."""
    message: Mapping[str, Any] | None = None
    finish_reason: str = ""
    id: str = ""
    model: str = ""
    units: Mapping[str, float] = field(default_factory=dict)
    """The provider's counts of priced amounts beyond `usage`, by genai-prices name, such as "web_searches"."""
    price_context: Mapping[str, str] = field(default_factory=dict)
    """The `service_tier` and `speed` that the provider has used."""
    billed_usd: float | None = None
    """The call's cost in US dollars as the provider reports it, or None if the response has no cost."""
