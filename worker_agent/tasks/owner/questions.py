"""Track a task's *questions* in its row: the waits that its user may answer, and those with a prompt for staff.

The journal entry that starts such a wait comes with a "question" or "staff_question" event, and the one that ends it
with "answer" or "staff_answer" events. A question therefore survives suspensions, replays and failovers.

The row has the two kinds in separate lists, so that no code that speaks to the user can show a question for staff.
"""

from __future__ import annotations

import json
from collections.abc import MutableSequence, Sequence

from coordinator.api.v1.task_pb2 import OpenQuestion, Task, TaskQuestion, TaskSignal, WakeCondition
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads.controls import is_bare_yes
from coordinator.common.model.errors import Forbidden, InvalidRequest, RefusalReason, Refused
from coordinator.fleet.tasks.model import FINAL_STATES
from coordinator.fleet.tasks.questions import open_question_id
from coordinator.fleet.tasks.waits import USER, admits_sender
from worker_agent.common.answers import describe_fitting, find_misfit, find_violation
from worker_agent.common.argument_cost import is_cheap

STAFF_EVENT_TYPES = ("staff_question", "staff_answer")
EVENT_TYPES = ("question", "answer", *STAFF_EVENT_TYPES)
QUESTIONS_BYTES_MAX = 256 << 10
"""The limit on the total size of a task's open questions of each kind.

Beyond it, the oldest questions lose their schemas and prompts, and are then dropped. The limit is needed because an
abandoned wait never gets an "answer" event.
"""


def apply_event(task: Task, event: ThreadEvent, now_ms: int) -> None:
    """Open or close the question for an event's signals."""
    signals = event.signal.split()
    asked = task.staff_questions if event.type in STAFF_EVENT_TYPES else task.questions
    # Either type of event closes the earlier questions for these signals.
    for index in reversed(range(len(asked))):
        if not set(signals).isdisjoint(asked[index].signals):
            del asked[index]
    if event.type in ("question", "staff_question") and signals:
        asked.add(
            id=f"{signals[0]}.{now_ms}",
            signals=signals,
            prompt=event.text,
            takes_code=event.takes_code,
            expects=event.expects if event.HasField("expects") else None,
            asked_unix_ms=event.unix_ms,
            senders=event.senders,
            until_unix_ms=event.until_unix_ms,
        )
        _trim(asked)


def _trim(asked: MutableSequence[TaskQuestion]) -> None:
    while sum(each.ByteSize() for each in asked) > QUESTIONS_BYTES_MAX:
        with_prompts = [each for each in asked if each.prompt]
        with_schemas = [each for each in asked if each.expects.schema]
        if with_schemas:
            with_schemas[0].expects.schema = ""
        elif with_prompts:
            with_prompts[0].prompt = ""
        else:
            del asked[0]


def check_answer(task: Task, signal: TaskSignal, *, approval_id: str, now_ms: int) -> TaskQuestion:
    """Return the question that a signal says it answers.

    Args:
        approval_id: The open approval for the signal's name, if the task is a turn.

    Raises:
        Refused: That question is not open.
        Forbidden: The signal's sender may not answer it.
    """
    question = find_unanswered(task, signal.name)
    if question is not None and signal.answers in (question.id, approval_id):
        return question
    for question in unanswered_by_staff(task):
        if question.id == signal.answers and signal.name in question.signals and now_ms < question.until_unix_ms:
            if not _is_admitted(question, signal):
                raise wrong_sender_error(task, signal)
            return question
    raise Refused(RefusalReason.PRECONDITION, describe_closed(task, signal))


def describe_closed(task: Task, signal: TaskSignal) -> str:
    """Say why an answer is refused whose question is not open."""
    return (
        f"task {task.id} no longer asks for {signal.name!r}, so this answer does not count: the question has an "
        "earlier answer, has timed out, or was withdrawn; read the task again"
    )


