"""Assemble a model's reply and its usage from a response, or from the events of a stream. It does no I/O.

The shape of the JSON tells the API: Chat Completions, Completions, Responses, Anthropic's Messages, or Gemini.
Only what metering needs is kept. The caller's own client reads the reply for the caller.
"""

from __future__ import annotations

import json
import time
from dataclasses import replace
from typing import Any

from coordinator.common.model.usage import Usage
from coordinator.fleet.quotas.usage import NAME_CHARS_MAX
from worker_agent.common.conversation.budget import TOKEN_BYTES
from worker_agent.runtime.llm.messages import Reply, estimate_tokens
from worker_agent.runtime.metering.call import ModelRequest, ModelResponse
from worker_agent.runtime.metering.counts import ProviderCounts

MALFORMED = (LookupError, TypeError, AttributeError, ValueError)
"""The exception types that reading JSON of an unexpected shape can raise."""
_REASONING_FIELDS = ("reasoning_content", "reasoning", "reasoning_details", "thinking_blocks", "extra_content")
_ENDS = ("response.completed", "response.incomplete", "response.failed")
_TEXT_DELTAS = ("response.output_text.delta", "response.refusal.delta", "transcript.text.delta")
_REASONING_DELTAS = ("response.reasoning_summary_text.delta", "response.reasoning_text.delta")
_CLIENT_CALLS = (
    "function_call",
    "custom_tool_call",
    "computer_call",
    "shell_call",
    "local_shell_call",
    "apply_patch_call",
)
"""The items of the Responses API that ask the caller to run something."""


class CallNumbers:
    """Tells which tool call a fragment of a Chat Completions stream belongs to.

    The index should say so, but Ollama and some gateways give every call the index 0, and others give none.
    """

    def __init__(self) -> None:
        self._ids: list[str | None] = []
        self._latest_by_index: dict[int | None, int] = {}

    def number(self, index: int | None, call_id: str | None, *, has_name: bool) -> int:
        """Return the position of the next fragment's call, counted from 0."""
        latest = self._latest_by_index.get(index)
        if latest is not None:
            has_other_id = bool(call_id and self._ids[latest]) and call_id != self._ids[latest]
            starts_call = has_name and (index is None or has_other_id)
            if not starts_call:
                return latest
        self._latest_by_index[index] = len(self._ids)
        self._ids.append(call_id)
        return self._latest_by_index[index]


