"""The users' resident programs."""

from __future__ import annotations

from coordinator.apps.residents.formatting import describe_size
from coordinator.common.model.findings import describe_silent
from coordinator.ui.routing import Action, Context, Done, PageRoute, View

PAGE_ROWS = 50


async def _residents(view: View) -> Context:
    page = await view.read(
        view.cluster.residents.list,
        user=view.text("user"),
        name=view.text("name"),
        after=view.text("after"),
        allow_partial=True,
        limit=PAGE_ROWS,
    )
    return {"page": page, "describe_silent": describe_silent, "describe_size": describe_size}


async def _restart(view: View) -> Done:
    await view.cluster.residents.restart(view.text("name"), user=view.text("user"))
    return Done("Restarting the resident.")


PAGES = [PageRoute("/residents", "TaskService/ListResidents", "residents.html", _residents)]
ACTIONS = [Action("restart-resident", "TaskService/RestartResident", _restart)]
