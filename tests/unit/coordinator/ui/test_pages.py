"""Charts, the ring, and pages without data."""

from __future__ import annotations

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.records import (
    CapacityIndicator,
    DemandForecast,
    Event,
    GetCapacityResponse,
    GetScalingStatusResponse,
    ListAlertsResponse,
    ListMovesResponse,
    ListShardsResponse,
    Move,
    MoveProgress,
    PlanCapacityResponse,
    ScalingDecision,
    ScalingStatus,
    Shard,
)
from coordinator.client import AsyncClusterClient
from coordinator.common.model import SystemClock
from coordinator.common.model.scope import Scope
from coordinator.features.auth.tokens.model import Token
from coordinator.fleet.monitoring.planning.answer import plan_capacity
from coordinator.ui.cache import ReadCache
from coordinator.ui.charts import scaling_figure
from coordinator.ui.rendering import create_environment
from coordinator.ui.ring import SEGMENTS, owner_paths
from coordinator.ui.routing import PageRoute, View
from coordinator.ui.security import User
from coordinator.ui.server import ACTIONS, PAGES

TEMPLATES = create_environment()


async def render(page: PageRoute, cluster: AsyncClusterClient, cache: ReadCache) -> str:
    user = User(Token("ann", "operator", b"", 0, 0, Scope(), b""), "")
    view = View(cluster, cache, user, {"id": "x", "job": "x", "time": "1", "index": "1"}, SystemClock().wall_ms())
    context = await page.load(view) | {"refusals": (), "plotly_url": "", "actions": {a.name: a for a in ACTIONS}}
    context |= {"critical": (), "unused_sections": ()}
    return TEMPLATES.get_template(page.template).render(context, view=view, path=page.path, outages=view.failures)


async def test_every_page_renders_without_a_cluster() -> None:
    """A page that is first opened during an outage says so, and never claims health."""
    async with AsyncClusterClient(["127.0.0.1:1"], timeout_s=0.01) as cluster:
        cache = ReadCache(SystemClock())
        for page in PAGES:
            text = await render(page, cluster, cache)
            assert "is unreachable" in text
            assert "healthy" not in text
        await cache.close()


def test_scaling_figure() -> None:
    """Missing samples leave a gap, a forecast is drawn where it applies, and a reason cannot inject a link."""
    load = [(at_s * 1_000, 1.0) for at_s in (0, 10, 20, 30, 600)]
    traces = scaling_figure(load, [(0, 5)], (), [ScalingDecision(reason="<a href='x'>")], [(0, 70)], [(0, 9)])["data"]
    assert traces[0]["y"] == [1, 1, 1, 1, None, 1]
    assert traces[1]["x"] == ["1970-01-01 00:15:00"]
    assert "<a" not in traces[3]["hovertext"][0]
    assert (traces[4]["name"], traces[4]["y"]) == ("Backlog", [70])
    assert (traces[5]["name"], traces[5]["y"]) == ("Throttled", [9])


