"""The JSON form of a thread's events."""

import msgspec

from coordinator.api.v1.thread_pb2 import ThreadEvent
from worker_agent.tasks.gateway.threads import event_json


def test_lists_of_strings_are_encoded() -> None:
    """One event that could not be encoded would make its whole thread unreadable over HTTP."""
    event = ThreadEvent(tool_names=["a"], held_call_ids=["b"], step_names=["c"])
    encoded = msgspec.json.encode(event_json("main", event))
    assert msgspec.json.decode(encoded) == {"tool_names": ["a"], "held_call_ids": ["b"], "step_names": ["c"]}
