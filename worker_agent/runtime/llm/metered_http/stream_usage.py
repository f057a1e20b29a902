"""Get the usage of a Chat Completions stream whose caller has not asked for it.

Only the provider can count a document or hidden reasoning, and this API reports the count only on request. So the
meter adds `stream_options.include_usage`. Two rules keep that from breaking the caller:

1. The event with the usage is removed. It has no choices, and callers read `chunk.choices[0]`.
2. If the server refuses the changed request, the caller's own is sent, under the same reservation.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

from worker_agent.runtime.llm.metered_http.libraries import with_body
from worker_agent.runtime.llm.providers import RequestShape
from worker_agent.runtime.llm.reading import MALFORMED
from worker_agent.runtime.llm.recognition import is_signed_for_aws
from worker_agent.runtime.metering.call import ModelRequest

_REFUSAL_STATUSES = (400, 401, 403, 422)
"""The HTTP statuses with which a server may reject the added `include_usage` option.

The server may not know the field, or the request's signature may no longer match the body.
"""
_OPTION_NAMES = (b"stream_options", b"include_usage")


def needs_usage_option(http: Any, request: ModelRequest) -> bool:
    """Return whether to add `include_usage`: a streaming Chat Completions request lacks it, and is not AWS-signed."""
    is_chat_stream = request.parameters.get("stream") and request.url.rstrip("/").endswith("/chat/completions")
    if not is_chat_stream or is_signed_for_aws(http):
        return False
    options = request.parameters.get("stream_options") or {}
    return isinstance(options, dict) and not options.get("include_usage")


class UsageOption:
    """Sends one request with `include_usage` if its server accepts that, and otherwise as it is."""

    def __init__(self, http: Any, request: ModelRequest, refused_shapes: set[RequestShape]) -> None:
        self._http = http
        self._shape = RequestShape(request.url, str(request.model), frozenset(request.parameters))
        self._refused_shapes = refused_shapes
        self._is_named_in_error = False

    async def send(self, send: Callable[[Any], Awaitable[Any]]) -> Any:
        """Call `send` with `include_usage` added to the request, or without it if the server refuses the option."""
        if self._shape not in self._refused_shapes:
            try:
                response = await send(self._changed_request())
                if response.is_success or not self._note_error(response.status_code, await response.aread()):
                    return response
            except Exception as error:
                if not _is_raised_refusal(error):
                    raise
        return self._note_unchanged(await send(self._http))

    def send_blocking(self, send: Callable[[Any], Any]) -> Any:
        """Do what `send` does, for a blocking client."""
        if self._shape not in self._refused_shapes:
            try:
                response = send(self._changed_request())
                if response.is_success or not self._note_error(response.status_code, response.read()):
                    return response
            except Exception as error:
                if not _is_raised_refusal(error):
                    raise
        return self._note_unchanged(send(self._http))

    def _changed_request(self) -> Any:
        fields = json.loads(self._http.content)
        fields["stream_options"] = (fields.get("stream_options") or {}) | {"include_usage": True}
        text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
        return with_body(self._http, text.encode(errors="backslashreplace"))  # Half a surrogate pair stays escaped.

    def _note_error(self, status: int, body: bytes) -> bool:
        """Note whether an error response names the added usage option. Return whether the option may be its cause."""
        self._is_named_in_error = any(name in body for name in _OPTION_NAMES)
        return self._is_named_in_error or status in _REFUSAL_STATUSES

    def _note_unchanged(self, response: Any) -> Any:
        """Return the response to the unmodified request, and remember if it proves that `include_usage` is refused.

        The proof is that the error named the option, and the request succeeded without it. With less, one bad request
        would disable usage reports for every user.
        """
        if self._is_named_in_error and response.is_success:
            self._refused_shapes.add(self._shape)
        return response


def _is_raised_refusal(error: Exception) -> bool:
    """Return whether an error is a refusal that a client's response hook has raised, as with `raise_for_status`."""
    response = getattr(error, "response", None)
    return getattr(response, "status_code", None) in _REFUSAL_STATUSES


class UsageFilter:
    """Removes the event that has only the usage from a stream. No I/O."""

    def __init__(self) -> None:
        self._unfinished_line = b""
        self._is_in_usage = False

    def feed(self, data: bytes, *, is_last: bool = False) -> bytes:
        """Return the stream's lines that `data` completes, except those of the usage event."""
        lines = (self._unfinished_line + data).splitlines(keepends=True)
        self._unfinished_line = b""
        if lines and not is_last and not lines[-1].endswith((b"\n", b"\r")):
            self._unfinished_line = lines.pop()
        kept = []
        for line in lines:
            if not line.isspace():  # A blank line belongs to the event that it ends.
                self._is_in_usage = _is_usage(line)
            if not self._is_in_usage:
                kept.append(line)
        return b"".join(kept)


def _is_usage(line: bytes) -> bool:
    # OpenAI adds `"usage":null` to every event, and parsing them all again would double the meter's work.
    if not line.startswith(b"data:") or b'_tokens"' not in line:
        return False
    try:
        event = json.loads(line.removeprefix(b"data:"))
        return bool(event.get("usage")) and not event.get("choices") and not event.get("error")
    except MALFORMED:
        return False
