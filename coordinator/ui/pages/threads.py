"""The threads of one user, and the transcript of one thread. Attachments are only named, and never served."""

from __future__ import annotations

import asyncio
import base64
from urllib.parse import urlencode

from coordinator.api.records import ThreadMatches
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.waits import parse_value
from coordinator.features.threads.calls import File
from coordinator.features.threads.formatting import activity, describe
from coordinator.ui.cache import REFRESH_S, SLOW_REFRESH_S
from coordinator.ui.pages.task import BLOCK_REFRESH_S, FirstSteps, first_steps
from coordinator.ui.routing import Action, Context, Done, PageRoute, View
from coordinator.ui.transcript import Turn, group_turns, step_label

PATH = "/users/threads"
PAGE_ROWS = 50


async def _threads(view: View) -> Context:
    context = {
        "user": view.text("id"),
        "thread": view.text("thread"),
        "activity": activity,
        "describe": describe,
        "step_label": step_label,
        "page_rows": PAGE_ROWS,
    }
    read = _transcript if view.text("thread") else _list
    content, matches = await asyncio.gather(read(view), _search(view))
    return context | content | {"matches": matches}


async def _list(view: View) -> Context:
    page = await view.read(view.cluster.threads.list, user=view.text("id"), start=view.text("start"), limit=PAGE_ROWS)
    return {"page": page}


async def _transcript(view: View) -> Context:
    before = view.number("before", int, "0")
    page = await view.read(
        view.cluster.threads.read, view.text("thread"), user=view.text("id"), before=before, limit=PAGE_ROWS
    )
    turns = group_turns(page.events if page else ())
    open_ids = {each.id for each in page.thread.turns} if page else set()
    steps = await asyncio.gather(*(_steps(view, turn, is_open=turn.task_id in open_ids) for turn in turns))
    return {"page": page, "turns": list(zip(turns, steps, strict=True))}


async def _steps(view: View, turn: Turn, *, is_open: bool) -> FirstSteps | None:
    if not turn.task_id:
        return None
    # The time of its last event is part of the cache key, so the steps are read again when the turn ends.
    return await view.read_as(
        "TaskService/ReadJournal",
        first_steps,
        view.cluster.task_router,
        turn.task_id,
        turn.events[-1].unix_ms,
        interval_s=REFRESH_S if is_open else BLOCK_REFRESH_S,
    )


async def _search(view: View) -> ThreadMatches | None:
    query = view.text("q").strip()
    if not query:
        return None
    return await view.read(
        view.cluster.threads.search,
        query,
        user=view.text("id"),
        thread=view.text("thread"),
        start=view.text("matches"),
        interval_s=SLOW_REFRESH_S,  # A search scans the transcripts.
    )


async def _rename(view: View) -> Done:
    await view.cluster.threads.set_title(view.text("thread"), view.text("title"), user=view.text("user"))
    return Done("Title changed.")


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
    Action("rename-thread", "TaskService/UpdateThread", _rename),
    Action("stop-thread", "TaskService/CancelTask", _stop),
    Action("delete-thread", "TaskService/DeleteThread", _delete),
]
