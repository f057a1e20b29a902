"""Bedrock's Converse API.

Like Bedrock, it checks its own rules, and then translates the request for the model. Here that is always to Messages.
"""

from __future__ import annotations

import json
import re
import struct
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from worker_agent.testing.stand_in.answer import Answer, Finish
from worker_agent.testing.stand_in.apis.base import Event, Received
from worker_agent.testing.stand_in.apis.messages import MessagesApi
from worker_agent.testing.stand_in.request import Json, ModelRequest, Refusal

_STOP_REASONS: dict[Finish, str] = {
    "stop": "end_turn",
    "tool_calls": "tool_use",
    "token_limit": "max_tokens",
    "content_filter": "content_filtered",
}
_ERROR_TYPES = {
    400: "ValidationException",
    403: "AccessDeniedException",
    404: "ResourceNotFoundException",
    424: "ModelErrorException",
    429: "ThrottlingException",
    503: "ServiceUnavailableException",
}
_STRING_HEADER = 7
_FRAMING_BYTES = 16
"""The fixed overhead of a message in AWS's event stream: two lengths and two checksums, of 4 bytes each."""


@dataclass(frozen=True)
class _Frame(Event):
    """A message of AWS's binary event stream."""

    name: str = ""
    kind: str = "event"

    def encode(self) -> bytes:
        headers = b""
        for name, value in {":message-type": self.kind, f":{self.kind}-type": self.name}.items():
            headers += bytes([len(name)]) + name.encode()
            headers += struct.pack(">BH", _STRING_HEADER, len(value)) + value.encode()
        payload = json.dumps(self.data).encode()
        lengths = struct.pack(">II", _FRAMING_BYTES + len(headers) + len(payload), len(headers))
        return _with_checksum(_with_checksum(lengths) + headers + payload)


def _with_checksum(data: bytes) -> bytes:
    return data + struct.pack(">I", zlib.crc32(data))


class ConverseApi(MessagesApi):
    """POST /model/MODEL/converse and /model/MODEL/converse-stream."""

    stream_type = "application/vnd.amazon.eventstream"

    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return the request's bearer token, or the AWS access key id in its signature."""
        found = re.search(r"Bearer (\S+)|Credential=([^/]+)", headers.get("Authorization", ""))
        if not found:
            raise Refusal("Missing Authentication Token", status=403)
        return found[1] or found[2]

    def wrong_key(self, api_key: str) -> Refusal:
        """Return the error for invalid credentials. As everywhere at AWS, its HTTP status is 403."""
        return Refusal("The security token included in the request is invalid.", status=403)

    def parse(self, received: Received) -> ModelRequest:
        """Validate the model id and the messages, translate the request to Anthropic's Messages API, and parse that."""
        model, _, method = received.path.partition("/model/")[2].rpartition("/")
        if "." not in model and not model.startswith("arn:"):
            raise Refusal("The provided model identifier is invalid.")
        _check_messages(received.body)
        translated = _as_messages(received.body, model.rpartition("anthropic.")[2])
        headers = {"anthropic-version": "bedrock", "anthropic-beta": ",".join(translated.pop("anthropic_beta", ()))}
        request = super().parse(replace(received, body=translated, headers=headers))
        is_streamed = method == "converse-stream"
        return replace(request, api="converse", model=model, body=received.body, is_streamed=is_streamed)

    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the error for a prompt that exceeds the context window. It states no token counts."""
        return Refusal("Input is too long for requested model.")

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a message. Its `inputTokens` leave out those that the cache read or wrote."""
        message = MessagesApi().render(request, answer)
        return {
            "output": {"message": {"role": "assistant", "content": [_rendered(each) for each in message["content"]]}},
            "stopReason": _STOP_REASONS[answer.finish],
            "usage": _usage(answer),
        }

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the binary frames of a streamed response. The token usage comes last, after `messageStop`."""
        yield _Frame({"role": "assistant"}, name="messageStart")
        for event in MessagesApi().stream(request, answer):
            match event.data:
                case {"index": index, "content_block": {"type": "tool_use", "id": call_id, "name": name}}:
                    start = {"toolUse": {"toolUseId": call_id, "name": name}}
                    yield _Frame({"contentBlockIndex": index, "start": start}, name="contentBlockStart")
                case {"index": index, "delta": dict() as delta}:
                    data = {"contentBlockIndex": index, "delta": _rendered(delta)}
                    yield _Frame(data, event.chars, name="contentBlockDelta")
                case {"index": index, "type": "content_block_stop"}:
                    yield _Frame({"contentBlockIndex": index}, name="contentBlockStop")
        yield _Frame({"stopReason": _STOP_REASONS[answer.finish]}, name="messageStop")
        yield _Frame({"usage": _usage(answer)}, name="metadata")

    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response, with the error type that matches its HTTP status."""
        name = refusal.code or _ERROR_TYPES.get(refusal.status, "InternalServerException")
        return {"__type": name, "message": refusal.message}

    def refuse_stream(self, events: Iterator[Event], refusal: Refusal) -> list[Event]:
        """Return `messageStart` and the exception, whose name begins in lower case in a stream."""
        name = self.render_error(refusal)["__type"]
        return [next(events), _Frame({"message": refusal.message}, name=name[0].lower() + name[1:], kind="exception")]

    def error_event(self, message: str) -> Event:
        """Return the frame for a server failure during a stream, which is a `modelStreamErrorException`."""
        return _Frame({"message": message}, name="modelStreamErrorException", kind="exception")