def wrong_sender_error(task: Task, signal: TaskSignal) -> Forbidden:
    """Return the error for a signal whose name a task awaits, but from other senders."""
    asked = [each for each in task.staff_questions if signal.name in each.signals]
    advice = "its handler says who may answer, with `senders=`"
    if asked and asked[0].senders and signal.sender != USER:  # A user does not learn the names of staff.
        advice = f"answer as {' or '.join(asked[0].senders)}"
    return Forbidden(f"task {task.id} does not take signal {signal.name!r} from sender {signal.sender!r}; {advice}")


def close(task: Task, question: TaskQuestion) -> None:
    """Remove a question from its task."""
    asked = task.questions if question in task.questions else task.staff_questions
    asked.remove(question)


def check_fit(task: Task, signal: TaskSignal, wait: WakeCondition) -> None:
    """Raise InvalidRequest if a signal is for an open question, or for a wait, that does not take its value."""
    for_staff = (each for each in unanswered_by_staff(task) if _is_admitted(each, signal))
    question = find_unanswered(task, signal.name) or next(for_staff, None)
    expects = question.expects if question and question.HasField("expects") else None
    schema = expects.schema if expects else wait.schemas.get(signal.name, "")
    if not (expects or schema) or not is_cheap(schema, signal.value):
        return
    answer = json.loads(signal.value)
    misfit = find_misfit(expects, answer) if expects else find_violation(schema, answer)
    if expects and expects.takes_reason and isinstance(answer, str) and is_bare_yes(answer):
        misfit = f"{signal.value} would be the reason for a no"
    if misfit:
        raise InvalidRequest(
            f"the question does not take this answer, and is still open: {misfit}; send {describe_fitting(schema)}"
        )


def find_unanswered(task: Task, signal: str) -> TaskQuestion | None:
    """Return the question that a signal with this name would answer."""
    return next((each for each in unanswered(task) if signal in each.signals), None)


def unanswered(task: Task) -> list[TaskQuestion]:
    """Return the questions to the user for which no signal has arrived."""
    if not task.questions or _has_stopped_asking(task):
        return []
    return [each for each in task.questions if not _has_answer(each, task.signals)]


def unanswered_by_staff(task: Task) -> list[TaskQuestion]:
    """Return the questions for staff for which no signal has arrived from a sender who may answer."""
    if not task.staff_questions or _has_stopped_asking(task):
        return []
    return [
        question
        for question in task.staff_questions
        if not _has_answer(question, [each for each in task.signals if _is_admitted(question, each)])
    ]


def describe_open(task: Task, task_id: str, now_ms: int) -> list[OpenQuestion]:
    """Return a task's open questions of both kinds, for a caller who knows the task as `task_id`."""
    # A task whose wait has timed out may take long to say so, if its pool is full.
    for_staff = [each for each in unanswered_by_staff(task) if now_ms < each.until_unix_ms]
    return [
        *(_describe(task, task_id, each, is_for_staff=False) for each in unanswered(task)),
        *(_describe(task, task_id, each, is_for_staff=True) for each in for_staff),
    ]


def _describe(task: Task, task_id: str, question: TaskQuestion, *, is_for_staff: bool) -> OpenQuestion:
    return OpenQuestion(
        id=open_question_id(task_id, question.id),
        task_id=task_id,
        task_name=task.name,
        user=task.user,
        prompt=question.prompt,
        signals=question.signals,
        expects=question.expects if question.HasField("expects") else None,
        asked_unix_ms=question.asked_unix_ms,
        is_for_staff=is_for_staff,
        senders=question.senders,
    )


def may_answer(question: OpenQuestion, sender: str) -> bool:
    """Return whether an open question takes a sender's answer."""
    return not question.is_for_staff or admits_sender(question.senders, sender)


def _is_admitted(question: TaskQuestion, signal: TaskSignal) -> bool:
    return signal.name in question.signals and admits_sender(question.senders, signal.sender)


def _has_stopped_asking(task: Task) -> bool:
    return task.state in FINAL_STATES or task.cancel_requested


def _has_answer(question: TaskQuestion, signals: Sequence[TaskSignal]) -> bool:
    # An answer that came too late for an earlier question stays in the row, and ends no other wait.
    return any(each.name in question.signals and each.asked_unix_ms in (0, question.asked_unix_ms) for each in signals)
