"""Read the response to one model request, and tell how the call has ended. It does no I/O."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from worker_agent.common.model_errors import (
    ModelError,
    ModelOutage,
    cut_off_error,
    early_end_error,
    unfinished_arguments_error,
)
from worker_agent.runtime.llm.metered_http.ending import Ending
from worker_agent.runtime.llm.metered_http.framing import Framing
from worker_agent.runtime.llm.provider_errors import event_error
from worker_agent.runtime.llm.providers import KeyOwner, host_of
from worker_agent.runtime.llm.reading import MALFORMED, PartialReply
from worker_agent.runtime.metering.call import ModelRequest

_TEXT_OPERATIONS = ("chat", "text_completion")
_STRICT_CLIENTS = ("pydantic-ai/",)
"""User-Agent prefixes of clients that ask the model to correct truncated JSON, instead of completing it."""


class Receiver:
    """Parses the body of a successful HTTP response, and detects a failed or truncated reply.

    Call `begin`, and then either `take_whole`, or `feed` for each chunk followed by `complete`.
    """

    def __init__(
        self, request: ModelRequest, account: KeyOwner, *, hides_errors: bool = False, user_agent: str = ""
    ) -> None:
        self.reading = PartialReply(request)
        self.account = account
        self.host = host_of(request)
        self.content_type = ""
        self.chunks: list[bytes] = []
        """The decoded body so far."""
        self.on_content: Callable[[], object] = lambda: None
        """Called when a stream has sent more of the reply, and not merely kept the connection open."""
        self._hides_errors = hides_errors
        self._has_strict_client = user_agent.startswith(_STRICT_CLIENTS)
        self._framing = Framing()
        self._ending = Ending(self.reading)
        self._is_text = request.operation in _TEXT_OPERATIONS
        self._has_seen_event = False
        self._is_complete = False

    def begin(self, content_type: str) -> None:
        """Store the response's Content-Type, which decides how the body is parsed."""
        self.content_type = content_type
        self._framing.is_binary = "amazon.eventstream" in content_type

    @property
    def has_events(self) -> bool:
        """Whether the body is to be read as a stream of events. Some servers give a stream the wrong type."""
        asks_for_stream = bool(self.reading.request.parameters.get("stream"))
        return "event-stream" in self.content_type or (asks_for_stream and "json" not in self.content_type)

    @property
    def is_done(self) -> bool:
        """Whether the provider will send nothing more."""
        return self._is_complete or self._ending.has_done_marker

    @property
    def has_begun(self) -> bool:
        """Whether a stream is past the point at which the provider could refuse the request."""
        if self.reading.error:
            return self.reading.has_output
        return self.reading.has_output or self._ending.has_end or self._ending.is_other_api or not self._is_text

    def take_whole(self, body: bytes) -> None:
        """Store and parse a complete response body."""
        if self.has_events:
            self.feed(body)
        else:
            self.chunks.append(body)
            try:
                self.reading.read(json.loads(body))
            except MALFORMED:
                self.reading.assume_usual_output()
        self.complete()

    def feed(self, data: bytes) -> None:
        """Store the next decompressed bytes of a stream, and parse the events that they complete."""
        self.chunks.append(data)
        self._read_events(data)

    def complete(self) -> None:
        """Note that the body has ended."""
        self._read_events(b"\n")  # The last line may lack its end.
        self._is_complete = True
        if not self._is_text:
            self.reading.assume_usual_output()

    def _read_events(self, data: bytes) -> None:
        pieces_before = self.reading.pieces
        for text in self._framing.feed(data):
            self._has_seen_event = True
            if text == b"[DONE]":
                self._ending.has_done_marker = True
                continue
            with suppress(*MALFORMED):
                event: Any = json.loads(text)
                self._ending.read_event(event)
                self.reading.read_event(event)
        if self.reading.pieces > pieces_before:
            self.on_content()

    def hides_error(self) -> bool:
        """Return whether an error in the body of a 200 response must be replaced with a failure of the request.

        Otherwise the app's client would report the error without the request, and outages.py could not recognize it as
        the provider's.
        """
        if not self._hides_errors or not self.reading.error:
            return False
        # For such an event, the clients of OpenAI and Anthropic raise an error that has the request. Gemini's has none.
        is_gemini = ":streamGenerateContent" in self.reading.request.url
        return is_gemini or not self.reading.has_error_event

    def hides_end(self) -> bool:
        """Return whether to withhold the latest bytes from the caller, because they end a failed or truncated reply.

        A client that saw the final event would act on the reply.
        """
        if self.reading.error:
            return self.hides_error()
        return self._ending.has_end and self.failure() is not None

    def failure(self) -> ModelError | None:
        """Return what is wrong with the reply, as far as that is known yet."""
        if self.reading.error:
            error = event_error(self.host, self.reading.error, self.account.keys)
            if isinstance(error, ModelOutage):
                error.is_unanswered = not self.reading.has_output
            return error
        if not self._is_text or not (self._is_complete or self._ending.has_end):
            return None
        is_stream = self._has_seen_event or self._framing.is_binary or "event-stream" in self.content_type
        if is_stream and self._ending.is_early():
            return early_end_error(self.host)
        if self._ending.is_tool_call_cut_off():
            return cut_off_error(self.reading.request.model)
        if self.reading.calls_tool and not self._has_strict_client and self._ending.has_unfinished_arguments():
            return unfinished_arguments_error(self.reading.request.model)
        return None
