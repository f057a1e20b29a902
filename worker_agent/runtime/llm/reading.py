"""Assemble a model's reply and its usage from a response, or from the events of a stream. It does no I/O.

The shape of the JSON tells the API: Chat Completions, Completions, Responses, Anthropic's Messages, or Gemini.
"""

from __future__ import annotations

import json
import time
from dataclasses import replace
from typing import Any

from coordinator.common.model.usage import Usage
from coordinator.features.quotas.usage import NAME_CHARS_MAX
from worker_agent.runtime.llm.messages import TOKEN_BYTES_TYPICAL, Reply, estimate_tokens
from worker_agent.runtime.metering.call import ModelRequest, ModelResponse
from worker_agent.runtime.metering.counts import ProviderCounts

MALFORMED = (LookupError, TypeError, AttributeError, ValueError)
"""What reading JSON of an unexpected shape raises."""
_REASONING_FIELDS = ("reasoning_content", "reasoning", "reasoning_details", "thinking_blocks", "extra_content")
_ENDS = ("response.completed", "response.incomplete", "response.failed")
_CLIENT_CALLS = (
    "function_call",
    "custom_tool_call",
    "computer_call",
    "shell_call",
    "local_shell_call",
    "apply_patch_call",
)
"""The items of the Responses API that ask the caller to run something."""


