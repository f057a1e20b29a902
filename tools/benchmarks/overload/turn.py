"""A turn, and what became of it. Points in time are on the monotonic clock."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import NamedTuple

from tools.benchmarks.stream.tokens import REPLY_TOKENS, TOKEN_INTERVAL_S

MARK = "~"
"""It is in each of the model's tokens once, and nowhere else in a response."""


class User(NamedTuple):
    """A user and their bearer token."""

    name: str
    secret: str


@dataclass(slots=True)
class Turn:
    """The first turn of a new thread."""

    user: User
    sent_s: float
    """When it was due, so that a late client hides no delay. After a retry, when that was sent."""
    task: str = "ask"
    tokens: int = REPLY_TOKENS
    think_s: float = 0.0
    """How long the model waits before its first token. This is no part of any delay."""
    retry_until_s: float = 0.0
    """Until then, a refused request is sent again at once."""
    refusals: int = 0
    is_refused: bool = False
    """Whether the user has given up after a refusal."""
    failure: str = ""
    first_token_s: float | None = None
    ended_s: float = 0.0

    @property
    def message(self) -> str:
        """What the user says."""
        return prompt(self.tokens, self.think_s)

    @property
    def model_s(self) -> float:
        """How long the reply takes with the model alone."""
        return self.think_s + (self.tokens - 1) * TOKEN_INTERVAL_S

    @property
    def is_answered(self) -> bool:
        """Whether a turn that has ended got its whole reply."""
        return not self.is_refused and not self.failure

    @property
    def first_token_delay_s(self) -> float:
        """How long the user waited for a first token, even if none came."""
        return (self.first_token_s or self.ended_s) - self.sent_s - self.think_s

    @property
    def last_token_delay_s(self) -> float:
        """How much later the reply ended than it would have with the model alone."""
        return self.ended_s - self.sent_s - self.model_s


def prompt(tokens: int, think_s: float = 0.0) -> str:
    """Return the message that the model answers with so many tokens."""
    return f"Please say {tokens} after {think_s} seconds"


def arrival_times(rate_per_s: float, *, begun_s: float, duration_s: float) -> list[float]:
    """Return when each request is due. Each falls at random within its own share of the time."""
    generator = random.Random(rate_per_s)
    count = round(rate_per_s * duration_s)
    return [begun_s + (number + generator.random()) / rate_per_s for number in range(count)]
