"""The overview in Chromium agrees with `clusterctl status` and `status check`. The last test kills two masters."""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace

import pytest
from playwright.async_api import expect

from coordinator.api.records import CronJobSpec
from tests.integration.coordinator.ui.locators import card, click
from tests.support.accessibility import serious_faults
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
APP = "tests.integration.coordinator.ui.app:app"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    def configure(config):
        return replace(config, monitoring=replace(config.monitoring, interval_s=1))

    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, masters=3, change=configure) as running:
        yield running


async def agreed_headline(page, cluster, timeout_s=WAIT_S):
    """Return the headline once all three show the same. An alert about this host may fire between two looks."""

    def clusterctl(*arguments):
        return run_clusterctl("--config", cluster.config_path, "--timeout", str(timeout_s), *arguments).stdout

    for _ in range(3):
        status, check = await asyncio.gather(
            asyncio.to_thread(clusterctl, "status"), asyncio.to_thread(clusterctl, "status", "check", "-o", "json")
        )
        of_status = re.search("^health +(.*)$", status, re.MULTILINE)[1]
        of_check = json.loads(check)["findings"][0]["detail"]
        of_page = (await card(page, "Health").get_by_role("heading").inner_text()).lower()
        if of_page == of_status and of_check.startswith(of_status):
            return of_page
    pytest.fail(f"the page says {of_page!r}, status says {of_status!r}, and status check says {of_check!r}")


async def test_a_burst_of_load_has_one_verdict(page, cluster, client):
    """A queue stands in for the CPU, whose tile is rated in the same way, because other tests share this host."""
    handles = [client.tasks.submit("echo", {"text": "", "seconds": 100}) for _ in range(130)]
    await page.goto("/")
    await expect(card(page, "Queue depth")).to_contain_text("critical")
    await agreed_headline(page, cluster)
    for handle in reversed(handles):
        handle.cancel()


async def test_a_problem_links_to_the_job_that_it_names(page, cluster, client):
    """The link comes from the problem's record."""
    client.cron.apply([CronJobSpec(id="nightly", schedule="0 3 1 1 *", command=["false"])])
    wait_until(lambda: not client.status().jobs_without_owner, "the job has an owner")
    client.cron.trigger("nightly")
    await page.goto("/")
    await expect(card(page, "Health")).to_contain_text("did not succeed: nightly")
    assert "attention" in await agreed_headline(page, cluster)
    await click(card(page, "Health"), "Cron job nightly")
    await expect(page.get_by_role("heading", level=1)).to_have_text("Cron nightly")


async def test_every_page_says_that_there_is_no_leader(page, cluster):
    """The problem of the missing masters links to their rows."""
    for master_id in ("m2", "m3"):
        cluster.kill(master_id)
    await expect(page.get_by_role("alert")).to_contain_text(re.compile("Critical: cluster '.*' has no leader"))
    await click(page, "Overview")
    await expect(card(page, "Health")).to_contain_text("no quorum")
    assert await agreed_headline(page, cluster, timeout_s=2) == "the cluster has no leader"
    assert await serious_faults(page) == []
    await click(card(page, "Health"), "Master m3")
    await expect(page.locator("tr:has(:target)")).to_contain_text(re.compile("m3.*unreachable", re.DOTALL))