class PartialReply:
    """As much of a reply as has arrived, so that an interrupted call can be charged."""

    def __init__(self, request: ModelRequest) -> None:
        self.request = request
        self.reply = Reply()
        self.is_billable = False
        """Whether the provider may have worked on the request."""
        self.assumed_output_tokens = 0
        """The minimum output tokens to charge if no final count arrives. The provider may have done unreported work."""
        self.began_at_s: float | None = None
        """The `perf_counter` time at which a stream first had or announced any output, which may be reasoning."""
        self.answered_at_s: float | None = None
        """The `perf_counter` time at which a streamed answer began."""
        self.pieces = 0
        """How many pieces of text, reasoning or tool calls a stream has sent. Each is at least one token."""
        self.error: object = None
        """The first failure that the provider has reported in spite of the status 200, as parsed JSON."""
        self.has_error_event = False
        """Whether `error` came from a stream event of the form `{"error": ...}`."""
        self.counted: Usage | None = None
        """The provider's latest token counts."""
        self.calls_tool = False
        """Whether the caller is asked to run a tool. Tools that the provider runs do not count."""
        self._call_numbers = CallNumbers()
        self._is_stream = False
        self._has_announced_output = False
        self._opening_count: Usage | None = None
        """The count with which Anthropic opens a stream. It names output tokens before there are any."""
        self._other_bytes = 0
        """The size of the output that `reply` does not hold, such as further choices. It adds to the token estimate."""
        self._counts = ProviderCounts(has_output=request.operation != "embeddings")
        self._labels: dict[str, str] = {}
        """The "id" and the "model" that the provider has named."""

    @property
    def is_counted(self) -> bool:
        """Whether the provider's final count has arrived."""
        return bool(self.counted and (self.reply.finish_reason or not self._is_stream))

    @property
    def has_output(self) -> bool:
        """Whether the model has sent, announced or counted any output."""
        reply = self.reply
        if self.pieces or self._has_announced_output or reply.text or reply.reasoning or reply.tool_calls:
            return True
        return bool(self.counted and self.counted.output_tokens and self.counted != self._opening_count)

    @property
    def is_charged(self) -> bool:
        """Whether the call costs anything. An error before any output is free, like one with an HTTP status."""
        return self.is_billable and (not self.error or self.has_output)

    @property
    def has_reasoned_silently(self) -> bool:
        """Whether the provider counted reasoning of which its stream gave no sign."""
        if not self._is_stream or self._has_announced_output or self.reply.reasoning:
            return False
        return self._counts.has_reasoning

    def response(self) -> ModelResponse:
        """Describe what has arrived for the meter."""
        return ModelResponse(
            usage=self.usage(),
            message=self.reply.message,
            finish_reason=str(self.reply.finish_reason),
            units=self._counts.units,
            price_context=self._counts.price_context,
            billed_usd=self._counts.billed_usd,
            **self._labels,
        )

    def usage(self) -> Usage:
        """Return the tokens used so far. What the provider has not counted is estimated."""
        if not self.is_charged:
            return Usage()
        counted = self.counted or Usage(self.request.input_tokens)
        if self.is_counted:
            return counted
        reply = self.reply
        output = estimate_tokens([reply.text, reply.reasoning, reply.tool_calls])
        output_min = max(self.pieces, 1 if reply.text else 0, self.assumed_output_tokens)
        output = max(output + self._other_bytes // TOKEN_BYTES, output_min)
        return replace(counted, output_tokens=max(output, counted.output_tokens), is_estimate=True)

    def assume_usual_output(self) -> None:
        """Charge all the reserved output, unless the provider's count arrives."""
        self.assumed_output_tokens = self.request.output_tokens_reserved

    def read(self, response: Any) -> None:
        """Parse a complete JSON response into the reply and its usage.

        Raises one of MALFORMED for an unexpected shape, but only after the usage has been stored.
        """
        self._read_usage(response)
        if response.get("error") and not response.get("choices"):
            self.error = self.error or response["error"]  # `response.failed` repeats an error, without its type.
            self._has_announced_output |= bool(response.get("output"))
        elif self.request.operation not in ("chat", "text_completion"):
            self.reply.text = str(response.get("text") or "")
        elif "candidates" in response:
            self._add_candidates(response["candidates"])
        elif "output" in response:
            self._read_output(response)
        elif response.get("type") == "message":
            self._read_anthropic_message(response)
        else:
            self._read_choices(response["choices"])

    def read_event(self, event: Any) -> None:
        """Add one parsed stream event to the reply and its usage. Raises one of MALFORMED."""
        self._is_stream = True
        self._read_usage(event)
        match event:
            case {"error": error} if error:
                self.error = self.error or error
                self.has_error_event = True
            case {"choices": [*choices]}:
                for choice in choices:
                    self._add_choice(choice)
            case {"candidates": [*candidates]}:
                self._add_candidates(candidates)
            case {"type": "error"}:
                self.error = self.error or event
            case {"type": kind, "response": response} if kind in _ENDS:
                self.read(response)  # It repeats the whole reply, which therefore does not begin now.
                return
            case {"type": str(kind)} if kind.startswith(("message_", "content_block_")):
                self._add_anthropic_event(event)
            case _:
                self._add_openai_event(event)
        if not self.began_at_s and (self.pieces or self._has_announced_output):
            self.began_at_s = time.perf_counter()
        if not self.answered_at_s and (self.reply.text or self.reply.tool_calls):
            self.answered_at_s = time.perf_counter()

    def _read_usage(self, response: dict[str, Any]) -> None:
        for name in ("id", "model"):
            value = response.get(name)
            if isinstance(value, str) and value:
                self._labels[name] = value[:NAME_CHARS_MAX]
        self.reply.id = self._labels.get("id", "")
        self._counts.read(response)
        self.counted = self._counts.usage

    def _add_block(self, block: dict[str, Any]) -> None:
        """Add a part of a message's content, or a piece of one, in the form of any API."""
        reply = self.reply
        match block:
            case {"thinking": str(text)} | {"thought": True, "text": str(text)}:
                reply.reasoning += text
            case {"functionCall": {"name": name, **call}}:
                self.calls_tool = True
                reply.tool_calls.append(_tool_call(call.get("id"), name, json.dumps(call.get("args"))))
            case {"text": str(text)} | {"refusal": str(text)}:
                reply.text += text
            case {"thinking": [*parts]}:
                reply.reasoning += "".join(part.get("text", "") for part in parts)
            case {"type": "tool_use" | "server_tool_use", "name": name, "input": arguments}:
                self.calls_tool |= block["type"] == "tool_use"
                reply.tool_calls.append(_tool_call(block.get("id"), name, json.dumps(arguments) if arguments else ""))
            case {"partial_json": str(text)} if reply.tool_calls:
                reply.tool_calls[-1]["function"]["arguments"] += text

    # Chat Completions and Completions

    def _read_choices(self, choices: list[Any]) -> None:
        first, *others = choices
        self._other_bytes = len(json.dumps(others)) if others else 0
        self.reply.finish_reason = first.get("finish_reason") or ""
        message = {"content": first["text"]} if "text" in first else first["message"]
        self.reply.tool_calls = message.get("tool_calls") or []
        self._add_message(message)

    def _add_choice(self, choice: dict[str, Any]) -> None:
        delta = choice.get("delta") or {"content": choice.get("text")}
        if any(delta.get(name) for name in ("content", "refusal", "tool_calls", *_REASONING_FIELDS)):
            self.pieces += 1
        if choice.get("index"):  # It belongs to a further choice.
            self._other_bytes += len(str(delta.get("content") or ""))
            return
        self.reply.finish_reason = choice.get("finish_reason") or self.reply.finish_reason
        self._add_message(delta)
        for fragment in delta.get("tool_calls") or []:
            self._add_call_fragment(fragment)

    def _add_message(self, message: dict[str, Any]) -> None:
        """Add the text and the reasoning of a message, or of a delta."""
        self.calls_tool |= bool(message.get("tool_calls") or message.get("function_call"))
        content = message.get("content") or message.get("refusal") or ""
        if isinstance(content, list):
            for block in content:
                self._add_block(block)
        else:
            self.reply.text += content
        reasoning = message.get("reasoning_content") or message.get("reasoning")
        if isinstance(reasoning, str):
            self.reply.reasoning += reasoning

    def _add_call_fragment(self, fragment: dict[str, Any]) -> None:
        function = fragment.get("function") or {}
        index = fragment.pop("index", None)
        number = self._call_numbers.number(index, fragment.get("id"), has_name=bool(function.get("name")))
        if number == len(self.reply.tool_calls):
            self.reply.tool_calls.append(fragment | {"function": {"name": "", "arguments": ""}})
        call = self.reply.tool_calls[number]
        for name in ("name", "arguments"):
            call["function"][name] += function.get(name) or ""

    # Responses, and OpenAI's streams of images and audio

    def _read_output(self, response: dict[str, Any]) -> None:
        reply = Reply(id=self.reply.id)
        self.reply = reply  # It replaces what a stream has sent.
        self._other_bytes = 0
        for item in response["output"]:
            self._add_output_item(item)
        match response.get("status"):
            case "queued" | "in_progress":  # It runs in the background, and its usage is never seen here.
                self.assume_usual_output()
                self.counted = None
            case "failed":
                self.error = self.error or "the response has failed"
            case "incomplete":
                reason = (response.get("incomplete_details") or {}).get("reason") or "incomplete"
                reply.finish_reason = "length" if reason == "max_output_tokens" else reason
            case _:
                reply.finish_reason = "tool_calls" if reply.tool_calls else "stop"

    def _add_output_item(self, item: dict[str, Any]) -> None:
        self.calls_tool |= item.get("type") in _CLIENT_CALLS
        match item.get("type"):
            case "message":
                for block in item["content"]:
                    self._add_block(block)
            case "function_call":
                self.reply.tool_calls.append(_tool_call(item["call_id"], item["name"], item["arguments"]))
            case "reasoning":
                parts = item.get("content") or item.get("summary") or []
                self.reply.reasoning += "\n\n".join(part["text"] for part in parts)

    def _add_openai_event(self, event: Any) -> None:
        match event:
            case {"type": "response.output_item.added", "item": {"type": kind}}:
                self._has_announced_output = True
                self.calls_tool |= kind in _CLIENT_CALLS
            case {"partial_image_index": _}:
                self._has_announced_output = True
            case {"type": str(kind), "delta": str(piece)}:
                self.pieces += 1
                if kind in _TEXT_DELTAS:
                    self.reply.text += piece
                elif kind in _REASONING_DELTAS:
                    self.reply.reasoning += piece
                elif "audio" not in kind:  # The length of encoded sound says nothing about its tokens.
                    self._other_bytes += len(piece)
            case {"type": str(kind), "usage": {}} if kind.endswith((".completed", ".done")):
                self.reply.finish_reason = "stop"

    # Anthropic's Messages

    def _read_anthropic_message(self, message: dict[str, Any]) -> None:
        self.reply.finish_reason = message.get("stop_reason") or ""
        for block in message["content"]:
            self._add_block(block)

    def _add_anthropic_event(self, event: Any) -> None:
        match event:
            case {"type": "message_start", "message": message}:
                self._read_usage(message)
                self._opening_count = self.counted
            case {"type": "message_delta", "delta": delta}:
                self.reply.finish_reason = delta.get("stop_reason") or ""
            case {"type": "content_block_start", "content_block": block}:
                self._has_announced_output = True
                self._add_block(block | {"input": None})  # A tool's arguments follow as deltas.
            case {"type": "content_block_delta", "delta": block}:
                self.pieces += 1
                self._add_block(block)

    # Gemini

    def _add_candidates(self, candidates: list[Any]) -> None:
        self.pieces += 1
        for candidate in candidates:
            if candidate.get("index"):
                continue
            self.reply.finish_reason = candidate.get("finishReason", self.reply.finish_reason).lower()
            for part in candidate.get("content", {}).get("parts", []):
                self._add_block(part)


def _tool_call(call_id: object, name: object, arguments: object) -> dict[str, Any]:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}
