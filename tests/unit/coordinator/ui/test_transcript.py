"""What a transcript shows of a turn."""

from __future__ import annotations

import json

from coordinator.api.records import ThreadEvent, ToolCall
from coordinator.ui.transcript import Turn, step_label, without_bookkeeping
from coordinator.ui.waterfall import Row


def test_steps_say_what_the_agent_did() -> None:
    """Reads of the clock and the wrappers of model calls are left out, and a framework's names are reworded."""
    rows = [
        Row("step", "ctx.now", 1, 2, index=1, role="time"),
        Row("step", "assistant__model.request_stream", 1, 2, index=2, role="model"),
        Row("call", "chat gpt", 1, 2, index=3),
        Row("wait", "ctx.wait_for approval-2fec6a7ca848460e", 1, 2, index=4),
        Row("step", "assistant__function_toolset__<agent>.call_tool:book_train", 1, 2, index=5, role="effect"),
        Row("step", "send", 1, 2, index=6, role="effect"),
    ]
    labels = [step_label(row) for row in without_bookkeeping(rows)]
    assert labels == ["Model gpt", "Wait for approval", "Tool book_train", "Step send"]
    assert [step_label(row) for row in without_bookkeeping(rows[:2])] == ["Model request"]


def test_an_approval_is_never_shortened() -> None:
    """The same call in a message is, and a denial keeps its value."""
    call = ToolCall(id="1", name="send", arguments="x" * 5_000)
    events = [
        ThreadEvent(type="assistant", tool_calls=[call]),
        ThreadEvent(type="approval", tool_calls=[call]),
        ThreadEvent(type="answer", value="false"),
    ]
    message, approval, answer = json.loads(Turn(1, events).events_json)
    assert message["tool_calls"][0]["arguments"].endswith("...")
    assert approval["tool_calls"][0]["arguments"] == call.arguments
    assert answer["value"] is False
