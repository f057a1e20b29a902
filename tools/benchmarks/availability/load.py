"""Who sends requests, and when."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tools.benchmarks.availability.app import TALK_S, TURN_S

USERS = 1_000
"""A user's turns run one at a time. At 50 requests a second they are 20 s apart, so one seldom waits for another."""
REQUESTS_MIN = 30_000
"""If none of so many is bad, 99.99 % is shown with a confidence of 95 %."""


@dataclass(frozen=True, slots=True)
class Caller:
    """One way to send requests."""

    proxy: str | None
    """None for our client, which needs no proxy."""
    weight: int
    """The callers divide the load by their weights."""
    is_stream: bool = False

    @property
    def name(self) -> str:
        """The name in the results."""
        if self.proxy is None:
            return "client"
        return f"{self.proxy}-stream" if self.is_stream else self.proxy

    @property
    def work_s(self) -> float:
        """The time that the handler itself takes, which is not a delay."""
        return TALK_S if self.is_stream else TURN_S


RECOMMENDED = (
    Caller(proxy=None, weight=3),
    Caller(proxy="haproxy", weight=3),
    Caller(proxy="haproxy", weight=3, is_stream=True),
)
"""The objective is judged by these."""
CALLERS = (
    *RECOMMENDED,
    Caller(proxy="nginx", weight=1),
    Caller(proxy="nginx", weight=1, is_stream=True),
    Caller(proxy="traefik", weight=1),
    Caller(proxy="traefik", weight=1, is_stream=True),
)


@dataclass(frozen=True, slots=True)
class Request:
    """A request that is due at some time after the start of its load."""

    id: str
    user: str
    caller: Caller
    due_s: float


@dataclass(frozen=True, slots=True)
class Load:
    """Some callers, and the requests a second that they send together."""

    callers: Sequence[Caller]
    rate_per_s: float

    def rate_of(self, caller: Caller) -> float:
        """Return one caller's requests a second."""
        return self.rate_per_s * caller.weight / sum(each.weight for each in self.callers)

    def schedule(self, numbers: Iterator[int]) -> Iterator[Request]:
        """Yield the requests in the order in which they are due. `numbers` keeps their ids apart from other loads'."""

        def times(index: int, caller: Caller) -> Iterator[tuple[float, int]]:
            phase = index / len(self.callers)  # Otherwise all would send at the same instant.
            rate_per_s = self.rate_of(caller)
            return (((count + phase) / rate_per_s, index) for count in itertools.count())

        merged = heapq.merge(*itertools.starmap(times, enumerate(self.callers)))
        for number, (due_s, index) in zip(numbers, merged, strict=False):
            yield Request(id=f"r{number}", user=f"user-{number % USERS}", caller=self.callers[index], due_s=due_s)
