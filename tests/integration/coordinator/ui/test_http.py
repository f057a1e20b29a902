"""The dashboard's access control and input handling, against a real cluster."""

from __future__ import annotations

import re
import secrets
import socket
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.apps.threads.calls import File
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from coordinator.ui.server import ACTIONS, PAGES
from tests.support.app_cluster import app_cluster
from tests.support.dashboard import Visitor
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour

PATHS = [page.path.format(id="x", job="x", time=1, index=1) for page in PAGES] + ["/tasks/x/output"]


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(config, llm=replace(config.llm, model="hush-model"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(
        tmp_path_factory.mktemp("cluster"), "tests.integration.coordinator.ui.app:app", workers=1, change=configure
    ) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture(scope="module")
def url(cluster: LocalCluster) -> Iterator[str]:
    """A dashboard whose preferred port is taken."""
    with socket.create_server(("127.0.0.1", 0)) as taken, running_dashboard(cluster, taken.getsockname()[1]) as address:
        yield f"http://{address}"
    log = (cluster.directory / "logs" / "ui.log").read_text()
    assert "Traceback" not in log, log


@pytest.fixture(scope="module")
def secret(client: ClusterClient) -> str:
    return client.tokens.create("operator", role="operator")


def test_every_route_needs_a_session(url: str) -> None:
    """Pages redirect to the sign-in form, and actions are refused."""
    visitor = Visitor(url)
    assert {visitor.get(path).status_code for path in PATHS} == {303}
    assert {visitor.post(f"/actions/{action.name}").status_code for action in ACTIONS} == {401}
    visitor.headers["X-Session"] = "é"
    assert visitor.post("/logout").status_code == 401
    del visitor.headers["X-Session"]
    assert len({visitor.get(path).text for path in PATHS[:-1]}) == 1  # A navigation gets the same empty page.
    assert visitor.post("/login", token="fleet_wrong").status_code == 401
    assert "script-src 'self';" in visitor.get("/login").headers["Content-Security-Policy"]


def test_roles_follow_the_api(url: str, client: ClusterClient) -> None:
    """A reader sees no payloads and changes nothing, and a service only runs work."""
    reader, service = (Visitor(url).sign_in(client.tokens.create(role, role=role)) for role in ("reader", "service"))
    refused = {path for path in PATHS if reader.get(path).status_code == 403}
    payloads = {"/tasks/x", "/tasks/x/steps/1", "/tasks/x/output", "/cron/x/1", "/users/threads", "/questions"}
    assert refused == {"/workers/x/drain", "/tasks/new", *payloads}
    assert {reader.post(f"/actions/{action.name}").status_code for action in ACTIONS} == {403}
    allowed = {
        action.name for action in ACTIONS if service.post(f"/actions/{action.name}", user="a").status_code != 403
    }
    assert allowed == {
        "submit",
        "cancel",
        "signal",
        "trigger",
        "answer",
        "stop-thread",
        "delete-thread",
    }
    assert "--allow-no-user" in service.post("/actions/submit", name="work").text
    client.tokens.revoke("reader")
    wait_until(lambda: reader.get("/events").status_code == 303, "revocation ends the session")
    assert service.post("/logout").ok
    assert service.get("/").status_code == 303


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:1"},
        {"Host": "evil.example", "Origin": "http://evil.example"},
        {"Host": "[:x"},
    ],
)
def test_forged_requests_are_refused(url: str, secret: str, headers: dict[str, str]) -> None:
    """A valid session is not enough."""
    visitor = Visitor(url).sign_in(secret)
    assert secret not in visitor.headers["X-Session"]
    visitor.headers |= headers
    assert visitor.post("/actions/submit", name="echo", arguments='{"text": ""}').status_code == 403


@pytest.mark.parametrize("target", ["//evil.example", "/\\evil.example", "/\t/evil.example", "javascript:alert(1)"])
def test_sign_in_stays_on_this_site(url: str, secret: str, target: str) -> None:
    """The `next` parameter is not an open redirect."""
    assert Visitor(url).post("/login", token=secret, next=target).json()["location"] == "/"