class PartialReply:
    """As much of a reply as has arrived, so that an interrupted call can be charged."""

    def __init__(self, request: ModelRequest) -> None:
        self.request = request
        self.reply = Reply()
        self.is_billable = False
        """Whether the provider may have worked on the request."""
        self.charges_most = False
        """Whether to charge all the reserved output, because the provider may have done work that it never reports."""
        self.answered_at_s: float | None = None
        """The `perf_counter` time at which a streamed answer began."""
        self.pieces = 0
        """How many pieces of text, reasoning or tool calls a stream has sent. Each is at least one token."""
        self.error = ""
        """A failure that the provider has reported in spite of the status 200."""
        self.counted: Usage | None = None
        """The provider's latest token counts."""
        self.calls_tool = False
        """Whether the caller is asked to run a tool. Tools that the provider runs do not count."""
        self._calls_by_index: dict[object, dict[str, Any]] = {}
        self._is_stream = False
        self._other_bytes = 0
        """Output that `reply` does not hold, such as further choices."""
        self._counts = ProviderCounts(has_output=request.operation != "embeddings")
        self._labels: dict[str, str] = {}

    @property
    def is_counted(self) -> bool:
        """Whether the provider's final count has arrived."""
        return bool(self.counted and (self.reply.finish_reason or not self._is_stream))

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
        if not self.is_billable:
            return Usage()
        reply, counted = self.reply, self.counted or Usage(self.request.input_tokens)
        if self.is_counted:
            return counted
        output = estimate_tokens([reply.text, reply.reasoning, reply.tool_calls], TOKEN_BYTES_TYPICAL)
        output = max(output + self._other_bytes // TOKEN_BYTES_TYPICAL, self.pieces)
        if self.charges_most:
            output = max(output, self.request.output_tokens_reserved)
        return replace(counted, output_tokens=max(output, counted.output_tokens), is_estimate=True)

    def read(self, response: Any) -> None:
        """Take a whole response. Raises one of MALFORMED, after it has taken the usage."""
        self._read_usage(response)
        if response.get("error") and not response.get("choices"):
            self.error = str(response["error"])
        elif self.request.operation not in ("chat", "text_completion"):
            self.reply.text = str(response.get("text") or "")
        elif "candidates" in response:
            self._add_candidates(response["candidates"])
        elif "output" in response:
            self._read_output(response)
        elif response.get("type") == "message":
            self.reply.finish_reason = response.get("stop_reason") or ""
            for block in response["content"]:
                self._add_block(block)
        else:
            first, *others = response["choices"]
            self._other_bytes = len(json.dumps(others)) if others else 0
            self.reply.finish_reason = first.get("finish_reason") or ""
            message = {"content": first["text"]} if "text" in first else first["message"]
            self.reply.tool_calls = message.get("tool_calls") or []
            self._add_message(message)

    def read_event(self, event: Any) -> str:
        """Take an event of a stream, and return the text that it adds. Raises one of MALFORMED."""
        self._is_stream, reply, chars = True, self.reply, len(self.reply.text)
        self._read_usage(event)
        match event:
            case {"error": error} if error:
                self.error = str(error)
            case {"choices": [*choices]}:
                for choice in choices:
                    self._add_choice(choice)
            case {"candidates": [*candidates]}:
                self._add_candidates(candidates)
            case {"type": "error"}:
                self.error = str(event)
            case {"type": kind, "response": response} if kind in _ENDS:
                self.read(response)
                return ""
            case {"type": "response.output_item.added", "item": {"type": kind}}:
                self.calls_tool |= kind in _CLIENT_CALLS
            case {"type": "message_start", "message": message}:
                self._read_usage(message)
            case {"type": "message_delta", "delta": delta}:
                reply.finish_reason = delta.get("stop_reason") or ""
            case {"type": "content_block_start", "content_block": block}:
                self._add_block(block | {"input": None})
            case {"type": "content_block_delta", "delta": block}:
                self.pieces += 1
                self._add_block(block)
            case {"type": str(kind), "delta": str(piece)}:
                self.pieces += 1
                if kind in ("response.output_text.delta", "response.refusal.delta", "transcript.text.delta"):
                    reply.text += piece
                elif kind in ("response.reasoning_summary_text.delta", "response.reasoning_text.delta"):
                    reply.reasoning += piece
                elif "audio" not in kind:
                    self._other_bytes += len(piece)
            case {"type": str(kind), "usage": {}} if kind.endswith((".completed", ".done")):
                reply.finish_reason = "stop"
        if reply.text or reply.tool_calls:
            self.answered_at_s = self.answered_at_s or time.perf_counter()
        return reply.text[chars:]

    def _add_choice(self, choice: dict[str, Any]) -> None:
        reply, delta = self.reply, choice.get("delta") or {"content": choice.get("text")}
        self.pieces += any(delta.get(name) for name in ("content", "refusal", "tool_calls", *_REASONING_FIELDS))
        if choice.get("index"):
            self._other_bytes += len(str(delta.get("content") or ""))
            return
        reply.finish_reason = choice.get("finish_reason") or reply.finish_reason
        self._add_message(delta)
        for fragment in delta.get("tool_calls") or []:
            self._add_call_fragment(fragment)

    def _add_call_fragment(self, fragment: dict[str, Any]) -> None:
        function = fragment.get("function") or {}
        index = fragment.pop("index", None)
        call = self._calls_by_index.get(index)
        if call is None or (index is None and function.get("name")):  # Without indexes, a name starts the next call.
            call = self._calls_by_index[index] = fragment | {"function": {"name": "", "arguments": ""}}
            self.reply.tool_calls.append(call)
        for name in ("name", "arguments"):
            call["function"][name] += function.get(name) or ""

    def _add_candidates(self, candidates: list[Any]) -> None:
        self.pieces += 1
        for first in (each for each in candidates if not each.get("index")):
            self.reply.finish_reason = first.get("finishReason", self.reply.finish_reason).lower()
            for part in first.get("content", {}).get("parts", []):
                self._add_block(part)

    def _add_message(self, message: dict[str, Any]) -> None:
        reply = self.reply
        self.calls_tool |= bool(message.get("tool_calls") or message.get("function_call"))
        if isinstance(content := message.get("content") or message.get("refusal") or "", list):
            for block in content:
                self._add_block(block)
        else:
            reply.text += content
        if isinstance(reasoning := message.get("reasoning_content") or message.get("reasoning"), str):
            reply.reasoning += reasoning

    def _add_block(self, block: dict[str, Any]) -> None:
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

    def _read_output(self, response: dict[str, Any]) -> None:
        reply = self.reply = Reply(id=self.reply.id)
        self._other_bytes = 0
        for item in response["output"]:
            self.calls_tool |= item.get("type") in _CLIENT_CALLS
            match item.get("type"):
                case "message":
                    for block in item["content"]:
                        self._add_block(block)
                case "function_call":
                    reply.tool_calls.append(_tool_call(item["call_id"], item["name"], item["arguments"]))
                case "reasoning":
                    reply.reasoning += "\n\n".join(
                        part["text"] for part in item.get("content") or item.get("summary") or []
                    )
        match response.get("status"):
            case "queued" | "in_progress":
                self.charges_most, self.counted = True, None
            case "failed":
                self.error = str(response.get("error"))
            case "incomplete":
                reason = (response.get("incomplete_details") or {}).get("reason") or "incomplete"
                reply.finish_reason = "length" if reason == "max_output_tokens" else reason
            case _:
                reply.finish_reason = "tool_calls" if reply.tool_calls else "stop"

    def _read_usage(self, response: dict[str, Any]) -> None:
        for name in ("id", "model"):
            if isinstance(value := response.get(name), str) and value:
                self._labels[name] = value[:NAME_CHARS_MAX]
        self.reply.id = self._labels.get("id", "")
        self._counts.read(response)
        self.counted = self._counts.usage


def _tool_call(call_id: object, name: object, arguments: object) -> dict[str, Any]:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}
