"""A message that is too long for a transcript says that it was cut."""

import json

import pytest

from coordinator.api.v1.task_pb2 import JournalEntry
from worker_agent.tasks.owner.drafts import CUT_NOTE, TEXT_CHARS_MAX, Draft


@pytest.mark.parametrize(
    ("lengths", "ending"),
    [([TEXT_CHARS_MAX], ""), ([TEXT_CHARS_MAX, 1, 1], CUT_NOTE), ([TEXT_CHARS_MAX - 1, 5, 5], CUT_NOTE)],
)
def test_one_note_replaces_the_rest(lengths: list[int], ending: str) -> None:
    draft = Draft("m", 0)
    draft.add(JournalEntry(kind="output", value=json.dumps("x" * each)) for each in lengths)
    assert draft.text() == "x" * TEXT_CHARS_MAX + ending
