"""Tasks without a user reach their built-in budget."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = """
from worker_agent import App, Context, current_context

app = App()

async def pay(usd: float) -> None:
    reservation = await current_context().quota.reserve(1_000, cost_usd=usd, model="acme-1")
    await reservation.settle(1_000, cost_usd=usd)

@app.task
async def spend(ctx: Context, usd: float) -> None:
    await ctx.step("pay", pay, usd)
"""


def quick_alerts(config: ClusterConfig) -> ClusterConfig:
    return replace(config, alerts=replace(config.alerts, interval_s=0.5))


def test_they_wait_until_the_budget_is_raised(tmp_path: Path) -> None:
    """The status names the command, and users go on meanwhile."""
    (tmp_path / "spending.py").write_text(APP)
    with app_cluster(tmp_path, "spending:app", workers=1, change=quick_alerts) as cluster:
        client = cluster.client()
        client.tasks.submit("spend", {"usd": 60}).result(WAIT_S)
        blocked = client.tasks.submit("spend", {"usd": 60})
        advice = "`clusterctl quota set no-user usd_per_day=AMOUNT`"
        wait_until(lambda: advice in str(client.status().problems), "the status names the budget")
        client.tasks.submit("spend", {"usd": 1}, user="ann").result(WAIT_S)
        assert not blocked.get().finished_unix_ms
        assert "no-user usd_per_day 60 100" in " ".join(clusterctl(cluster, "quota show").split())

        clusterctl(cluster, "quota set no-user usd_per_day=500")
        blocked.result(WAIT_S)
        wait_until(lambda: advice not in str(client.status().problems), "the problem ends")
