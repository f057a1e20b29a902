"""What a caller makes of the answers that it gets. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from tools.benchmarks.availability.app import WORDS


class BadAnswer(Exception):
    """A request has ended without its answer. The message is short, and the same for the same cause."""


def check_task(task: Mapping[str, Any], request_id: str) -> None:
    """Raise BadAnswer unless a task's final record answers this request."""
    if task["state"] != "succeeded":
        raise BadAnswer(f"task {task['state']}")
    if task["result"] != request_id:
        raise BadAnswer("wrong result")


class Reply:
    """The server-sent events of one task, over any number of connections."""

    def __init__(self, request_id: str) -> None:
        self.task_id = ""
        """Empty until the task is accepted. Only then can the stream be resumed."""
        self.last_event_id = ""
        self.is_whole = False
        self._request_id = request_id
        self._outputs: list[tuple[str, str]] = []
        """The id and word of each output that has not been retracted."""

    def add(self, event: str) -> None:
        """Take the lines of one whole event. Raises BadAnswer."""
        fields = {}
        for line in event.strip().splitlines():
            name, _, value = line.partition(": ")
            fields[name] = value
        if "event" not in fields:  # A keepalive.
            return
        self.last_event_id = fields.get("id", self.last_event_id)
        data = json.loads(fields["data"])
        match fields["event"]:
            case "accepted":
                self.task_id = data["id"]
            case "output":
                self._outputs.append((fields["id"], data))
            case "retract":
                self._outputs = [(event_id, word) for event_id, word in self._outputs if event_id not in data["ids"]]
            case "error":
                raise BadAnswer(f"error event {data['code']}")
            case "done":
                check_task(data, self._request_id)
                if tuple(word for _, word in self._outputs) != WORDS:
                    raise BadAnswer("wrong words")
                self.is_whole = True
