"""Decide whether a reply is whole. No I/O.

Clients accept a stream that stops anywhere, and frameworks repair half-written JSON. Together they would turn
`refund(125000)` into `refund(12)`. Three rules prevent that:

1. A stream must have a final event.
2. A reply that calls a tool must not be cut off. Text that is cut off is kept; see metering/cutoffs.py.
3. If the model itself leaves its arguments unfinished, they go only to a client that asks it to correct them.
"""

from __future__ import annotations

from typing import Any

from pydantic_core import from_json

from worker_agent.runtime.llm.reading import PartialReply

_TOKEN_LIMIT_REASONS = ("length", "max_tokens", "model_context_window_exceeded")
_BROKEN_REASONS = ("abort", "error", "network_error", "insufficient_system_resource", "finish_reason_unspecified")
"""Finish reasons with which a server says that it has not finished."""
_FINAL_TYPES = ("message_stop", "response.completed", "response.incomplete", "response.failed", "response.done")
_TYPE_PREFIXES = ("response.", "message_", "content_block_")


class Ending:
    """Tracks the events of one reply, to detect a truncated stream or tool call.

    Compatible servers differ, so any of the usual final events counts: a finish reason, the last event of Responses or
    of Anthropic's Messages, and in Chat Completions also `[DONE]` or the usage in an event of its own.
    """

    def __init__(self, reading: PartialReply) -> None:
        self._reading = reading
        self.has_done_marker = False
        """Whether `[DONE]` has arrived. Clients stop reading there."""
        self._has_final_event = False
        self._has_known_event = False
        self._has_unknown_event = False
        self._has_typed_event = False
        """Whether an event of OpenAI's Responses API or Anthropic's Messages API has arrived.

        `[DONE]` does not prove such a stream complete, because a gateway may append it to a truncated one.
        """

    def read_event(self, event: Any) -> None:
        """Note whether a parsed stream event belongs to a known API, and whether it is a final event."""
        match event:
            case {"choices": [_, *_]}:
                self._has_final_event = False  # Some servers send usage before the content, too.
            case {"choices": _, "usage": dict()} | {"promptFeedback": {"blockReason": _}}:
                self._has_final_event = True
            case {"choices": _} | {"candidates": _} | {"usageMetadata": _}:
                pass
            case {"type": str(kind)} if kind.startswith(_TYPE_PREFIXES):
                self._has_typed_event = True
                self._has_final_event |= kind in _FINAL_TYPES
            case _:
                self._has_unknown_event = True
                return
        self._has_known_event = True

    @property
    def has_end(self) -> bool:
        """Whether anything has arrived that a client would take for the end of the reply."""
        return self.has_done_marker or self._has_final_event or bool(self._reading.reply.finish_reason)

    @property
    def is_other_api(self) -> bool:
        """Whether the events so far belong to an unknown API that has the same path."""
        return self._has_unknown_event and not self._has_known_event

    def is_early(self) -> bool:
        """Return whether a stream that stops now has ended before its final event."""
        finish_reason = self._reading.reply.finish_reason
        if finish_reason:
            return finish_reason in _BROKEN_REASONS
        if self.is_other_api:
            return False  # Its final event is unknown.
        is_ended = self._has_final_event or (self.has_done_marker and not self._has_typed_event)
        # A gateway that has lost its provider may still end the stream properly.
        return not is_ended or self.has_unfinished_arguments()

    def is_tool_call_cut_off(self) -> bool:
        """Return whether the reply calls a tool, and has stopped before the model had finished."""
        if not self._reading.calls_tool:
            return False
        if self._reading.reply.finish_reason in _TOKEN_LIMIT_REASONS:
            return True
        # vLLM and some gateways report "tool_calls" when the limit is reached, so look at the count too.
        counted = self._reading.counted
        is_at_limit = counted is not None and counted.output_tokens >= self._reading.request.output_tokens_max
        return is_at_limit and self.has_unfinished_arguments()

    def has_unfinished_arguments(self) -> bool:
        """Return whether the JSON of a tool call lacks its end."""
        return any(_has_unfinished_json(call) for call in self._reading.reply.tool_calls)


def _has_unfinished_json(tool_call: Any) -> bool:
    """Return whether a call's arguments stop in the middle. Other invalid JSON is for the framework to report."""
    match tool_call:
        case {"function": {"arguments": str(arguments)}} if arguments.strip():
            try:
                from_json(arguments.encode(errors="replace"))
            except ValueError as error:
                return str(error).startswith("EOF while parsing")
    return False
