"""The token usage of one model call."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.api.v1.quota_pb2 import ModelUsage


@dataclass(frozen=True)
class Usage:
    """Tokens and their cost."""

    input_tokens: float = 0
    """Includes the cached ones."""
    cached_tokens: float = 0
    output_tokens: float = 0
    cost_usd: float | None = 0
    """None if the price is unknown."""
    is_estimate: bool = False
    """Whether the provider did not count the tokens."""

    @property
    def tokens(self) -> float:
        """What counts against the token limits."""
        return self.input_tokens + self.output_tokens

    def to_proto(self) -> ModelUsage:
        """Encode it. A call that used nothing is not counted."""
        if not self.tokens and not self.cost_usd:
            return ModelUsage()
        return ModelUsage(
            calls=1,
            input_tokens=self.input_tokens,
            cached_tokens=self.cached_tokens,
            output_tokens=self.output_tokens,
            cost_usd=self.cost_usd or 0,
            unpriced_calls=self.cost_usd is None,
            estimated_calls=self.is_estimate,
        )
