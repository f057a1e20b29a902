"""The cron page in Chromium, on a cluster where one job has made more runs than the page reads."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.async_api import expect

from coordinator.api.records import CronJobSpec
from coordinator.ui.pages.cron import LAUNCHES_READ
from tests.integration.coordinator.ui.locators import card, click, row
from tests.support.accessibility import serious_faults
from tests.support.app_cluster import app_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
NEW_YEAR = "0 3 1 1 *"
APP = "tests.integration.coordinator.ui.app:app"
NIGHTLY = CronJobSpec(
    id="nightly",
    schedule=NEW_YEAR,
    time_zone="Asia/Tokyo",
    task="fail_once",
    task_arguments='{"text": "no"}',
    task_user="ann",
    retry="never",
)
SWEEP = CronJobSpec(id="sweep", schedule=NEW_YEAR, command=["false"], every_machine=True)
# Its first run lasts, so the others wait, and cost no process.
FREQUENT = CronJobSpec(
    id="frequent",
    schedule=NEW_YEAR,
    task="echo",
    task_arguments='{"text": "", "seconds": 3000}',
    overlap="queue",
    overlap_limit=1_000,
    timeout_s=3_600,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, workers=1) as running:
        client = running.client()
        wait_until(lambda: client.status().cluster_version >= 3, "sets of jobs are enabled")
        client.cron.apply([NIGHTLY], job_set="billing")
        client.cron.apply([SWEEP, FREQUENT])
        wait_until(lambda: not client.status().jobs_without_owner, "every job has an owner")
        for job in (NIGHTLY, SWEEP):
            client.cron.trigger(job.id)
        wait_until(lambda: sum(bool(each.last_ended) for each in client.cron.list().jobs) == 2, "both have failed")
        with ThreadPoolExecutor(20) as pool:
            list(pool.map(client.cron.trigger, [FREQUENT.id] * LAUNCHES_READ))
        yield running


async def test_a_failed_job_is_not_hidden_by_newer_runs(page):
    """Its row has the result, the set and the next date, and a job on every machine has its copy's failure."""
    await page.goto("/cron")
    await expect(card(page, "Runs")).to_contain_text("The newest 500")
    nightly = card(page, "Jobs").get_by_role("row").nth(1)
    for text in ("nightly", "set billing", "failed", "Asia/Tokyo", re.compile(r"Jan 01 \d{4} 03:00 JST")):
        await expect(nightly).to_contain_text(text)
    await expect(row(page, "Jobs", "every machine")).to_contain_text(re.compile("failed.*on 1 of 1 machine", re.DOTALL))
    assert await serious_faults(page) == []
    await click(nightly, re.compile("ago|just now"))
    await card(page, "Summary").get_by_role("link", name=re.compile("^[0-9a-f]{16}-")).click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Task fail_once")


async def test_the_filter_reaches_past_the_newest_runs(page):
    """The run that it finds links to its task."""
    await page.goto("/cron")
    await click(card(page, "Runs"), "Succeeded")
    await expect(card(page, "Runs")).to_contain_text("The history has no successful runs.")
    await click(card(page, "Runs"), "Failed")
    await expect(card(page, "Runs").locator("tbody tr")).to_contain_text(["sweep@w1", "nightly"])
    await expect(card(page, "Runs")).not_to_contain_text("frequent")
    assert await serious_faults(page) == []
    await click(row(page, "Runs", "nightly"), "Task")
    await expect(page.get_by_role("heading", level=1)).to_have_text("Task fail_once")


async def test_a_run_links_to_its_task_while_it_runs(page, client):
    """That is when an operator asks what it is waiting for."""
    (launch,) = wait_until(lambda: client.cron.history(states=["running"]).launches, "the first run has started")
    await page.goto(f"/cron/frequent/{launch.scheduled_at_unix_ms}")
    await card(page, "Summary").get_by_role("link", name=re.compile("^[0-9a-f]{16}-")).click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Task echo")
