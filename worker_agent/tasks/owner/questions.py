"""Track a task's *questions*, the waits that its user may answer, in the task's row.

This serves callers that follow no thread. The journal entry that starts such a wait comes with a "question" event, and
the one that ends it with "answer" events. A question therefore survives suspensions, replays and failovers.
"""

from __future__ import annotations

import json

from coordinator.api.v1.task_pb2 import Task, TaskQuestion, TaskSignal, WakeCondition
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.fleet.tasks.model import FINAL_STATES
from worker_agent.common.answers import describe_fitting, find_misfit, find_violation
from worker_agent.common.argument_cost import is_cheap

EVENT_TYPES = ("question", "answer")
QUESTIONS_BYTES_MAX = 256 << 10
"""The limit on the total size of a task's open questions.

Beyond it, the oldest questions lose their schemas and prompts, and are then dropped. The limit is needed because an
abandoned wait never gets an "answer" event.
"""


def apply_event(task: Task, event: ThreadEvent, now_ms: int) -> None:
    """Open or close the question for an event's signals."""
    signals = event.signal.split()
    # Either type of event closes the earlier questions for these signals.
    for index in reversed(range(len(task.questions))):
        if not set(signals).isdisjoint(task.questions[index].signals):
            del task.questions[index]
    if event.type == "question" and signals:
        task.questions.add(
            id=f"{signals[0]}.{now_ms}",
            signals=signals,
            prompt=event.text,
            takes_code=event.takes_code,
            expects=event.expects if event.HasField("expects") else None,
            asked_unix_ms=event.unix_ms,
        )
        _trim(task)


def _trim(task: Task) -> None:
    while sum(each.ByteSize() for each in task.questions) > QUESTIONS_BYTES_MAX:
        with_prompts = [each for each in task.questions if each.prompt]
        with_schemas = [each for each in task.questions if each.expects.schema]
        if with_schemas:
            with_schemas[0].expects.schema = ""
        elif with_prompts:
            with_prompts[0].prompt = ""
        else:
            del task.questions[0]


def check_answer(task: Task, signal: TaskSignal, approval_id: str) -> TaskQuestion:
    """Return the question that a signal says it answers. Raises Refused if that is not open.

    Args:
        approval_id: The open approval for the signal's name, if the task is a turn.
    """
    question = find_unanswered(task, signal.name)
    if question is None or signal.answers not in (question.id, approval_id):
        raise Refused(RefusalReason.PRECONDITION, f"task {task.id} no longer asks for {signal.name!r}; read it again")
    return question


def check_fit(task: Task, signal: TaskSignal, wait: WakeCondition) -> None:
    """Raise InvalidRequest if a signal is for an open question, or for a wait, that does not take its value."""
    question = find_unanswered(task, signal.name)
    expects = question.expects if question and question.HasField("expects") else None
    schema = expects.schema if expects else wait.schemas.get(signal.name, "")
    if not (expects or schema) or not is_cheap(schema, signal.value):
        return
    answer = json.loads(signal.value)
    misfit = find_misfit(expects, answer) if expects else find_violation(schema, answer)
    if misfit:
        raise InvalidRequest(
            f"the question does not take this answer, and is still open: {misfit}; send {describe_fitting(schema)}"
        )


def find_unanswered(task: Task, signal: str) -> TaskQuestion | None:
    """Return the question that a signal with this name would answer."""
    return next((each for each in unanswered(task) if signal in each.signals), None)


def unanswered(task: Task) -> list[TaskQuestion]:
    """Return the questions for which no signal has arrived."""
    if not task.questions or task.state in FINAL_STATES or task.cancel_requested:
        return []
    sent = {each.name for each in task.signals}
    return [each for each in task.questions if sent.isdisjoint(each.signals)]
