"""How each pool's tasks are divided among its instances."""

from __future__ import annotations

from coordinator.features.tasks.summary import describe_balancers
from coordinator.ui.routing import Context, PageRoute, View


async def _balancing(view: View) -> Context:
    return {"pools": await view.read(view.cluster.pools.list), "describe_balancers": describe_balancers}


PAGES = [PageRoute("/balancing", "TaskService/GetPoolStats", "balancing.html", _balancing)]
