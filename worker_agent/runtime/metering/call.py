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
    """What is known before a call is sent."""

    operation: str
    """As in the GenAI conventions of OpenTelemetry: "chat", "text_completion" and so on."""
    url: str
    model: str
    messages: Sequence[Mapping[str, Any]]
    """In the format of the Chat Completions API."""
    parameters: Mapping[str, Any]
    input_tokens: int
    """The best estimate, which must fit the limits."""
    input_tokens_max: int
    """Regardless of the model's window."""
    output_tokens_max: int
    output_tokens_reserved: int
    """What rates and shared limits hold for the reply. The user's budget holds `output_tokens_max`."""
    units: Mapping[str, float] = field(default_factory=dict)
    """Estimates of other priced amounts, by their names in genai-prices, such as "audio_seconds"."""
    needs_final_count: bool = False
    """Whether only the provider can count it, and it is safe to let it finish after a stop."""
    quota_wait_s: float = 0
    """How long to wait in place for a reservation, before the task is throttled."""
    priced_as: str = ""
    """The provider's id in genai-prices, for an address that may not show it, such as a VPC endpoint."""


@dataclass(frozen=True)
class ModelResponse:
    """What has arrived so far. The default stands for a call that the provider has not worked on."""

    usage: Usage = Usage()  # noqa: RUF009  # Immutable.
    """The meter fills in the cost."""
    message: Mapping[str, Any] | None = None
    finish_reason: str = ""
    id: str = ""
    model: str = ""
    units: Mapping[str, float] = field(default_factory=dict)
    """Other priced amounts that the provider has counted."""
    price_context: Mapping[str, str] = field(default_factory=dict)
    """The `service_tier` and `speed` that the provider has used."""
    billed_usd: float | None = None
    """What the response says that the call has cost."""
