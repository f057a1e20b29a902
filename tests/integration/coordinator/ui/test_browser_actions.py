"""In Chromium: the dashboard shows what has failed, what is asked, and what has become of each action."""

import asyncio
import json

import pytest
import requests
from playwright.async_api import expect

from coordinator.api.records import CronJobSpec
from coordinator.apps.tokens.sign_in import sign_in_link
from tests.integration.coordinator.ui.locators import card, click
from tests.support.accessibility import serious_faults
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.integration.coordinator.ui.app:app", workers=1) as running:
        yield running


def asking(client, name, user, **arguments):
    handle = client.tasks.submit(name, arguments, user=user)
    wait_until(lambda: handle.get().open_questions, "the task asks")
    return handle


def question(page, prompt):
    return card(page, "Open questions").get_by_role("listitem").filter(has_text=prompt)


def audited(client, user):
    return [
        each for log in client.access.audit().values() for each in log.records if f"user={user}" in each.details.split()
    ]


async def sign_in(page, client, name, role):
    await page.goto("/login?next=/events")
    await page.get_by_label("Token").fill(client.tokens.create(name, role=role))
    await click(page, "Sign in")
    await expect(page.locator("footer")).to_contain_text(f"Signed in as {name}")


async def test_each_attempt_shows_the_step_that_failed(page, cluster, client):
    """The client, the command and the timeline have it with its error, also after a redrive."""
    handle = client.tasks.submit("order", user="ann")
    assert handle.wait(WAIT_S).state == "failed"
    errors = [f"ValueError: card <{attempt}> is declined" for attempt in (1, 2, 3, 4)]
    steps = [(each.attempt, each.name, each.error) for each in handle.steps()]
    assert steps == [(1, "reserve", ""), (1, "charge", errors[0]), (2, "charge", errors[1])]
    listed = run_clusterctl("--config", cluster.config_path, "tasks", "steps", handle.id).stdout
    assert f"charge: raised {errors[1]}" in listed

    await page.goto(f"/tasks/{handle.id}")
    failed = card(page, "Timeline").locator("summary").filter(has_text="Step charge")
    await expect(failed).to_contain_text(errors[:2])
    assert await serious_faults(page) == []
    await click(page, "Redrive")
    await expect(failed).to_contain_text(errors)


async def test_the_audit_log_has_the_actions_on_tasks_and_threads(page, client):
    """Each has one line, with the token of whoever has signed in."""
    await sign_in(page, client, "bea", "operator")
    await page.goto("/tasks/new?name=approve")
    await page.get_by_role("textbox", name="User").fill("bo")
    await click(page, "Submit")
    await click(page, "Cancel task")
    await expect(card(page, "Summary").locator(".badge")).to_contain_text("cancelled")
    task_id = page.url.rpartition("/")[2]
    client.tasks.submit("notify", {"count": 1}, user="bo").result(WAIT_S)
    await page.goto("/users/threads?id=bo&thread=news")
    await page.get_by_label("Confirm").check()
    await click(page, "Delete thread")
    await expect(card(page, "Threads")).to_contain_text("no threads")
    assert [(each.caller, each.action, each.details) for each in audited(client, "bo")] == [
        ("token/bea", "TaskService/SubmitTasks", f"id={task_id} name=approve user=bo"),
        ("token/bea", "TaskService/CancelTask", f"for_token='bea' id={task_id} name=approve user=bo"),
        ("token/bea", "TaskService/DeleteThread", "for_token='bea' thread=news user=bo"),
    ]


