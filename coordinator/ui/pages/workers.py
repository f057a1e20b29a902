"""Workers, the balancing of their pools, shards and moves."""

from __future__ import annotations

from coordinator.cli.moves import copy_text
from coordinator.cli.traffic import Busiest, find_busiest
from coordinator.cli.worker_health import CHECK_LABELS, LAYERS, health_report
from coordinator.client import AsyncClusterClient
from coordinator.fleet.tasks.summary import describe_balancers
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.ring import owner_paths
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather

DRAIN = "ClusterService/DrainNode"
BUSIEST_ROWS = 100


async def _ring(cluster: AsyncClusterClient) -> dict[str, str]:
    return owner_paths((await cluster.shards.list()).shards)


async def _busiest(cluster: AsyncClusterClient) -> Busiest:
    return find_busiest(await cluster.shards.list(with_stats=True), BUSIEST_ROWS)


async def _workers(view: View) -> Context:
    cluster = view.cluster
    context = await gather(
        status=view.read(cluster.status),
        nodes=view.read(cluster.nodes.list),
        pools=view.read(cluster.pools.list),
        ring=view.read(_ring, cluster, interval_s=SLOW_REFRESH_S / 2),
        # It has user ids, as a list of tasks does.
        busiest=view.read_as("TaskService/ListTasks", _busiest, cluster, interval_s=SLOW_REFRESH_S / 2),
        moves=view.read(cluster.moves.list, include_ended=True, with_progress=True),
    )
    located = await view.read(cluster.shards.locate, (view.text("user"),)) if view.text("user") else None
    nodes = [each for each in context["nodes"].nodes if each.node.state != "left"] if context["nodes"] else []
    health = {each.node.id: health_report(each) for each in nodes}
    owners = [each for each in nodes if not each.node.is_stateless]
    # Workers that need attention go on the first page.
    nodes.sort(key=lambda each: health[each.node.id].status == "healthy" and each.node.state == "active")
    return context | {
        "workers": nodes,
        "owners": owners,
        # Steps of the golden angle keep any number of hues apart.
        "colors": {
            each.node.id: f"oklch({58 + index % 2 * 20}% .14 {265 + 137.5 * index})"
            for index, each in enumerate(owners)
        },
        "location": located and located.locations[0],
        "health": health,
        "layers": LAYERS,
        "check_labels": CHECK_LABELS,
        "copy_text": copy_text,
        "describe_balancers": describe_balancers,
    }


async def _drain_plan(view: View) -> Context:
    return {"plan": await view.read(view.cluster.nodes.drain, view.text("id"), dry_run=True, interval_s=SLOW_REFRESH_S)}


async def _drain(view: View) -> Done:
    await view.cluster.nodes.drain(view.text("id"))
    return Done(f"Draining {view.text('id')}.", "/workers")


async def _undrain(view: View) -> Done:
    await view.cluster.nodes.undrain(view.text("id"))
    return Done(f"Cancelled the drain of {view.text('id')}.")


PAGES = [
    PageRoute("/workers", "ClusterService/ListNodes", "workers.html", _workers),
    PageRoute("/workers/{id}/drain", DRAIN, "drain.html", _drain_plan),
]
ACTIONS = [Action("drain", DRAIN, _drain), Action("undrain", "ClusterService/UndrainNode", _undrain)]
