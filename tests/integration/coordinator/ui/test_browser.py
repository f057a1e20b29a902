"""Every page and action in Chromium, against a real cluster. The last two tests kill daemons."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import Browser, Locator, Page, expect

from coordinator.api.records import AlertRule
from coordinator.apps.threads.calls import File
from coordinator.client import ClusterClient
from coordinator.common.config.sections.bottlenecks import BottleneckSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import Refused
from coordinator.local.local_cluster import LocalCluster
from tests.integration.coordinator.ui.locators import card, click, row
from tests.support.accessibility import serious_faults
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
APP = "tests.integration.coordinator.ui.app:app"
MARKUP = "\"'><img src=x onerror=alert(1)>"
SECTIONS = ("Workers", "Alerts", "Events", "Tasks", "Latency", "Scaling", "Cron", "Users", "Questions", "Overview")


def configure(config: ClusterConfig) -> ClusterConfig:
    jobs = (
        CronJobSpec("report", "0 0 1 1 *", command=(sys.executable, "-c", f"print({MARKUP!r})")),
        CronJobSpec("slow", "*/2 * * * * *", command=(sys.executable, "-c", "import time; time.sleep(30)")),
    )
    return replace(
        config,
        bottlenecks=BottleneckSettings(for_s=0, disk_io=("cpu_cores > 0", "memory_bytes > 0")),
        cron=replace(config.cron, jobs=jobs),
        monitoring=replace(config.monitoring, interval_s=1),
        scaling=replace(config.scaling, pools=(PoolScalingSettings("default", instances_max=4),)),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("cluster"), APP, masters=3, workers=3, change=configure) as running:
        yield running


def master_row(page: Page, master_id: str) -> Locator:
    """Match the first cell only: an uptime such as 1m35s also contains "m3"."""
    return card(page, "Masters").get_by_role("row").filter(has_text=re.compile(rf"^\s*{master_id}"))


async def test_submit_stream_and_cancel(page: Page, errors: list[str]) -> None:
    """Input survives live updates and a refusal, and output appears while the task runs."""
    await page.goto("/tasks/new?name=echo")
    await page.get_by_role("textbox", name="User").fill(MARKUP)
    await page.get_by_label("Arguments").fill("{")
    await click(page, "Submit")
    await expect(page.get_by_role("status")).to_contain_text("not valid JSON")
    await page.get_by_label("Arguments").fill(json.dumps({"text": MARKUP, "seconds": 100}))
    await page.wait_for_event("requestfinished", lambda request: request.method == "GET")
    await click(page, "Submit")
    await expect(card(page, "Output")).to_contain_text(MARKUP)
    await expect(card(page, "Summary")).to_contain_text(MARKUP)
    await click(page, "Cancel task")
    await expect(card(page, "Summary").locator(".badge")).to_contain_text("cancelled")
    assert "400" in errors.pop()


async def test_answer_in_a_thread(page: Page, client: ClusterClient) -> None:
    """Markup stays text, and steps unfold."""
    client.threads.post("talk", MARKUP, user="tia", thread="a", attachments=[File(b"\xff?>", "text/html", "a.html")])
    await page.goto("/users/threads?id=tia&thread=a")
    await click(page, "Approve")
    await expect(card(page, "Transcript")).to_contain_text(rf"{MARKUP} [b'\xff?>'] True")
    await expect(card(page, "Transcript").locator("img")).to_have_count(0)
    await card(page, "Transcript").get_by_text("succeeded").click()
    await expect(page.get_by_role("link", name="Wait for go")).to_be_visible()
    assert await serious_faults(page) == []
    await page.get_by_label("Confirm").check()
    await click(page, "Delete thread")
    await expect(card(page, "Threads")).to_contain_text("no threads")


async def test_approve_with_the_token_that_a_wait_names(browser: Browser, address: str, client: ClusterClient) -> None:
    """Another token is told why it may not."""
    handle = client.tasks.submit("refund", {"sender": "token/finance"}, user="cy")
    for name, outcome in (("shop", "from sender 'token/shop'"), ("finance", "Sent signal refund")):
        async with await browser.new_context() as context:
            page = await context.new_page()
            await page.goto(f"http://{address}/tasks/{handle.id}")
            await page.get_by_label("Token").fill(client.tokens.create(name, role="service"))
            await click(page, "Sign in")
            await click(page, "Send refund")
            await expect(page.locator("body")).to_contain_text(outcome)
    assert handle.result(WAIT_S) == "token/finance"


async def test_a_pipeline_keeps_every_stage(page: Page, client: ClusterClient) -> None:
    """Earlier stages keep their output and attempts, during the run and after it."""
    handle = client.tasks.submit("relay", {"text": "first stage"})
    await page.goto(f"/tasks/{handle.id}")
    await expect(card(page, "Output")).to_contain_text("holding")
    await expect(card(page, "Output")).to_contain_text("first stage")
    await click(page, "Cancel task")
    await expect(card(page, "Summary").locator(".badge")).to_contain_text("cancelled")
    await expect(card(page, "Output")).to_contain_text("first stage")
    await page.goto("/tasks?state=cancelled")
    await click(card(page, "Latest tasks"), "hold")  # This link has the id of the last stage.
    for text in ("Stage 1: echo", "succeeded", "Stage 2: hold"):
        await expect(card(page, "Timeline")).to_contain_text(text)


async def test_long_output_scrolls_to_its_end(page: Page, client: ClusterClient) -> None:
    """The newest output stays in view."""
    handle = client.tasks.submit("echo", {"text": "line\n" * 200, "seconds": 100})
    await page.goto(f"/tasks/{handle.id}")
    await expect(output := card(page, "Output").locator("pre")).to_contain_text("line")
    await expect(output).not_to_have_js_property("scrollTop", 0)
    assert await serious_faults(page) == []
    handle.cancel()


async def test_dead_letter_timeline_redrive_and_quota(page: Page, client: ClusterClient) -> None:
    """Markup in a user id, step, log or error is shown as text."""
    client.tasks.submit("fail_once", {"text": MARKUP}, user=MARKUP).wait(WAIT_S)
    await click(page, "Tasks")
    await expect(card(page, "Pipelines")).to_contain_text("shout")
    await click(row(page, "Dead letters", MARKUP), "fail_once")
    for text in (f"Step {MARKUP}", f"ValueError: {MARKUP}", "50 tokens"):
        await expect(card(page, "Timeline")).to_contain_text(text)
    await expect(card(page, "Log")).to_contain_text(f"got {MARKUP}")
    await card(page, "Timeline").get_by_text(f"Step {MARKUP}").click()
    for _ in range(2):  # A live update leaves the step open.
        await page.wait_for_event("response", lambda response: response.url == page.url)
    await expect(card(page, "Timeline").get_by_role("definition")).to_be_visible()
    await click(page, "Redrive")
    await expect(card(page, "Summary")).to_contain_text("succeeded")
    await click(page, "Users")
    user_links = page.get_by_role("link", name=MARKUP, exact=True)
    await expect(card(page, "By task")).to_contain_text("fail_once")
    await expect(user_links).to_have_count(1)
    await click(card(page, "Top users"), "spending")
    await click(card(page, "Spending"), "year")
    await expect(page).to_have_url(re.compile("period=year"))
    await expect(card(page, "Top users")).to_contain_text("Input tokens")
    await expect(user_links).to_have_count(1)
    assert await serious_faults(page) == []
    await user_links.click()
    await expect(card(page, "Latest tasks")).to_contain_text("fail_once")
    await expect(row(page, f"Limits of user {MARKUP}", "tokens per day")).to_contain_text("100")


async def test_cron_page_pauses_and_triggers_jobs(page: Page, client: ClusterClient) -> None:
    """A skipped run has its reason, and a job can be paused and triggered."""
    skipped = wait_until(lambda: client.cron.history(missed=True).launches, "a run is skipped")[0]
    await page.goto("/cron?result=missed")
    await expect(card(page, "Runs")).to_contain_text(skipped.reason)
    await click(row(page, "Jobs", "slow"), "Pause")
    await expect(row(page, "Jobs", "slow")).to_contain_text("paused")
    with suppress(Refused):  # The last run may have just ended.
        client.cron.cancel("slow")
    await page.goto("/cron?job=report")
    await click(page, "Run now")
    await page.locator(".runs").get_by_title("succeeded").click()
    await expect(card(page, "Output")).to_contain_text(MARKUP)
    assert not client.cron.history(job_id="report", omit_output=True).launches[0].output


async def test_alerts_page_silences_an_alert(page: Page, client: ClusterClient) -> None:
    """An alert appears on an open page, and can be silenced and restored."""
    await click(page, "Alerts")
    client.alerts.apply([AlertRule(name="Always", condition="slots > 0", severity="warning", summary=MARKUP)])
    alert = row(page, "Active alerts", MARKUP)
    await click(alert, "Silence")
    await expect(alert).to_contain_text("silenced")
    await click(page, "End silence")
    await expect(alert).to_contain_text("firing")


async def test_scaling_page_shows_decisions_and_plans(page: Page, client: ClusterClient) -> None:
    """A new size is listed as a decision, and a plan has a URL."""
    await click(page, "Scaling")
    await click(page, "Pause autoscaling")
    await expect(card(page, "Pool default")).to_contain_text("Resume autoscaling")
    await page.get_by_label("Instances", exact=True).fill("4")
    await click(page, "Set size")
    await expect(card(page, "Decisions")).to_contain_text("3 → 4")
    assert client.scaling.status().pools[0].desired == 4
    client.scaling.set_size("default", 3)
    await page.get_by_label("Concurrent users").fill("1000")
    await page.keyboard.press("Enter")
    await expect(row(page, "The rule of thumb", "Heavy agents")).to_contain_text("2,400")
    assert "users=1000" in page.url
    await expect(page.locator(".legend")).to_contain_text("Instances")


async def test_reader_is_refused(page: Page, client: ClusterClient, errors: list[str]) -> None:
    """A shared URL survives sign-in, and the server refuses a reader who enables a button."""
    await click(page, "Sign out")
    await page.wait_for_url("**/login")
    await page.goto("/cron?job=report")
    await page.get_by_label("Token").fill(client.tokens.create("viewer", role="reader"))
    await page.keyboard.press("Enter")
    button = page.get_by_role("button", name="Pause", exact=True)
    await expect(button).to_be_disabled()
    await page.wait_for_load_state()
    await button.evaluate("button => { button.disabled = false; button.click() }")
    await expect(page.get_by_role("status")).to_contain_text("has role reader")
    assert not client.cron.list(job_id="report").jobs[0].job.paused
    assert "403" in errors.pop()


async def test_a_page_on_another_port_gets_no_credential(page: Page, address: str) -> None:
    """What the browser sends to it, and lets it read, opens nothing. A new tab is still signed in."""
    received: dict[str, str] = {}

    async def record(request: web.BaseRequest) -> web.Response:
        received.update(request.headers)
        return web.Response(text="<p>program", content_type="text/html")

    async with RawTestServer(record) as program, ClientSession() as session:
        await (other := await page.context.new_page()).goto(str(program.make_url("/")))
        assert await other.evaluate("document.cookie + Object.keys(localStorage)") == ""
        async with session.get(f"http://{address}/events", headers=received | {"Host": address}) as replayed:
            assert "Signed in as" not in await replayed.text()
    await other.goto(f"http://{address}/events")
    await expect(card(other, "Event log")).to_be_visible()


async def test_every_section_by_keyboard_on_a_phone(page: Page) -> None:
    """No section is wider than the screen or interprets markup, and the theme is remembered."""
    await page.set_viewport_size({"width": 400, "height": 800})
    await page.wait_for_load_state()
    for scheme in ("dark", "light"):
        await page.emulate_media(color_scheme=scheme)
        await expect(page.locator("html")).to_have_attribute("data-theme", scheme)
    await click(page, "Switch theme")
    for name in SECTIONS:
        await page.get_by_label("Sections").get_by_role("link", name=name).press("Enter")
        await expect(page.get_by_role("heading", level=1)).to_contain_text(name)
        await page.wait_for_load_state()
        assert await page.evaluate("document.documentElement.scrollWidth") == 400, name
        await expect(page.locator("main img")).to_have_count(0)
        assert await serious_faults(page) == [], name
    await expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    await expect(page.locator(".tile")).to_have_count(8)
    await expect(card(page, "Bottleneck")).to_contain_text("cpu_cores")  # On a busy host, CPU saturation comes first.
    await expect(card(page, "CPU usage").locator(".js-line").first).to_be_attached()


async def test_the_header_is_one_line_on_a_laptop(page: Page) -> None:
    """The last button is level with the sections."""
    await page.set_viewport_size({"width": 1280, "height": 800})
    sections = await page.get_by_label("Sections").bounding_box()
    button = await page.get_by_role("button", name="Sign out").bounding_box()
    assert sections is not None
    assert button is not None
    assert button["y"] < sections["y"] + sections["height"]


async def test_the_masters_are_seen_without_scrolling(page: Page, cluster: LocalCluster) -> None:
    """On a laptop, the overview's first screen has every master."""
    await page.set_viewport_size({"width": 1280, "height": 720})
    await click(page, "Overview")
    for master_id in cluster.master_ids:
        await expect(master_row(page, master_id)).to_be_in_viewport(ratio=1)