async def test_the_audit_log_has_them_from_every_interface(cluster, client):
    """The client and HTTP leave lines too, but not for submissions, or for a cancellation that came too late."""
    client.tasks.submit("approve", user="cy").cancel()
    client.threads.delete("a", user="cy")
    finished = client.tasks.submit("notify", {"count": 1}, user="cy")
    finished.result(WAIT_S)
    finished.cancel()
    url = f"http://{gateway_address(cluster, 'w1')}/v1"
    with requests.Session() as session:
        session.headers["Authorization"] = f"Bearer {client.tokens.create('shop', role='service')}"
        task_id = client.tasks.submit("approve", user="cy").id
        assert session.post(f"{url}/tasks/{task_id}/cancel", timeout=WAIT_S).ok
        assert session.delete(f"{url}/threads/b?user=cy", timeout=WAIT_S).ok
    assert [(each.caller, each.action) for each in audited(client, "cy")] == [
        (caller, f"TaskService/{method}")
        for caller in ("operator/admin", "token/shop")
        for method in ("CancelTask", "DeleteThread")
    ]
    listed = run_clusterctl("--config", cluster.config_path, "events", "audit", "--kind", "threads").stdout
    assert "thread=b user=cy" in listed


async def test_a_cancellation_that_comes_too_late_says_so(page, client):
    """The page was paused while the task finished."""
    handle = asking(client, "ask", "dee", prompt="Go?")
    await page.goto(f"/tasks/{handle.id}")
    await click(page, "● Live")
    handle.signal("ok")
    handle.result(WAIT_S)
    await click(page, "Cancel task")
    await expect(page.get_by_role("status")).to_contain_text("Nothing was cancelled: the task had already succeeded")


async def test_a_used_link_is_an_error_only_without_a_session(page, client, address, errors):
    """A browser that is signed in goes on to its page. A wrong token that is typed is still refused."""
    link = sign_in_link(client.tokens, address).replace("#", "?next=/alerts#")
    for _ in range(2):
        await page.goto(link)
        await expect(page.get_by_role("heading", level=1)).to_have_text("Alerts")
    await expect(page.get_by_role("status")).to_contain_text("You are already signed in as dashboard-")
    assert errors == []

    await page.goto("/login")
    await page.get_by_label("Token").fill("fleet_wrong")
    await click(page, "Sign in")
    await expect(page.get_by_role("status")).to_contain_text("Error: the token or link is unknown")
    await page.goto("/alerts")
    await click(page, "Sign out")
    await page.wait_for_url("**/login")
    await page.goto(link)
    await expect(page.get_by_role("status")).to_contain_text("already used")
    errors[:] = [each for each in errors if "401" not in each]


async def test_each_kind_of_question_is_answered_with_its_buttons(page, client):
    """The list has the questions that the token may answer, and keeps what is typed while others close."""
    refund = asking(client, "ask", "eve", prompt="Refund <b>$40</b>?", senders=["token/finance"])
    other = asking(client, "ask", "eve", prompt="Delete the account?", senders=["token/legal"])
    name = asking(client, "ask", "eve", prompt="Who signs?", takes="str")
    seats = asking(client, "ask", "eve", prompt="Which seats?", takes="list")
    choice = asking(client, "choose", "eve")
    await sign_in(page, client, "finance", "service")
    await click(page, "Questions")
    await expect(card(page, "Open questions").get_by_role("listitem")).to_have_count(4)
    await expect(question(page, "Delete the account?")).to_have_count(0)

    await question(page, "Who signs?").get_by_role("textbox").fill("Ann Lee")
    await click(question(page, "Refund <b>$40</b>?"), "Deny")
    await expect(question(page, "Refund")).to_contain_text("Your answer: Deny")
    assert await serious_faults(page) == []
    await page.set_viewport_size({"width": 400, "height": 800})
    assert await page.evaluate("document.documentElement.scrollWidth") == 400
    await click(question(page, "Who signs?"), "Answer")
    await click(question(page, "Order 7"), "hold")
    await expect(question(page, "Which seats?").get_by_role("button")).to_have_text(["Answer"])
    await question(page, "Which seats?").get_by_role("textbox").fill(json.dumps([5, 6]))
    await click(question(page, "Which seats?"), "Answer")
    await expect(card(page, "Open questions")).to_contain_text("No open question is for you")
    assert [each.result(WAIT_S) for each in (refund, name, seats, choice)] == [False, "Ann Lee", [5, 6], "hold"]
    other.cancel()


