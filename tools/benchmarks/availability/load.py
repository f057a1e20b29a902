"""Who sends requests, and when."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tools.benchmarks.availability.app import TALK_S, TURN_S

USERS = 1_000
"""A user's turns run one at a time. With this many they are 20 s apart, so that one seldom waits for another."""


@dataclass(frozen=True, slots=True)
class Caller:
    """One way to send requests."""

    proxy: str | None
    """None for our client, which needs no proxy."""
    rate_per_s: float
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
    Caller(proxy=None, rate_per_s=12),
    Caller(proxy="haproxy", rate_per_s=12),
    Caller(proxy="haproxy", rate_per_s=12, is_stream=True),
)
"""The objective is judged by these. In the 14 minutes of a full run, they send 30,240 requests."""
CALLERS = (
    *RECOMMENDED,
    Caller(proxy="nginx", rate_per_s=4),
    Caller(proxy="nginx", rate_per_s=4, is_stream=True),
    Caller(proxy="traefik", rate_per_s=4),
    Caller(proxy="traefik", rate_per_s=4, is_stream=True),
)


@dataclass(frozen=True, slots=True)
class Request:
    """A request that is due at some time after the start of the run."""

    id: str
    user: str
    caller: Caller
    due_s: float


def schedule(callers: Sequence[Caller]) -> Iterator[Request]:
    """Yield all callers' requests in the order in which they are due, without end."""

    def times(index: int, caller: Caller) -> Iterator[tuple[float, int]]:
        phase = index / len(callers)  # Otherwise all would send at the same instant.
        return (((count + phase) / caller.rate_per_s, index) for count in itertools.count())

    merged = heapq.merge(*itertools.starmap(times, enumerate(callers)))
    for number, (due_s, index) in enumerate(merged):
        yield Request(id=f"r{number}", user=f"user-{number % USERS}", caller=callers[index], due_s=due_s)