@pytest.mark.parametrize(("shards", "arcs"), [(0, 0), (1, 2), (4, 4), (4_096, SEGMENTS)])
def test_the_ring_has_a_bounded_number_of_arcs(shards: int, arcs: int) -> None:
    """One shard is two half circles, and many are sampled."""
    paths = owner_paths([Shard(lo=(index << 64) // shards, primary=f"w{index % 99}") for index in range(shards)])
    assert "".join(paths.values()).count("A") == arcs


async def test_a_copy_in_progress_and_a_forecast() -> None:
    """These states are too short, or take too long to reach, for the browser tests."""
    cluster, cache = AsyncMock(), ReadCache(SystemClock())
    for read in (cluster.status, cluster.nodes.list, cluster.pools.list, cluster.scaling.history):
        read.return_value = None
    cluster.metrics.plan.return_value = from_proto(PlanCapacityResponse, plan_capacity(100, None, None))
    cluster.metrics.current.return_value = cluster.metrics.query.return_value = {}
    stats = records.ShardStats(shard_id=1, operations_per_s=8.0, busiest_users={"<bob>": 2.5})
    cluster.shards.list.return_value = ListShardsResponse(shards=[Shard(id=1, primary="w1")], stats=[stats])
    cluster.moves.list.return_value = ListMovesResponse(
        moves=[Move(id=1, phase="copying")], progress=[MoveProgress(move_id=1, copied_rows=1, copy_rows=4)]
    )
    pool = ScalingStatus(pool="gpt", forecast=DemandForecast(slots=12, shadow=True), start_error="no engine")
    cluster.scaling.status.return_value = GetScalingStatusResponse(pools=[pool])
    pages = {page.path: page for page in PAGES}
    workers = await render(pages["/workers"], cluster, cache)
    assert "1 of about 4 rows (25.0%)" in workers
    assert "&lt;bob&gt;" in workers
    scaling = await render(pages["/scaling"], cluster, cache)
    assert "12 busy slots in 15 minutes" in scaling
    assert "The provisioner is failing: no engine" in scaling
    assert scaling.index("For 100 users at the peak") < scaling.index("Heavy agents")


def quiet_cluster(log: list[Event]) -> AsyncMock:
    """Return a client that has an event log and no other data for the overview."""

    async def events(latest: int, kind: str, **period: int) -> AsyncIterator[Event]:
        for event in [each for each in log if kind in ("", each.kind)][-latest:]:
            yield event

    cluster = AsyncMock(events=events)
    for read in (cluster.status, cluster.pools.list, cluster.bottlenecks.list, cluster.metrics.capacity):
        read.return_value = None
    cluster.metrics.latency.return_value = cluster.metrics.availability.return_value = None
    cluster.deployments.list.return_value = []
    cluster.alerts.list.return_value = cluster.alerts.rules.return_value = None
    cluster.metrics.current.return_value = cluster.metrics.query.return_value = {}
    return cluster


async def render_path(path: str, cluster: AsyncClusterClient) -> str:
    return await render(next(page for page in PAGES if page.path == path), cluster, ReadCache(SystemClock()))


async def test_cron_launches_do_not_hide_decisions() -> None:
    """A decision stays on the overview after any number of routine events."""
    log = [Event(kind="move", subject="8", message="done: added replica on w1"), *[Event(kind="launch")] * 2_000]
    assert "Move 8: done: added replica on w1" in await render_path("/", quiet_cluster(log))


async def test_a_moment_of_high_cpu_usage_does_not_change_the_verdict() -> None:
    """The headline is that of `clusterctl status`, and the page says why the tile differs."""
    cluster = quiet_cluster([])
    cluster.status.return_value = records.GetStatusResponse(leader_id="m1")
    cpu = CapacityIndicator(
        metric="cpu_percent", title="CPU usage", unit="%", value=99, level="emergency", thresholds=[1]
    )
    cluster.metrics.capacity.return_value = GetCapacityResponse(level="emergency", indicators=[cpu])
    text = await render_path("/", cluster)
    assert "The cluster is healthy" in text
    assert "High load counts as a problem once" in text


async def test_commands_in_an_alert_are_shown_as_code() -> None:
    """The built-in rules quote commands with backticks."""
    cluster = quiet_cluster([])
    cluster.alerts.list.return_value = ListAlertsResponse(
        alerts=[records.AlertView(state="firing", summary="See `clusterctl <health>`.")]
    )
    assert "<code>clusterctl &lt;health&gt;</code>" in await render_path("/alerts", cluster)


async def test_instances_without_the_release_come_first() -> None:
    """They are on the first page of a large fleet, with the app's warnings."""
    instances = [records.InstanceRollout(id=f"w{number}", state="serving") for number in range(40)]
    instances += [records.InstanceRollout(id="x", state="down"), records.InstanceRollout(id="y", state="ahead")]
    cluster = quiet_cluster([])
    cluster.deployments.list.return_value = [
        records.AppReleases(app="a:app", releases=[records.Release(number=1)], instances=instances, warnings=["<odd>"])
    ]
    text = await render_path("/releases", cluster)
    for expected in ("40 serving", "when it returns", "restored backup", "&lt;odd&gt;", "Page 1 of 3"):
        assert expected in text
