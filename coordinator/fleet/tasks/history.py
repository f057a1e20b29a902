"""What callers see of a task's journal: steps, log lines and output. Used by the client, CLI, gateway and dashboard."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Self

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.task_pb2 import JournalEntry, TaskOutput
from coordinator.features.blobs.reference import split_reference
from coordinator.fleet.tasks.model_calls import REPLY_STEP, ModelCall

FAILED_OUTCOMES = (
    task_pb2.ATTEMPT_OUTCOME_FAILED,
    task_pb2.ATTEMPT_OUTCOME_REJECTED,
    task_pb2.ATTEMPT_OUTCOME_TIMED_OUT,
    task_pb2.ATTEMPT_OUTCOME_CRASHED,
)
"""The outcomes of a failed attempt after which the executor records the inputs that the attempt read."""
OVERVIEW_STEPS = 100
OVERVIEW_LINES = 50
"""How many of each attempt's last log lines an `Overview` keeps."""
OVERVIEW_CHARS = 500
"""The length to which an `Overview` truncates each step name, step result and log line."""
OVERVIEW_MESSAGE_CHARS = 4_000
"""The length to which an `Overview` truncates each prompt message and reply of a model call."""


def is_shown(entry: JournalEntry) -> bool:
    """Return whether a journal entry belongs in the task history that clients can read.

    That history has failures, log lines and steps. It also lists model calls ("call") and finished waits ("wake") as
    steps. It omits the internal `REPLY_STEP` steps, which only store a model's reply for replay.
    """
    return entry.kind in ("failure", "wake", "line", "call") or (entry.kind == "step" and entry.name != REPLY_STEP)


class Unloaded(str):
    """A large value that has not been downloaded. The text is its reference."""


def decode_value(stored: str) -> Any:
    """Decode stored JSON text, or return `Unloaded` if the text is a reference to a blob."""
    return Unloaded(stored) if split_reference(stored) else json.loads(stored)


@dataclass(frozen=True)
class Step:
    """A recorded step. It has a result, or an error such as "ValueError: no such city"."""

    stage: int
    attempt: int
    name: str
    result: Any
    error: str
    started_unix_ms: int
    finished_unix_ms: int
    model_call: ModelCall | None = None
    """The details of the model call, if the step is one. `result` is then the text of the reply."""
    child_id: str = ""
    """The id of the child task that the step submitted, or ""."""

    @classmethod
    def from_entry(cls, stage: int, entry: JournalEntry) -> Self:
        """Convert an entry of kind step, wake, failure or call."""
        times = entry.started_unix_ms, entry.finished_unix_ms
        if entry.kind == "call":
            call = ModelCall.from_json(entry.value)
            return cls(stage, entry.attempt, entry.name, None if call.error else call.reply, call.error, *times, call)
        result, error = decode_value(entry.value), ""
        if entry.kind == "failure":
            error = f"{result['type']}: {result['message']}".removesuffix(": ")
            result = None
        return cls(stage, entry.attempt, entry.name, result, error, *times, child_id=entry.child_id)


@dataclass(frozen=True)
class LogLine:
    """What a handler logged or printed, without the final line break."""

    stage: int
    attempt: int
    unix_ms: int
    text: str

    @classmethod
    def from_entry(cls, stage: int, entry: JournalEntry) -> Self:
        """Convert a journal entry of kind "line", which holds log output."""
        return cls(stage, entry.attempt, entry.started_unix_ms, entry.value.removesuffix("\n"))


@dataclass(frozen=True)
class Retraction:
    """Withdraws values that a stream has yielded, because the work that emitted them was interrupted or redone."""

    values: list[Any]
    positions: list[int]
    """The 0-based position of each value in the stream. With parallel steps, valid values can lie between them."""


class OutputDecoder:
    """Converts a task's output to values and retractions. It remembers the current stage's values, to retract them."""

    def __init__(self) -> None:
        self._stage = self._count = 0
        self._yielded: dict[int, tuple[int, str]] = {}

    def decode(self, output: TaskOutput) -> list[Any]:
        """Return the value or Retraction to yield, if any."""
        if output.stage != self._stage:
            self._stage, self._yielded = output.stage, {}
        if not output.retracted:
            self._yielded[output.index] = self._count, output.value
            self._count += 1
            return [json.loads(output.value)]
        void = sorted(self._yielded.pop(index) for index in output.retracted if index in self._yielded)
        return [Retraction([json.loads(value) for _, value in void], [at for at, _ in void])] if void else []


@dataclass
class Overview:
    """The part of a journal that fits on a screen: its first steps, and the end of each attempt's log."""

    steps: list[Step] = field(default_factory=list)
    """The task's first OVERVIEW_STEPS steps. Each result is truncated JSON text."""
    has_more_steps: bool = False
    _lines: dict[tuple[int, int], deque[str]] = field(default_factory=dict)
    _line_counts: dict[tuple[int, int], int] = field(default_factory=dict)

    def add_steps(self, stage: int, entries: Iterable[JournalEntry]) -> None:
        """Add a page of steps. Stop reading once `has_more_steps` is set."""
        for entry in entries:
            if len(self.steps) == OVERVIEW_STEPS:
                self.has_more_steps = True
                return
            if entry.kind == "call":
                self.steps.append(_shorten_call(Step.from_entry(stage, entry)))
                continue
            error = Step.from_entry(stage, entry).error if entry.kind == "failure" else ""
            name, result, error = map(shorten, (entry.name, "" if error else entry.value, error))
            times = entry.started_unix_ms, entry.finished_unix_ms
            self.steps.append(Step(stage, entry.attempt, name, result, error, *times, child_id=entry.child_id))

    def add_lines(self, stage: int, entries: Iterable[JournalEntry]) -> None:
        """Add a page of log lines."""
        for entry in entries:
            key, lines = (stage, entry.attempt), LogLine.from_entry(stage, entry).text.split("\n")
            self._lines.setdefault(key, deque(maxlen=OVERVIEW_LINES)).extend(map(shorten, lines))
            self._line_counts[key] = self._line_counts.get(key, 0) + len(lines)

    def log(self, stage: int, attempt: int, error: str) -> str:
        """Return an attempt's last lines, with a note if there are more, and its error unless they include it."""
        lines = list(self._lines.get((stage, attempt), ()))
        if earlier := self._line_counts.get((stage, attempt), 0) - len(lines):
            lines.insert(0, f"[{earlier:,} earlier lines; see `clusterctl tasks logs`]")
        if error not in "\n".join(lines):
            lines.append(error)
        return "\n".join(lines)


def _shorten_call(step: Step) -> Step:
    call = step.model_call
    assert call is not None
    prompt = [replace(each, text=shorten(each.text, OVERVIEW_MESSAGE_CHARS)) for each in call.prompt]
    call = replace(call, prompt=prompt, reply=shorten(call.reply, OVERVIEW_MESSAGE_CHARS))
    result = "" if step.error else shorten(json.dumps(step.result, ensure_ascii=False))
    return replace(step, result=result, error=shorten(step.error), model_call=call)


def shorten(text: str, chars_max: int = OVERVIEW_CHARS) -> str:
    """Cut a text to `chars_max` characters and mark the cut."""
    return text if len(text) <= chars_max else f"{text[:chars_max]}..."