def test_empty_pages_and_bad_input_are_explained(url: str, secret: str) -> None:
    """Neither is reported as an outage or a server error."""
    visitor = Visitor(url).sign_in(secret)
    assert {visitor.get(path).status_code for path in PATHS} == {200}
    assert {visitor.post(f"/actions/{action.name}").status_code for action in ACTIONS} <= {400, 404, 409}
    for path, expected in {
        "/workers": "Algorithm: ",
        "/cron": "clusterctl cron apply",
        "/scaling": "clusterctl dev demo",
        "/scaling?users=1e99": "invalid users",
        "/scaling?users=1.5": "whole number",
        "/scaling?peak=0": "invalid peak factor",
        "/tasks?state=asleep": "asleep",
        "/tasks/new?name=nope": "unknown task",
        "/workers?page=x": "invalid page",
        "/workers?user=" + "x" * 600: "512",
        "/workers/w1/drain": "unsafe",
        "/workers/gone": "No worker has this id",
        "/users?id=nobody": "No state is stored",
        "/users?id=" + "x" * 600: "512",
        "/users?id=ann&since=soon": "invalid",
        "/users?by=spending&since=soon": "invalid",
        "/users?by=height": "spending",
        "/users/threads?id=nobody": "no threads",
        "/users/threads?id=nobody&thread=a": "not found",
        "/users/threads?id=nobody&thread=a/b": "invalid thread id",
        "/users/threads?id=nobody&thread=a&before=9999999999": "invalid range",
        "/tasks/x/steps/0": "invalid step",
        "/nowhere": "no such page",
    }.items():
        text = visitor.get(path).text
        assert expected in text, path
        assert "is unreachable" not in text, path


def test_pages_open_on_what_matters_and_hide_what_is_unused(url: str, secret: str, client: ClusterClient) -> None:
    visitor = Visitor(url).sign_in(secret)
    client.tasks.submit("notify", {"count": 1}, user="noa").result(WAIT_S)

    def cards(path: str) -> list[str]:
        return re.findall("<h2>(.*?)</h2>", visitor.get(path).text)

    assert cards("/tasks")[0] == "Latest tasks"
    assert cards("/users?id=noa")[:4] == ["Threads", "Latest tasks", "State", "Spending"]
    assert {"Top users", "Spending", "Rules"} <= set(cards("/users"))
    for unused in ("/cron", "/residents"):
        assert f'href="{unused}"' not in visitor.get("/tasks").text
        assert f'href="{unused}" aria-current' in visitor.get(unused).text


def test_attempts_keep_their_steps_and_tokens(url: str, secret: str, client: ClusterClient) -> None:
    """The timeline survives success, counts an open reservation at its estimate, and is not listed for readers."""
    handle = client.tasks.submit("fail_once", {"text": "<plan>"}, user="ann")
    handle.wait(WAIT_S)
    client.queues.redrive([handle.id])
    attempts = handle.wait(WAIT_S).attempts
    assert [each.tokens for each in attempts] == [50, 50]
    assert [(step.attempt, step.name) for step in handle.steps()] == [(1, "<plan>")]
    assert "<plan>" not in str(client.tasks.list())
    text = Visitor(url).sign_in(secret).get(f"/tasks/{handle.id}").text
    assert "Step &lt;plan&gt;" in text
    assert "<plan>" not in text


