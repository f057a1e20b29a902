"""Pass a chat client's message to the task whose question it answers. See questions.py.

In a thread, the owner takes the codes for connections (owner/operations/codes.py), and withdraws unanswered questions.
"""

from __future__ import annotations

from contextlib import suppress

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.api.v1.task_pb2 import TASK_STATE_RUNNING, TASK_STATE_WAITING, ListTasksRequest, TaskInfo, TaskSignal
from coordinator.apps.threads.calls import ThreadCalls
from coordinator.apps.threads.codes import find_code
from coordinator.apps.threads.controls import awaits_yes_or_no
from coordinator.common.model.errors import Refused, TaskFinished, TaskNotFound
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.fleet.tasks.waits import new_answer
from worker_agent.tasks.gateway.chat.questions import Reaction, find_reaction, number_of
from worker_agent.tasks.gateway.chat.request import ChatRequest, InvalidParameter, last_user_text, previous_reply
from worker_agent.tasks.gateway.watched import Repeat


async def answer_question(
    router: TaskRouter, chat: ChatRequest, definition: TaskDefinition, *, user: str, thread: str, repeat: Repeat | None
) -> TaskInfo | None:
    """If a request answers a question, send that answer, and return the task as it was before.

    Without a thread, any other message cancels the task whose question it follows, or behind which it would wait.

    Raises:
        InvalidParameter: A proxy has repeated an answer, and its question is no longer open.
    """
    text = last_user_text(chat)
    code = "" if thread else find_code(text)
    # In a thread, only an answer with its number counts.
    reaction = find_reaction(text, "" if thread else previous_reply(chat))
    would_wait = not thread and definition.serial and not definition.is_serial_in_thread
    if not (code or reaction or would_wait):
        return None

    asking = await _find_asking(router, user=user, name=definition.name, thread=thread)
    for task in asking:
        answer = _answer_for(task, code, reaction)
        if answer:
            with suppress(Refused, TaskFinished):  # Its wait has just ended.
                await router.signal(task.id, answer)
                return task
    is_answer = bool(code) or (reaction is not None and reaction.is_yes is not None)
    if repeat and is_answer:  # As a new message, it could make the agent do again what it has just allowed.
        raise InvalidParameter(
            "a gateway has failed, and may have passed on this answer before; look for its turn with GET /v1/tasks",
            code="ambiguous_retry",
        )
    if thread:
        return None
    for task in asking:
        if repeat and task.submitted_unix_ms > repeat.since_unix_ms:  # The first attempt has started it.
            continue
        numbers = [number_of(question, signal) for question in task.questions for signal in question.signals]
        if would_wait or (reaction and reaction.is_yes is None and reaction.number in numbers):
            with suppress(TaskFinished):
                await router.cancel(task.id)
    return None


async def find_still_asking(calls: ThreadCalls, thread: str, position: int) -> TaskInfo | None:
    """Return the turn whose question the bare yes or no at a position has left open, if any."""
    page = await calls.read(thread, limit=1)
    for approval in page.approvals:
        if approval.position < position and awaits_yes_or_no(approval):
            with suppress(TaskNotFound):  # It is outside the token's list.
                return await calls.router.get(approval.turn)
    return None


async def _find_asking(router: TaskRouter, *, user: str, name: str, thread: str) -> list[TaskInfo]:
    unfinished = ListTasksRequest(user=user, name=name, states=[TASK_STATE_WAITING, TASK_STATE_RUNNING])
    page = await router.list_tasks(unfinished)
    tasks = [await router.get(each.id) for each in page.tasks]  # A list does not show the questions.
    return [task for task in tasks if task.questions and task.thread == thread]


def _answer_for(task: TaskInfo, code: str, reaction: Reaction | None) -> TaskSignal | None:
    for question in task.questions:
        if question.takes_code and code:
            return new_answer(question.signals[0], code, question.id)
        if question.takes_code or reaction is None or reaction.is_yes is None:
            continue
        for signal in question.signals:
            if number_of(question, signal) == reaction.number:
                return new_answer(signal, reaction.is_yes, question.id)
    return None
