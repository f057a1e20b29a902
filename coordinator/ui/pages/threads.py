"""The threads of one user, and the transcript of one thread. Attachments are only named, and never served."""

from __future__ import annotations

import asyncio
from urllib.parse import urlencode

from coordinator.api.records import ThreadMatches
from coordinator.apps.threads.formatting import activity, describe
from coordinator.fleet.tasks.waits import parse_value
from coordinator.ui.cache import REFRESH_S, SLOW_REFRESH_S
from coordinator.ui.pages.task import BLOCK_REFRESH_S, FirstSteps, first_steps
from coordinator.ui.routing import Action, Context, Done, PageRoute, View
from coordinator.ui.transcript import Turn, group_turns

PATH = "/users/threads"
PAGE_ROWS = 50


async def _threads(view: View) -> Context:
    context = {
        "user": view.text("id"),
        "thread": view.text("thread"),
        "activity": activity,
        "describe": describe,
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
    Action("answer", "TaskService/SignalTask", _answer),
    Action("stop-thread", "TaskService/CancelTask", _stop),
    Action("delete-thread", "TaskService/DeleteThread", _delete),
]