def _check_messages(body: Json) -> None:
    if body["messages"][0]["role"] != "user":
        raise Refusal("A conversation must start with a user message.")
    for message in body["messages"]:
        kinds = {kind for block in message["content"] for kind in block}
        if kinds & {"toolUse", "toolResult"} and "toolConfig" not in body:
            raise Refusal("The toolConfig field must be defined when using toolUse and toolResult content blocks.")
        if "document" in kinds and "text" not in kinds:
            raise Refusal("A text block must be included when using documents.")


def _as_messages(body: Json, model: str) -> Json:
    inference = body.get("inferenceConfig", {})
    tool_config = body.get("toolConfig", {})
    translated = {
        "model": model,
        "system": _blocks(body.get("system", [])),
        "messages": [each | {"content": _blocks(each["content"])} for each in body["messages"]],
        "tools": _blocks(tool_config.get("tools", [])),
        "max_tokens": inference.get("maxTokens", 4_096),
    }
    if model.startswith("claude"):  # Other makers have fields of their own.
        translated |= {"temperature": inference.get("temperature"), "top_p": inference.get("topP")}
        translated |= body.get("additionalModelRequestFields", {})
    for kind, details in tool_config.get("toolChoice", {}).items():
        translated["tool_choice"] = {"type": kind, **details}
    match body:
        case {"outputConfig": {"textFormat": {"structure": {"jsonSchema": {"schema": schema}}}}}:
            translated["output_format"] = {"schema": json.loads(schema)}
    return translated


def _blocks(content: list[Json]) -> list[Json]:
    blocks: list[Json] = []
    for block in content:
        if "cachePoint" in block:
            blocks[-1]["cache_control"] = {"type": "ephemeral"}
        else:
            blocks.append(_block(block))
    return blocks


def _block(block: Json) -> Json:
    match block:
        case {"text": text}:
            return {"type": "text", "text": text}
        case {"toolSpec": tool}:
            return {**tool, "input_schema": tool["inputSchema"]["json"]}
        case {"toolUse": call}:
            return {"type": "tool_use", "id": call["toolUseId"], "name": call["name"], "input": call["input"]}
        case {"toolResult": result}:
            return {"type": "tool_result", "tool_use_id": result["toolUseId"], "content": _blocks(result["content"])}
        case {"reasoningContent": {"reasoningText": reasoning}}:
            return {"type": "thinking", "thinking": reasoning["text"], "signature": reasoning["signature"]}
        case {"image": {"format": kind, "source": {"bytes": data}}}:
            return {"type": "image", "source": {"type": "base64", "media_type": f"image/{kind}", "data": data}}
        case {"document": {"format": "pdf", "source": {"bytes": data}}}:
            return {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": data}}
    return {"type": "text", "text": json.dumps(block)}


def _rendered(block: Json) -> Json:
    """Translate a content block or a streamed delta from Anthropic's Messages format to the Converse format."""
    match block["type"]:
        case "thinking":
            return {"reasoningContent": {"reasoningText": {"text": block["thinking"], "signature": block["signature"]}}}
        case "thinking_delta":
            return {"reasoningContent": {"text": block["thinking"]}}
        case "signature_delta":
            return {"reasoningContent": {"signature": block["signature"]}}
        case "tool_use":
            return {"toolUse": {"toolUseId": block["id"], "name": block["name"], "input": block["input"]}}
        case "input_json_delta":
            return {"toolUse": {"input": block["partial_json"]}}
    return {"text": block["text"]}


def _usage(answer: Answer) -> Json:
    cache = answer.cache
    return {
        "inputTokens": answer.input_tokens - cache.read_tokens - cache.written_tokens,
        "cacheReadInputTokens": cache.read_tokens,
        "cacheWriteInputTokens": cache.written_tokens,
        "outputTokens": answer.output_tokens,
        "totalTokens": answer.input_tokens + answer.output_tokens,
    }
