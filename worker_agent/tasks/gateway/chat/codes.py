"""Pass a code to the task that has asked for it, for a chat client that has no thread.

The reply that asks for a code, as for a connection, ends while its task waits. The code then comes as a new request.
In a thread, the owner does this (owner/operations/codes.py).
"""

from __future__ import annotations

from contextlib import suppress

from coordinator.api.v1.task_pb2 import TASK_STATE_RUNNING, TASK_STATE_WAITING, ListTasksRequest
from coordinator.common.model.errors import Refused, TaskFinished
from coordinator.features.tasks.router import TaskRouter
from coordinator.features.tasks.waits import new_answer
from coordinator.features.threads.codes import find_code


async def answer_with_code(router: TaskRouter, text: str, *, user: str, name: str) -> str:
    """Answer the user's latest task of this name that waits for a code, if the text is one. Return its id, or ""."""
    code = find_code(text)
    if not code:
        return ""
    unfinished = ListTasksRequest(user=user, name=name, states=[TASK_STATE_WAITING, TASK_STATE_RUNNING])
    page = await router.list_tasks(unfinished)
    for listed in page.tasks:
        task = await router.get(listed.id)  # A list does not show the questions.
        question = next((each for each in task.questions if each.takes_code), None)
        if question is None or task.thread:
            continue
        with suppress(Refused, TaskFinished):  # Its wait has just ended.
            await router.signal(task.id, new_answer(question.signals[0], code, question.id))
            return task.id
    return ""