async def test_locate_drain_and_kill_a_worker(page: Page, cluster: LocalCluster, client: ClusterClient) -> None:
    """A drain starts only after its dry run, and an open page shows a killed worker."""
    await click(page, "Workers")
    await page.get_by_label("User id").fill(MARKUP)
    await click(page, "Find shard")
    shard_id = client.shards.locate([MARKUP]).locations[0].shard_id
    await expect(card(page, "Hash ring")).to_contain_text(f"{MARKUP} is in shard {shard_id}")
    await click(row(page, "Workers", "w3"), "Drain…")
    await expect(card(page, "Dry run")).to_contain_text("w3 is draining")
    assert not client.nodes.list(node_id="w3").nodes[0].node.drain_requested
    await click(page, "Start drain")
    await expect(row(page, "Moves", "w3 →")).to_contain_text("done")
    await click(page, "Cancel drain")
    await expect(row(page, "Workers", "w3")).to_contain_text("active")
    cluster.kill("w3")
    await expect(row(page, "Workers", "w3")).to_contain_text("unreachable")
    await click(page, "Overview")
    await expect(card(page, "Health")).to_contain_text("; restart it")


async def test_leader_change_and_outage(page: Page, cluster: LocalCluster) -> None:
    """An open page follows a new leader, keeps its data as stale without masters, and recovers."""
    await click(page, "Overview")
    cluster.kill(leader := cluster.wait_leader())
    await expect(master_row(page, cluster.wait_leader(other_than=leader))).to_contain_text("leader")
    await expect(page.locator("#live")).to_contain_text("Live")
    for master_id in cluster.master_ids:
        cluster.kill(master_id)
    await expect(page.get_by_role("alert")).to_contain_text("The data below is stale")
    await expect(master_row(page, leader)).to_contain_text("unreachable")
    cluster.start(cluster.master_ids)
    await expect(master_row(page, leader)).not_to_contain_text("unreachable")
    await expect(page.locator("#live")).to_contain_text("Live")
