"""The interface between the stand-in model server and each provider API that it imitates."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from worker_agent.testing.stand_in.answer import Answer
from worker_agent.testing.stand_in.cache import CacheUse, PrefixCache
from worker_agent.testing.stand_in.request import Json, ModelRequest, Refusal


@dataclass(frozen=True, kw_only=True)
class Received:
    """An HTTP request with a JSON body."""

    path: str
    headers: Mapping[str, str] = field(repr=False)
    body: Json
    api_key: str = field(repr=False)


@dataclass(frozen=True)
class Event:
    """A server-sent event."""

    data: Json | str
    chars: int = 0
    """How many characters of the answer it delivers."""

    def encode(self) -> bytes:
        """Return the event in its wire format. If the data has a "type" field, that becomes the event's name."""
        if isinstance(self.data, str):
            return f"data: {self.data}\n\n".encode()
        name = f"event: {self.data['type']}\n" if "type" in self.data else ""
        return f"{name}data: {json.dumps(self.data)}\n\n".encode()


class Api(ABC):
    """One provider's wire format and rules."""

    stream_type = "text/event-stream"
    sends_retry_after = True
    """Whether an error's delay is in the header Retry-After."""

    @abstractmethod
    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return a request's API key. Raises Refusal if it has none."""

    @abstractmethod
    def wrong_key(self, api_key: str) -> Refusal:
        """Return the provider's error for an invalid API key."""

    @abstractmethod
    def parse(self, received: Received) -> ModelRequest:
        """Validate a request, and convert it to the provider-independent `ModelRequest`.

        Raises Refusal, or an error such as KeyError if the JSON has the wrong shape.
        """

    @abstractmethod
    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the refusal of a prompt that exceeds the context window."""

    @abstractmethod
    def use_cache(self, cache: PrefixCache, request: ModelRequest) -> CacheUse:
        """Apply the provider's prompt caching rules to a request, and return the numbers of tokens read and written."""

    @abstractmethod
    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return the body of a response that is not streamed."""

    @abstractmethod
    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the events of a streamed response."""

    @abstractmethod
    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response."""

    def refuse_stream(self, events: Iterator[Event], refusal: Refusal) -> list[Event]:
        """Return a stream that fails before any output. `events` are those of a stream that succeeds."""
        return [Event(self.render_error(refusal))]

    def error_event(self, message: str) -> Event:
        """Return the event of a server that fails during a stream."""
        return Event(self.render_error(Refusal(message, status=503)))
