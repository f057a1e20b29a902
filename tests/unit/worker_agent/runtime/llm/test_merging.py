"""Text events are joined without changing the reply."""

import json
from typing import Any

import pytest

from worker_agent.runtime.llm.metered_http.merging import merge_text


def chat(delta: dict[str, Any], choice: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    return {"id": "c1", "choices": [{"index": 0, "delta": delta, "finish_reason": None, **(choice or {})}], **fields}


def response(text: str, item: str = "m1", **fields: Any) -> dict[str, Any]:
    return {"type": "response.output_text.delta", "item_id": item, "delta": text, "logprobs": [], **fields}


def block(index: int = 0, **delta: str) -> dict[str, Any]:
    return {"type": "content_block_delta", "index": index, "delta": delta}


def encode(*events: dict[str, Any], end: str = "\n") -> bytes:
    stream = ""
    for event in events:
        if "type" in event:
            stream += f"event: {event['type']}{end}"
        stream += f"data: {json.dumps(event)}{end}{end}"
    return stream.encode()


def decode(stream: bytes) -> list[Any]:
    return [json.loads(line[5:]) for line in stream.splitlines() if line.startswith(b"data:")]


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("events", "merged"),
    [
        (
            [chat({"content": "a\n\n"}, obfuscation="x"), chat({"content": "é"}, obfuscation="yz")],
            chat({"content": "a\n\né"}, obfuscation="x"),
        ),
        ([chat({"reasoning": "a"}), chat({"reasoning": "b"})], chat({"reasoning": "ab"})),
        ([response("a", sequence_number=1), response("b", sequence_number=2)], response("ab", sequence_number=1)),
        ([block(type="text_delta", text=each) for each in "abc"], block(type="text_delta", text="abc")),
    ],
)
def test_neighbours_are_joined(events: list[dict[str, Any]], merged: dict[str, Any], end: str) -> None:
    assert decode(merge_text(encode(*events, end=end))) == [merged]


@pytest.mark.parametrize(
    "events",
    [
        [chat({"reasoning": "a"}), chat({"content": "b"})],
        [chat({"content": "a"}), chat({"content": "b"}, {"index": 1})],
        [chat({"content": "a"}), chat({"content": "b"}, {"finish_reason": "stop"})],
        [chat({"content": "a"}), chat({"tool_calls": [{"index": 0}]}), chat({"content": "b"})],
        [chat({"content": "a"}), {"error": "overloaded"}, chat({"content": "b"})],
        2 * [chat({"content": "a", "tool_calls": [{"function": {"arguments": "1"}}]})],
        2 * [chat({"reasoning": "a", "reasoning_details": [{"text": "a"}]})],
        2 * [chat({"content": "a"}, {"logprobs": {"content": [1]}})],
        2 * [chat({"content": "a"}, usage={"completion_tokens": 1})],
        [chat({"content": "\ud83d"}), chat({"content": "\ude00"})],
        [response("a"), response("b", item="m2")],
        [block(type="text_delta", text="a"), block(1, type="text_delta", text="b")],
        2 * [block(type="signature_delta", signature="a")],
    ],
)
def test_all_else_passes_unchanged(events: list[dict[str, Any]]) -> None:
    stream = encode(*events) + b": keepalive\n\ndata: [DONE]\n\n"
    assert merge_text(stream) == stream


def test_a_stream_may_be_cut_anywhere() -> None:
    words = ["one ", 'data: {"', "two\n\n", "three ", "four"]
    stream = encode(*map(response, words))
    for cut in range(len(stream)):
        events = decode(merge_text(stream[:cut]) + merge_text(stream[cut:]))
        assert "".join(each["delta"] for each in events) == "".join(words)