async def test_a_question_that_somebody_else_has_answered_says_so(page, client, errors):
    """It keeps its place, so no click lands on the next one. An outdated page is told that its answer is late."""
    handle = asking(client, "buy", "fay")
    await page.goto("/questions?user=fay")
    await expect(card(page, "Open questions")).to_contain_text("Questions for users are not listed")
    await page.get_by_label("Asked of").select_option("For users or staff")
    await click(page, "Filter")
    await expect(question(page, "Charge 10?")).to_contain_text("Approve")
    handle.signal("ok", False)
    rows = card(page, "Open questions").get_by_role("listitem")
    await expect(rows).to_contain_text(["Charge 10?", "Charge 900?"])
    await expect(rows.first).to_contain_text("It has been answered meanwhile")
    await expect(rows.first.get_by_role("button")).to_have_count(0)
    await expect(rows.first.locator("time")).to_contain_text("UTC")

    await click(page, "● Live")
    handle.signal("ok", False)
    assert handle.result(WAIT_S) == [False, False]
    await click(rows.last, "Approve")
    await expect(page.get_by_role("status")).to_contain_text("this answer does not count")
    await expect(rows.last).to_contain_text("It has been answered meanwhile")
    assert "409" in errors.pop()


async def test_an_answer_in_the_place_of_a_user_says_so(page, client):
    """The transcript does not name the token, and the timeline does."""
    handle = client.threads.post("talk", "hi", user="hal", thread="a")
    await page.goto("/questions?user=hal&asked=anyone")
    await click(page, "Approve")
    handle.result(WAIT_S)
    await page.goto("/users/threads?id=hal&thread=a")
    await expect(page.get_by_text("Approved (by staff or a service)")).to_be_visible()
    await page.goto(f"/tasks/{handle.id}")
    await expect(card(page, "Timeline")).to_contain_text("signalled by token/")


async def test_the_audit_log_names_who_has_read_the_output_of_a_run(page, client):
    """Each reader has a line, although other reads are shared."""
    client.cron.apply([CronJobSpec(id="greet", schedule="0 3 1 1 *", command=["echo", "hello"])])
    wait_until(lambda: not client.status().jobs_without_owner, "the job has an owner")
    client.cron.trigger("greet")
    (launch,) = wait_until(lambda: client.cron.history(states=["succeeded"]).launches, "it has run")
    for name in ("ida", "jo"):
        await sign_in(page, client, name, "operator")
        await page.goto(f"/cron/greet/{launch.scheduled_at_unix_ms}")
        await expect(page.locator("main")).to_contain_text("hello")
    records = [each for log in client.access.audit().values() for each in log.records]
    readers = {each.details.split()[0] for each in records if each.action == "LaunchService/ReadOutput"}
    assert readers == {"for_token='ida'", "for_token='jo'"}


async def test_a_slow_action_is_shown_and_hides_no_other(page, client, errors):
    """Approve is held up in the network, so the later Deny wins, and the page reports both."""
    handle = asking(client, "ask", "gil", prompt="Pay?")
    release = asyncio.Event()

    async def hold(route):
        await release.wait()
        await route.continue_()

    await page.goto("/questions?user=gil")
    await page.route("**/actions/signal", hold, times=1)
    await click(page, "Approve")
    await expect(page.get_by_role("status")).to_have_text("Sending…")
    await click(page, "Deny")
    await expect(question(page, "Pay?")).to_contain_text("Your answer: Deny")
    release.set()
    await expect(page.get_by_role("status")).to_contain_text("Sent the answer. · Error: ")
    assert handle.result(WAIT_S) is False
    assert "409" in errors.pop()


async def test_a_reader_has_no_link_to_the_questions(page, client):
    """A prompt is a payload."""
    await expect(page.get_by_role("link", name="Questions")).to_have_count(1)
    await sign_in(page, client, "guest", "reader")
    await expect(page.get_by_role("link", name="Questions")).to_have_count(0)
