"""Which replies are whole, in each API and on servers that are only mostly compatible."""

import base64
import json
import struct
from typing import Any

import pytest

from worker_agent.common.model_errors import ModelError, ModelOutage, ModelRefusal
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.providers import KeyOwner

DONE = "[DONE]"
USAGE = {"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 2}}
USAGE_AT_LIMIT = {"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 10}}
WHOLE, HALF = '{"cents": 125000}', '{"cents": 12'


def chat(finish_reason: str | None = None, **delta: Any) -> dict[str, Any]:
    return {"choices": [{"delta": delta, "finish_reason": finish_reason}]}


def chat_call(arguments: str, name: str = "refund", **fields: Any) -> dict[str, Any]:
    return chat(tool_calls=[{"function": {"name": name, "arguments": arguments}, **fields}])


def claude(stop_reason: str, kind: str = "tool_use", arguments: str = WHOLE) -> list[Any]:
    return [
        {"type": "message_start", "message": {}},
        {"type": "content_block_start", "content_block": {"type": kind, "name": "refund", "input": {}}},
        {"type": "content_block_delta", "delta": {"partial_json": arguments}},
        {"type": "content_block_stop"},
        {"type": "message_delta", "delta": {"stop_reason": stop_reason}},
        {"type": "message_stop"},
    ]


def responses(status: str, kind: str = "function_call") -> list[Any]:
    item = {"type": kind, "call_id": "1", "name": "refund", "arguments": WHOLE, "content": []}
    response = {"status": status, "output": [item], "incomplete_details": {"reason": "max_output_tokens"}}
    return [
        {"type": "response.created"},
        {"type": "response.output_item.added", "item": item},
        {"type": f"response.{status}", "response": response},
    ]


def gemini(part: dict[str, Any], **fields: str) -> dict[str, Any]:
    return {"candidates": [{"content": {"parts": [part]}, **fields}]}


TEXT = chat(content="Hi")
GEMINI_CALL = {"functionCall": {"name": "refund", "args": {"cents": 12}}}

WHOLE_STREAMS: dict[str, list[Any]] = {
    "chat": [TEXT, chat("stop"), USAGE, DONE],
    "no done marker": [TEXT, chat("stop")],
    "no finish reason": [TEXT, DONE],
    "only the usage at the end": [TEXT, USAGE, {"choices": [], "cost": "0"}],
    "a call without a finish reason": [chat_call(WHOLE, index=0), DONE],
    "an unusual finish reason": [TEXT, chat("eos_token")],
    "cut-off text": [TEXT, chat("length"), DONE],
    "a call without arguments": [chat_call("", index=0), chat("tool_calls")],
    "fragments without an index": [chat_call(HALF), chat_call("5000}", name=""), chat_call(WHOLE), chat("tool_calls")],
    "a finish reason too soon": [chat_call(HALF, index=0), chat("tool_calls"), chat_call("5}", name="", index=0), DONE],
    "a model's own invalid JSON": [chat_call("{cents: 1}", index=0), chat("tool_calls")],
    "claude": claude("tool_use"),
    "claude without message_stop": claude("tool_use")[:-1],
    "cut-off text after a search by the provider": claude("max_tokens", "server_tool_use"),
    "responses": responses("completed"),
    "cut-off text of responses": responses("incomplete", "message"),
    "gemini": [gemini(GEMINI_CALL, finishReason="STOP")],
    "a prompt that gemini blocks": [{"promptFeedback": {"blockReason": "SAFETY"}}],
    "another API": [{"token": "Hi"}],
}
EARLY_STREAMS: dict[str, list[Any]] = {
    "nothing": [],
    "half an event": ['{"choices": [{"del'],
    "chat": [TEXT],
    "usage at the start": [USAGE, TEXT],
    "a whole call": [chat_call(WHOLE, index=0)],
    "half a call, closed by a gateway": [chat_call(HALF, index=0), USAGE, DONE],
    "an aborted request": [TEXT, chat("abort"), DONE],
    "claude": claude("tool_use")[:-2],
    "responses": responses("completed")[:-1],
    "responses, closed by a gateway": [*responses("completed")[:-1], DONE],
    "gemini": [gemini({"text": "Hi"})],
}
CUT_OFF_STREAMS: dict[str, list[Any]] = {
    "chat": [chat_call(HALF, index=0), chat("length")],
    "before the arguments": [chat_call("", index=0), chat("length")],
    "between two calls": [chat_call(WHOLE, index=0), chat("length")],
    "a server that hides the limit": [chat_call(HALF, index=0), chat("tool_calls"), USAGE_AT_LIMIT],
    "indexes from 1": [chat_call(HALF, index=1), chat("tool_calls"), USAGE_AT_LIMIT],
    "the old function call": [chat(function_call={"name": "refund"}), chat("length")],
    "claude": claude("max_tokens", arguments=HALF),
    "responses": responses("incomplete"),
    "a custom tool": responses("incomplete", "custom_tool_call"),
    "gemini": [gemini(GEMINI_CALL, finishReason="MAX_TOKENS")],
}


def receiver_of(content_type: str) -> Receiver:
    request = describe("chat/completions", "http://llm/v1", {"model": "m", "stream": True}, 10)
    receiver = Receiver(request, KeyOwner(frozenset()))
    receiver.begin(content_type)
    return receiver


def received(events: list[Any]) -> Receiver:
    receiver = receiver_of("text/event-stream")
    for event in events:
        receiver.feed(f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode())
    return receiver


@pytest.mark.parametrize("name", WHOLE_STREAMS)
def test_a_whole_stream_is_accepted(name: str) -> None:
    receiver = received(WHOLE_STREAMS[name])
    assert not receiver.hides_end()
    receiver.complete()
    assert receiver.failure() is None


@pytest.mark.parametrize("name", EARLY_STREAMS)
def test_a_stream_without_its_final_event_is_an_outage(name: str) -> None:
    receiver = received(EARLY_STREAMS[name])
    assert receiver.hides_end() == (DONE in EARLY_STREAMS[name])
    receiver.complete()
    assert isinstance(receiver.failure(), ModelOutage)


@pytest.mark.parametrize("name", CUT_OFF_STREAMS)
def test_a_cut_off_tool_call_is_refused_before_the_client_sees_its_end(name: str) -> None:
    receiver = received(CUT_OFF_STREAMS[name])
    assert receiver.hides_end()
    assert isinstance(receiver.failure(), ModelRefusal)


@pytest.mark.parametrize(("count", "is_whole"), [(6, True), (4, False), (0, False)])
def test_bedrocks_stream_has_the_same_rule(count: int, is_whole: bool) -> None:
    receiver = receiver_of("application/vnd.amazon.eventstream")
    for event in claude("tool_use")[:count]:
        payload = json.dumps({"bytes": base64.b64encode(json.dumps(event).encode()).decode()}).encode()
        receiver.feed(struct.pack(">III", len(payload) + 16, 0, 0) + payload + bytes(4))
    receiver.complete()
    assert (receiver.failure() is None) == is_whole


def test_a_server_may_ignore_the_request_to_stream() -> None:
    for content_type in ("application/json", "text/plain"):
        receiver = receiver_of(content_type)
        receiver.take_whole(json.dumps({"choices": [{"message": {"content": "Hi"}}]}).encode())
        assert receiver.failure() is None


def test_arguments_that_the_model_leaves_unfinished_are_worth_a_retry() -> None:
    """A client that might complete them does not see their end."""
    receiver = received([chat_call(HALF, index=0), chat("tool_calls"), USAGE])
    assert receiver.hides_end()
    assert type(receiver.failure()) is ModelError
