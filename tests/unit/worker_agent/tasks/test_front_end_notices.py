"""A front end shows a notice as text, and its next request does not take that for part of the reply."""

from typing import Any

from ag_ui.core import RunAgentInput

from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent
from worker_agent.tasks.gateway.front_ends import ag_ui, ai_sdk

NOTICE = ThreadEvent(type="waiting", turn="t", text="One moment.")


def run_input(*replies: dict[str, Any]) -> RunAgentInput:
    messages = [{"id": "u", "role": "user", "content": "hi"}, *replies]
    empty: dict[str, Any] = {"state": {}, "tools": [], "context": [], "forwardedProps": {}}
    return RunAgentInput.model_validate({"threadId": "a", "runId": "r", "messages": messages, **empty})


def test_ag_ui() -> None:
    start, content, end = ag_ui.Renderer(run_input()).render([NOTICE])
    assert (start["type"], content["delta"], end["type"]) == ("TEXT_MESSAGE_START", NOTICE.text, "TEXT_MESSAGE_END")
    shown = {"id": start["messageId"], "role": "assistant", "content": NOTICE.text}
    copy = ag_ui.read_copy(run_input(shown), Thread())
    assert copy
    assert not copy.reply_ids


def test_ai_sdk() -> None:
    _, start, delta, _ = ai_sdk.ReplyRenderer("t").render([NOTICE])
    assert delta["delta"].strip() == NOTICE.text
    parts = [
        {"type": "text", "text": delta["delta"], "providerMetadata": start["providerMetadata"]},
        {"type": "step-start"},
        {"type": "text", "text": "Hello"},
    ]
    resumed = ai_sdk.ReplyRenderer("t", [ai_sdk._Part.model_validate(each) for each in parts])
    chunks = resumed.render([ThreadEvent(type="draft", id="m", turn="t", text="Hello there", is_reset=True)])
    assert [each["delta"] for each in chunks if "delta" in each] == [" there"]
