"""Turn a task's output and result into text that can only grow, because a chat stream has no retractions. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable

from coordinator.api.v1.task_pb2 import TaskOutput, TaskQuestion
from coordinator.common.model.errors import TaskError
from worker_agent.common.answers import describe_fitting


class OutputRetracted(TaskError):
    """A retry has replaced text that the caller has already received."""


class ReplyText:
    """The strings that a task emits, and how much of them has been sent. Other emitted values are not text."""

    def __init__(self, task_id: str) -> None:
        self._task_id = task_id
        self._pieces: dict[int, str] = {}
        self._sent: list[str] = []
        self._is_in_step = True
        """Whether the text that is not retracted equals the text that has been sent."""

    @property
    def emitted(self) -> str:
        """The text that has not been retracted."""
        return "".join(self._pieces.values())

    def add(self, outputs: Iterable[TaskOutput]) -> str:
        """Apply output and retractions, and return the text of the new values."""
        new = []
        for output in outputs:
            for index in output.retracted:
                if self._pieces.pop(index, ""):
                    self._is_in_step = False
            piece = self._piece(output.value)
            if piece:
                self._pieces[output.index] = piece
                new.append(piece)
        return "".join(new)

    def _piece(self, value: str) -> str:
        return json.loads(value) if value.startswith('"') else ""

    def advance(self, outputs: Iterable[TaskOutput]) -> str:
        """Apply output, and return the text to send. A retry that repeats what was sent continues the stream.

        Raises:
            OutputRetracted: A retry has emitted different text.
        """
        new = self.add(outputs)
        if not self._is_in_step:
            sent = "".join(self._sent)
            emitted = self.emitted
            self._is_in_step = emitted.startswith(sent)
            is_catching_up = sent.startswith(emitted)
            if not self._is_in_step and not is_catching_up:
                raise self._retracted()
            new = emitted[len(sent) :]
        self._sent.append(new)
        return new

    def finish(self, result: str | None) -> str:
        """Return what must still be sent so that the stream ends with the result. Raises OutputRetracted."""
        sent = "".join(self._sent)
        if result is not None and result.startswith(sent):
            return result[len(sent) :]
        if not self._is_in_step:
            raise self._retracted()
        # Structured output comes back with other spacing than the model gave it.
        is_sent = result is None or _without_spaces(sent).endswith(_without_spaces(result))
        return "" if is_sent else f"\n\n{result}"

    def _retracted(self) -> OutputRetracted:
        return OutputRetracted(
            "the agent was interrupted and is giving another reply; discard the text so far, "
            f"and get the reply from /v1/tasks/{self._task_id}"
        )


class Reasoning(ReplyText):
    """A `ReplyText` for emitted `{"reasoning": STRING}`. Different reasoning from a retry starts a new paragraph."""

    def advance(self, outputs: Iterable[TaskOutput]) -> str:
        try:
            return super().advance(outputs)
        except OutputRetracted:
            self._sent = [self.emitted]
            self._is_in_step = True
            return f"\n\n{self.emitted}"

    def _piece(self, value: str) -> str:
        fields = json.loads(value) if value.startswith('{"reasoning":"') else {}
        return fields["reasoning"] if len(fields) == 1 else ""


def describe_question(task_id: str, question: TaskQuestion) -> str:
    """Return a task's question with instructions for answering it, for a protocol that cannot carry an answer."""
    paths = " or ".join(f"/v1/tasks/{task_id}/signals/{name}" for name in question.signals)
    schema = question.expects.schema
    has_schema = schema and not question.expects.takes_reason
    answer = describe_fitting(schema) if has_schema else "true, false or other JSON"
    return f"{question.prompt}\nTo answer, POST {answer} to {paths}".lstrip()


def _without_spaces(text: str) -> bytes:
    return text.encode(errors="surrogatepass").translate(None, b" \t\r\n")
