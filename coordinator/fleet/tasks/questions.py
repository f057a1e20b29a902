"""Name a task's open question, and build the signal that answers it. No I/O.

An open question's id is TASK:SIGNAL.TIME. The part after the colon is `TaskQuestion.id`.
"""

from __future__ import annotations

import re

from coordinator.api.v1.task_pb2 import TaskInfo, TaskSignal
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.model import QUESTIONS_LISTED_MAX
from coordinator.fleet.tasks.waits import new_answer

STAFF_QUESTIONS_VERSION = 3
"""The cluster version from which a task's row has its questions for staff, and open questions are listed."""
_ID = re.compile(r"(?P<task>[^:]+):(?P<question>(?P<signal>.+)\.\d+)")


def open_question_id(task_id: str, question_id: str) -> str:
    """Return the id that tells a task's question from all others in the cluster."""
    return f"{task_id}:{question_id}"


def asking_task_id(open_id: str) -> str:
    """Return the id of the task that has asked a question. Raises InvalidRequest."""
    return _parse(open_id)["task"]


def answer_to(task: TaskInfo, open_id: str, value: object, signal: str = "") -> TaskSignal:
    """Return the signal that answers a question of `task`. Its owner decides whether the question is still open.

    Raises:
        InvalidRequest: The question has several signals, and `signal` names none of them. Or the value has no JSON.
    """
    parts = _parse(open_id)
    question = next((each for each in task.open_questions if each.id == open_id), None)
    # No signal of a `ctx.select` is the default: `false` for its "approve" would still approve.
    if question and signal not in question.signals and (signal or len(question.signals) > 1):
        raise InvalidRequest(
            f"question {open_id} is still open; name the signal that answers it: {' or '.join(question.signals)}"
        )
    return new_answer(signal or parts["signal"], value, parts["question"])


def check_question_limit(limit: int) -> None:
    """Raise InvalidRequest unless a list may have this many questions."""
    if not 1 <= limit <= QUESTIONS_LISTED_MAX:
        raise InvalidRequest(f"invalid limit {limit}; use 1 to {QUESTIONS_LISTED_MAX}")


def _parse(open_id: str) -> re.Match[str]:
    parts = _ID.fullmatch(open_id)
    if parts is None:
        raise InvalidRequest(f"invalid question id {open_id!r:.200}; use an id from the list of open questions")
    return parts
