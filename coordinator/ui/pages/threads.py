"""The threads of one user, and the transcript of one thread. Attachments are only named, and never served."""

from __future__ import annotations

import base64
from urllib.parse import urlencode

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.waits import parse_value
from coordinator.features.threads.calls import File
from coordinator.features.threads.formatting import activity, describe
from coordinator.ui.routing import Action, Context, Done, PageRoute, View

PATH = "/users/threads"
PAGE_ROWS = 50


async def _threads(view: View) -> Context:
    threads, user, thread = view.cluster.threads, view.text("id"), view.text("thread")
    context = {"user": user, "thread": thread, "activity": activity, "describe": describe, "page_rows": PAGE_ROWS}
    if thread:
        before = view.number("before", int, "0")
        return context | {"page": await view.read(threads.read, thread, user=user, before=before, limit=PAGE_ROWS)}
    return context | {"page": await view.read(threads.list, user=user, start=view.text("start"), limit=PAGE_ROWS)}


async def _post(view: View) -> Done:
    user, thread, files = view.text("user"), view.text("thread"), []
    if name := view.text("filename"):
        try:
            files = [File(base64.b64decode(view.text("content"), validate=True), view.text("media_type"), name)]
        except ValueError:
            raise InvalidRequest(f"attachment {name[:100]!r} is not in Base64; choose the file again") from None
    await view.cluster.threads.post(view.text("task"), view.text("text"), user=user, thread=thread, attachments=files)
    return Done("Message posted.", f"{PATH}?{urlencode({'id': user, 'thread': thread})}")


async def _answer(view: View) -> Done:
    value = parse_value(view.text("value"))
    await view.cluster.threads.answer(view.text("thread"), view.text("approval"), value, user=view.text("user"))
    return Done("Answer sent.")


async def _stop(view: View) -> Done:
    return Done(f"Turns stopped: {await view.cluster.threads.stop(view.text('thread'), user=view.text('user'))}.")


async def _delete(view: View) -> Done:
    await view.cluster.threads.delete(view.text("thread"), user=view.text("user"))
    return Done("Thread deleted.", f"{PATH}?{urlencode({'id': view.text('user')})}")


PAGES = [PageRoute(PATH, "TaskService/ReadThread", "threads.html", _threads)]
ACTIONS = [
    Action("post-message", "TaskService/SubmitTasks", _post),
    Action("answer", "TaskService/SignalTask", _answer),
    Action("stop-thread", "TaskService/CancelTask", _stop),
    Action("delete-thread", "TaskService/DeleteThread", _delete),
]
