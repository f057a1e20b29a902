"""What a reader sees of a task's output."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import JournalEntry, TaskOutput, TaskUpdate
from coordinator.fleet.tasks.model import state_name
from tests.support.drivers.owner import Fleet


class Reader:
    def __init__(self, fleet: Fleet, task_id: str, **after: Any) -> None:
        self.after = after
        self._fleet, self._is_woken = fleet, True
        self._subscriber = fleet.worker.owner.follow_task(
            *fleet.worker.owner.find(task_id), after=TaskOutput(**after), wake=self._wake
        )

    def _wake(self, _: object) -> None:
        self._is_woken = True

    def read(self) -> list[object]:
        """Return the new values and retractions, and the final state if it has come."""
        found: list[object] = []
        while self._is_woken:
            self._is_woken = False
            self._subscriber.pull(update := TaskUpdate())
            for each in update.output:
                found.append(list(each.retracted) or json.loads(each.value))
                self.after = {"stage": each.stage, "index": each.index, "attempt": each.attempt}
            found += [state_name(update.task.state)] if update.HasField("task") else []
            self._fleet.settle()
        return found


def emit(fleet: Fleet, *values: str | list[int]) -> None:
    for value in values:
        entry = JournalEntry(kind="output" if isinstance(value, str) else "retraction", value=json.dumps(value))
        fleet.assigned[0].write(outputs=[entry], is_lazy=True)


@pytest.fixture
def task(fleet: Fleet) -> str:
    fleet.attach()
    return fleet.submit("chat", user="ann")


def test_output_is_shown_at_once_and_stored_within_five_seconds(fleet: Fleet, task: str) -> None:
    """All of it shares one write."""
    reader, writes = Reader(fleet, task), fleet.worker.rows.sequence
    for value in "abc":
        emit(fleet, value)
        assert reader.read() == [value]
        fleet.wait(1.5)
        assert fleet.worker.rows.sequence == writes
    fleet.wait(0.5)
    assert (fleet.task(task).outputs, fleet.worker.rows.sequence) == (3, writes + 1)


def test_the_end_is_shown_only_once_it_is_durable(fleet: Fleet, task: str) -> None:
    """A failover could still undo it."""
    reader, fleet.worker.is_stalled = Reader(fleet, task), True
    fleet.finish()
    assert reader.read() == []
    fleet.worker.is_stalled = False
    fleet.settle()
    assert reader.read() == ["succeeded"]


def test_a_reader_gets_retractions_only_for_what_it_has_seen(fleet: Fleet, task: str) -> None:
    """It can resume at any index."""
    early = Reader(fleet, task)
    emit(fleet, "one", "two", "three")
    assert early.read() == ["one", "two", "three"]
    emit(fleet, [2, 3], "four")
    assert early.read() == [[2, 3], "four"]
    assert Reader(fleet, task).read() == ["one", "four"]
    assert Reader(fleet, task, index=2).read() == [[2], "four"]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_reader_resumes_after_a_failover_with_unstored_output(fleet: Fleet, task: str, is_lost: bool) -> None:
    """The instance sends it again. If the instance has died too, it is retracted."""
    reader = Reader(fleet, task)
    emit(fleet, "stored")
    fleet.wait(5)
    emit(fleet, "seen")
    assert reader.read() == ["stored", "seen"]
    if is_lost:
        fleet.kill()
    fleet.failover()
    fleet.attach()
    emit(fleet, "next")
    assert Reader(fleet, task, **reader.after).read() == ([[2], "next"] if is_lost else ["next"])


def test_a_reader_resumes_in_its_own_pipeline_stage(fleet: Fleet) -> None:
    """It skips earlier stages, and reads later ones from their start."""
    fleet.attach()
    item = fleet.submit("line")
    emit(fleet, "one", "two")
    fleet.finish()
    emit(fleet, "three", "four")
    found = [Reader(fleet, item, stage=stage, index=1).read() for stage in range(3)]
    assert found == [["two", "three", "four"], ["four"], []]


def test_a_taken_message_shows_its_takers_output_until_it_is_given_back(fleet: Fleet, task: str) -> None:
    """Then that output is retracted, and its own follows."""
    reader = Reader(fleet, fleet.submit("chat", user="ann"))
    fleet.assigned[0].ask(take={"room": 1})
    emit(fleet, "both")
    assert reader.read() == ["both"]
    fleet.finish("REJECTED")
    emit(fleet, "own")
    assert reader.read() == [[1], "own"]


@pytest.mark.parametrize("words_per_s", [5, 50])
def test_a_streamed_reply_takes_little_more_space_than_its_text(fleet: Fleet, task: str, words_per_s: int) -> None:
    """It is stored in several parts. A new owner reads all of it, from any index."""
    words = [f"w{number * 7919 % 1009} " for number in range(500)]
    for start in range(0, len(words), words_per_s):
        emit(fleet, *words[start : start + words_per_s])
        fleet.wait(1)
    fleet.finish()
    fleet.failover()
    assert fleet.worker.rows.size("ann").bytes < 2 * len("".join(words))
    assert Reader(fleet, task).read() == [*words, "succeeded"]
    assert Reader(fleet, task, index=123).read() == [*words[123:], "succeeded"]