def test_the_audit_log_names_the_user(url: str, client: ClusterClient) -> None:
    """Masters and workers both record the token behind an action."""
    visitor = Visitor(url).sign_in(client.tokens.create("bea", role="operator"))
    handle = client.tasks.submit("fail_once", {"text": ""}, user="bea")
    handle.wait(WAIT_S)
    assert visitor.post("/actions/redrive", id=handle.id).ok
    visitor.post("/actions/undrain", id="w1")
    assert visitor.post("/actions/cancel", id=client.tasks.submit("approve", user="bea").id).ok
    assert visitor.post("/actions/delete-thread", user="bea", thread="a").ok
    visitor.get("/workers/w1/drain")  # Reads are shared between users, so they name none.
    logs = [log for log in client.access.audit().values() if not isinstance(log, Exception)]
    actions = {each.action for log in logs for each in log.records if "for_token='bea'" in each.details}
    assert actions == {
        "TaskService/ResolveDeadLetters",
        "TaskService/CancelTask",
        "TaskService/DeleteThread",
        "ClusterService/UndrainNode",
    }
    assert "fleet_" not in str(logs)  # The start of a token's secret.


def test_an_answer_comes_from_whoever_signed_in(url: str, client: ClusterClient) -> None:
    """The token in `senders` answers, and no other does, nor does any answer for the dashboard's certificate."""
    roles = {"finance": "service", "shop": "service", "boss": "operator"}
    visitors = {name: Visitor(url).sign_in(client.tokens.create(name, role=role)) for name, role in roles.items()}

    def accepted_from(sender: str) -> list[str]:
        handle = client.tasks.submit("refund", {"sender": sender}, user="cy")
        wait_until(lambda: handle.get().wait.signals, "it waits")
        form = {"id": handle.id, "name": "refund", "value": "true"}
        return [name for name in ("shop", "boss", "finance") if visitors[name].post("/actions/signal", **form).ok]

    assert accepted_from("operator/admin") == []
    assert accepted_from("token/finance") == ["finance"]
    logs = [log for log in client.access.audit().values() if not isinstance(log, Exception)]
    (record,) = (each for log in logs for each in log.records if "name=refund" in each.details)
    assert record.caller == "token/finance"
    assert "sender=token/finance" in record.details


def test_an_action_has_the_limits_of_its_token(url: str, client: ClusterClient) -> None:
    """As at a gateway, a service's token does not reach a suspended user, and an operator's does."""
    client.users.suspend("sue")
    for role, status in (("service", 403), ("operator", 200)):
        visitor = Visitor(url).sign_in(client.tokens.create(f"{role}-for-sue", role=role))
        assert visitor.post("/actions/delete-thread", user="sue", thread="a").status_code == status


def test_a_full_pool_is_a_bottleneck(url: str, secret: str, client: ClusterClient) -> None:
    """Tasks can wait for slots while every resource is idle."""
    visitor, (pool,) = Visitor(url).sign_in(secret), client.pools.list(pool="default")
    arguments = {"text": "", "seconds": 100}
    handles = [client.tasks.submit("echo", arguments, user=f"u{number}") for number in range(pool.slots + 1)]
    wait_until(lambda: "<b>default</b> has no free slot" in visitor.get("/").text, "the overview names the pool")
    for handle in handles:
        handle.cancel()


def test_a_waiting_task_has_a_button_for_its_signal(url: str, secret: str, client: ClusterClient) -> None:
    visitor, handle = Visitor(url).sign_in(secret), client.tasks.submit("approve", user="ann")
    wait_until(lambda: "Send approval" in visitor.get(f"/tasks/{handle.id}").text, "the page offers the signal")
    assert visitor.post("/actions/signal", id=handle.id, name="approval", value="yes").status_code == 400
    assert visitor.post("/actions/signal", id=handle.id, name="approval", value='"yes"').ok
    assert handle.result(WAIT_S) == "yes"
    assert ">Wait for approval<" in visitor.get(f"/tasks/{handle.id}").text


