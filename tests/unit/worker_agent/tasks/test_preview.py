"""A preview finds a user's message in each protocol, and leaves every other request to the parser."""

import json
import tracemalloc
from typing import Any

import pytest

from coordinator.apps.threads.controls import may_stop_or_answer
from worker_agent.tasks.gateway.preview import Preview, preview_conversation, preview_post

PARTS = [{"type": "text", "text": "hi"}, {"type": "file", "url": "data:,"}, {"type": "text", "text": "you"}]
ASKED = {"id": "m", "role": "user", "content": "hi"}


def preview(**body: Any) -> Preview | None:
    return preview_conversation(json.dumps(body).encode())


def test_each_protocol_is_understood() -> None:
    completion = preview(model="chat", messages=[ASKED, {"role": "user", "content": PARTS}])
    assert completion == Preview(task="chat", thread="", message_id="", text="hi\nyou")
    ag_ui = preview(threadId="t", runId="r", messages=[ASKED], resume=None)
    assert ag_ui == Preview(task="", thread="t", message_id="m", text="hi", run_id="r")
    ai_sdk = preview(id="t", messageId="m", messages=[{"id": "m", "role": "user", "parts": PARTS}])
    assert ai_sdk == Preview(task="", thread="t", message_id="m", text="hi\nyou")
    posted = preview_post(b'{"task": "chat", "text": "hi", "id": "m", "attachments": [{"data": "AAAA"}]}')
    assert posted == Preview(task="chat", thread="", message_id="m", text="hi")


@pytest.mark.parametrize(
    "body",
    [
        {"messages": [ASKED], "resume": [{"interruptId": "a", "status": "resolved"}]},
        {"messages": [ASKED, {"id": "r", "role": "tool", "content": "42"}]},
        {"messages": [{"id": "r", "role": "assistant", "parts": []}, ASKED], "messageId": "r"},
        {"messages": []},
    ],
    ids=["AG-UI's answer", "a tool's result", "an answer in an earlier reply", "no message"],
)
def test_a_request_that_may_answer_something_has_no_preview(body: dict[str, Any]) -> None:
    assert preview(**body) is None


@pytest.mark.parametrize("data", [b"", b"[]", b'{"id": 1}', b'{"id": "\xff"}', b'{"a":' + b"[" * 190_000], ids=len)
def test_an_invalid_body_has_no_preview(data: bytes) -> None:
    assert preview_post(data) is None
    assert preview_conversation(data) is None


def test_a_code_above_a_long_quotation_is_still_recognized() -> None:
    text = " " * 1_000 + "code:" + " " * 1_000 + "4821-9307" + " " * 1_000 + "\n" + "> earlier\n" * 1_000
    posted = preview_post(json.dumps({"text": text}).encode())
    assert posted
    assert may_stop_or_answer(posted.text)


def test_a_preview_does_not_join_a_whole_message() -> None:
    """Joined to an emoji, the text would take four bytes for each character."""
    parts = [{"type": "text", "text": "a" * (4 << 20)}, {"type": "text", "text": "\N{GRINNING FACE}"}]
    data = json.dumps({"messages": [{"role": "user", "content": parts}]}).encode()
    tracemalloc.start()
    try:
        assert preview_conversation(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 * len(data)
