"""Collect the model calls that a resident program makes during a turn, so that the turn can show them. No I/O.

They are charged once, through the resident's own task. The turn gets a copy with the write of its checkpoint.
"""

from __future__ import annotations

from collections import deque

from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.api.v1.thread_pb2 import TurnUsage
from coordinator.fleet.tasks.model_calls import ModelCall

ENTRIES_MAX = 100
"""How many of a resident's latest model calls are copied to a turn's journal. The turn's usage counts all calls."""


class TurnCalls:
    """The journal entries and total usage of the model calls that a resident has finished during one turn.

    `task_id` and `attempt` identify the resident's own attempt.
    """

    def __init__(self, task_id: str, attempt: int) -> None:
        self.task_id = task_id
        self.attempt = attempt
        self.entries: deque[JournalEntry] = deque(maxlen=ENTRIES_MAX)
        self.usage = TurnUsage()

    def add(self, entry: JournalEntry) -> None:
        """Add the journal entry of a model call, and add its tokens and cost to `usage`."""
        self.entries.append(entry)
        used = ModelCall.from_json(entry.value).usage
        self.usage.tokens += used.tokens
        self.usage.output_tokens += used.output_tokens
        if used.cost_usd is None:
            self.usage.unpriced_calls += 1
        else:
            self.usage.cost_usd += used.cost_usd