@pytest.mark.parametrize("senders", ["user", None], ids=["user", "staff"])
def test_an_outdated_page_cannot_answer_the_next_question(url, secret, client, senders) -> None:
    visitor = Visitor(url).sign_in(secret)
    handle = client.tasks.submit("buy", {"senders": senders}, user="ann")

    def question_with(prompt: str) -> str:
        page = visitor.get(f"/tasks/{handle.id}").text
        found = re.search(r'name="question" value="([^"]+)"', page)
        return found[1] if found and f">{prompt}</p>" in page else ""

    first = wait_until(partial(question_with, "Charge 10?"), "the page has the first question")
    handle.signal("ok", False)
    second = wait_until(partial(question_with, "Charge 900?"), "the page has the second question")
    late = visitor.post("/actions/signal", id=handle.id, name="ok", value="true", question=first)
    assert "no longer asks" in late.text
    assert visitor.post("/actions/signal", id=handle.id, name="ok", value="false", question=second).ok
    assert handle.result(WAIT_S) == [False, False]


@pytest.mark.smoke("the dashboard")
def test_the_pages_of_a_task_its_user_and_its_worker(url: str, secret: str, client: ClusterClient) -> None:
    """They link to each other, escape what they show, and give a reader no payload."""
    visitor, name = Visitor(url).sign_in(secret), f"u{secrets.token_hex(4)}"
    user, user_path = f"../<i>{name}", f"/users?id=..%2F%3Ci%3E{name}"
    handle = client.tasks.submit("delegate", {"text": "<private>"}, user=user)

    def page_with(path: str, *texts: str) -> str:
        def read() -> str:
            page = visitor.get(path).text
            return page if all(text in page for text in texts) else ""

        page = wait_until(read, f"{path} has {texts}")
        assert "<private>" not in page
        assert user not in page
        return page

    page = page_with(f"/tasks/{handle.id}", "still waiting", "asking about &lt;private&gt;", user_path, "/workers/w1")
    (child_id,) = (step.child_id for step in handle.steps() if step.child_id)
    assert client.tasks.handle(child_id).get().parent_id == handle.id
    assert f"/tasks/{child_id}" in page
    handle.signal("approval", True)
    page_with(f"/tasks/{handle.id}", "signalled", "approved</samp>")
    page = page_with(f"{user_path}&key=history", "5,001 entries", "&lt;private&gt;", "every 1d", handle.id)
    assert len(page) < 30_000
    page_with("/workers/w1", "primary", "default")
    reader = Visitor(url).sign_in(client.tokens.create(name, role="reader"))
    page = reader.get(f"{user_path}&key=note").text
    assert handle.id in page
    assert not [text for text in ("private", "history", "daily") if text in page]


def test_a_thread_is_answered_stopped_and_deleted(url: str, secret: str, client: ClusterClient) -> None:
    """Its pages escape what they show, and link to and from its turns."""
    visitor, path = Visitor(url).sign_in(secret), "/users/threads?id=%3Cp%3Eia"
    thread = {"user": "<p>ia", "thread": "a"}

    def wait_for(path: str, text: str) -> None:
        page = wait_until(lambda: page if text in (page := visitor.get(path).text) else "", f"{path} has {text}")
        assert "<private>" not in page
        assert "<p>ia" not in page

    post = partial(client.threads.post, "talk", "<private>", user="<p>ia", thread="a")
    post(attachments=[File(b"<private>", "text/html", "<private>.html")])
    opened = f"{path}&thread=a"
    wait_for(opened, "Say &lt;private&gt;?")
    wait_for(path, "needs an answer")
    (approval,) = client.threads.read("a", user="<p>ia").approvals
    wait_for(f"/tasks/{approval.turn}", f"{path}&amp;thread=a")
    wait_for("/users?id=%3Cp%3Eia", path)
    assert visitor.post("/actions/answer", approval=approval.id, value="7", **thread).ok
    wait_for(opened, "&lt;private&gt; [b&#39;&lt;private&gt;&#39;] 7")
    assert visitor.post("/actions/answer", approval=approval.id, value="true", **thread).status_code == 409
    post()
    assert visitor.post("/actions/stop-thread", **thread).json()["message"] == "Turns stopped: 1."
    wait_for(opened, "the task was cancelled")

    client.threads.set_title("a", "<private> plans", user="<p>ia")
    wait_for(path, "&lt;private&gt; plans")
    wait_for(f"{path}&q=PRIVATE", "at=1")
    wait_for(f"{opened}&q=absent", "No message has all")
    wait_for(opened, "Wait for go")
    wait_for(opened, "took")
    post()
    wait_for(path, "needs an answer")
    client.threads.post("talk", "no, wait", user="<p>ia", thread="a")
    wait_for(opened, "withdrawn by a later message")
    client.threads.reset("a", user="<p>ia")
    wait_for(opened, "superseded by")
    assert visitor.post("/actions/delete-thread", **thread).json()["location"] == path
    wait_for(path, "no threads")

    client.tasks.submit("notify", {"count": 60}, user="<p>ia").result(WAIT_S)
    wait_for(f"{path}&thread=news", "before=11")
    wait_for(f"{path}&thread=news&before=11", "Events 1 to 10 of 60")


@pytest.mark.full
def test_a_long_journal_is_shown_in_parts(url: str, secret: str, client: ClusterClient) -> None:
    visitor, handle = Visitor(url).sign_in(secret), client.tasks.submit("many", user="ann")
    handle.result(WAIT_S)
    latest, first = (visitor.get(f"/tasks/{handle.id}{query}").text for query in ("", "?steps0=200&lines0=200"))
    assert ("entries 301 to 450 of 450" in latest, "line 2999." in latest, "line 1." in latest) == (True, True, False)
    assert ("entries 1 to 200 of 450" in first, "line 2999." in first, "line 1." in first) == (True, False, True)
    assert "&lt;" * 2_000 not in latest
    assert "&lt;" * 5_000 in visitor.get(f"/tasks/{handle.id}/steps/450").text


def test_a_release_that_an_instance_cannot_load(cluster: LocalCluster, url: str, secret: str, tmp_path: Path) -> None:
    """Every role and `status check` see who deployed it and who is behind, but only an operator sees the error."""
    client = cluster.client()
    operator = Visitor(url).sign_in(secret)
    assert "No release yet" in operator.get("/releases").text
    package = tmp_path
    for name in ("tests", "integration", "coordinator", "ui"):
        package /= name
        package.mkdir()
        (package / "__init__.py").touch()
    clusterctl = partial(run_clusterctl, "--config", cluster.config_path, directory=tmp_path)
    (package / "app.py").write_text(Path(__file__).with_name("app.py").read_text())
    deployed = clusterctl("deploy", "--force", "--env", "SHOP_KEY", variables={"SHOP_KEY": "<hush>"})
    assert deployed.returncode == 0, deployed.stderr
    assert "run release 1" in clusterctl("status", "check", "-o", "json").stdout

    (package / "app.py").write_text("import os\nraise ValueError(os.environ['SHOP_KEY'])")
    try:
        assert "cannot load it" in clusterctl("deploy", "--force", "--remove-tasks").stderr
        wait_until(lambda: "&lt;hush&gt;" in operator.get("/releases").text, "the operator sees the error")
        assert "w1 cannot load release 2" in clusterctl("status", "check", "-o", "json").stdout
        release = client.deployments.list()[0].releases[0]
        assert "hush" in release.llm
        for role in ("reader", "service"):
            visitor = Visitor(url).sign_in(client.tokens.create(f"releases-{role}", role=role))
            pages = {path: visitor.get(path).text for path in ("/", "/releases", "/workers/w1", "/alerts", "/events")}
            for expected in (release.deployed_by, f"files {release.archive_hash[:10]}, forced", "1 failed"):
                assert expected in pages["/"]
                assert expected in pages["/releases"]
            assert "SHOP_KEY" in pages["/releases"]
            for path, page in pages.items():
                assert "hush" not in page, path
                assert release.archive_hash not in page, path
    finally:
        clusterctl("releases", "remove", "--force", "--remove-tasks")
