"""The application's sign-in, suspension, erasure and webhooks' keys. The gateway is on a stateless instance."""

import hashlib
import json
import socket
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import requests
from click.testing import CliRunner

from coordinator.apps.dev.quickstart import with_cross_user_instances
from coordinator.cli.main import cli
from coordinator.client import ClusterClient, mint_user_token
from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.model import WEBHOOK_KEY_PREFIX
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.servers.issuer import Provider
from tests.support.waiting import WAIT_S, wait_until
from tests.support.webhooks import standard_request

pytestmark = [pytest.mark.full, pytest.mark.behaviour]

ORIGIN = "https://app.example.com"
NOTE = "POST /v1/tasks/note?wait_s=45"
MESSAGE = {"task": "echo", "text": "hi"}


class Gateway:
    def __init__(self, cluster: LocalCluster) -> None:
        self.url = f"http://{gateway_address(cluster, 'w3')}"

    def send(self, token: str, request: str, body: Any = None, **headers: str) -> requests.Response:
        method, path = request.split()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers |= {"Authorization": f"Bearer {token}", "Connection": "close"}
        is_stream = path.endswith("/events")
        return requests.request(method, self.url + path, json=body, headers=headers, timeout=WAIT_S, stream=is_stream)

    def __call__(self, token: str, request: str, status: int = 200, body: Any = None, **headers: str) -> Any:
        response = self.send(token, request, body, **headers)
        assert response.status_code == status, (request, response.text)
        return response.json()

    def deliver(self, user: str, event_id: str) -> None:
        path, body, headers = standard_request("/events", user, event_id)
        assert requests.post(self.url + path, body, headers=headers, timeout=WAIT_S).status_code == 204


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        running = Provider(free.getsockname()[1])
    try:
        running.start()
        yield running
    finally:
        running.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, provider: Provider) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        *holders, last = config.workers
        workers = *(replace(each, app="") for each in holders), replace(last, stateless=True, gateway_origins=(ORIGIN,))
        sign_in = SignInSettings(provider.url, audiences=("app",), tasks=("note", "ask", "echo"), priority_max="P3")
        config = with_cross_user_instances(config, ["default"])
        return replace(config, sign_in=sign_in, worker=replace(config.worker, app=""), workers=workers)

    directory = tmp_path_factory.mktemp("access")
    with app_cluster(directory, "tests.support.apps.access:app", workers=3, change=change) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture(scope="module")
def call(cluster: LocalCluster) -> Gateway:
    return Gateway(cluster)


@pytest.fixture(scope="module")
def service(client: ClusterClient) -> str:
    return client.tokens.create("website")


def notes(client: ClusterClient, user: str) -> list[str]:
    return sorted(map(json.loads, client.state.tail(user, "notes", 100)))


def test_a_jwt_is_a_user_token(call: Gateway, provider: Provider) -> None:
    """It has the configured limits, and only for the configured audience."""
    ann = provider.sign_in("ann")
    task = call(ann, NOTE)
    assert (task["result"], task["priority"]) == ("ann", "P3")
    for request in ("POST /v1/tasks/loop", "POST /v1/tasks/note?user=bob", "POST /v1/tokens?user=ann"):
        call(ann, request, 403)
    call(ann, f"GET /v1/tasks/{task['id']}/steps", 403)
    call(provider.sign_in("bob"), f"GET /v1/tasks/{task['id']}", 404)
    assert "another app" in call(provider.sign_in("ann", "other-app"), NOTE, 401)["message"]


def test_a_signed_in_user_manages_only_their_own_secrets(call: Gateway, provider: Provider) -> None:
    """Their token always lists tasks, for which any other token is refused."""
    ann = provider.sign_in("ann")
    assert call.send(ann, "PUT /v1/secrets/mail", "hunter2").status_code == 204
    assert [each["name"] for each in call(ann, "GET /v1/secrets")["secrets"]] == ["mail"]
    call(provider.sign_in("bob"), "DELETE /v1/secrets/mail?user=ann", 403)
    assert call.send(ann, "DELETE /v1/secrets/mail").status_code == 204


def test_a_client_finds_the_issuer_from_a_refusal(call: Gateway, provider: Provider) -> None:
    """A page on a listed origin can read both the challenge and the metadata."""
    metadata = "/.well-known/oauth-protected-resource"
    for request in (NOTE, "GET /v1/models"):
        refusal = call.send("", request, Origin=ORIGIN)
        assert refusal.headers["WWW-Authenticate"] == f'Bearer resource_metadata="{call.url}{metadata}"'
        assert "WWW-Authenticate" in refusal.headers["Access-Control-Expose-Headers"]
    for suffix in ("", "/mcp"):
        found = call("", f"GET {metadata}{suffix}")
        assert (found["resource"], found["authorization_servers"]) == (call.url + suffix, [provider.url])


def test_erasure_ends_older_tokens(call: Gateway, client: ClusterClient, provider: Provider, service: str) -> None:
    """No kind of user token recreates the user, and one from just after the erasure works."""
    stored = client.tokens.create("eve", user="eve")
    old = [provider.sign_in("eve"), mint_user_token(service, "eve"), stored]
    task_id = call(old[0], "POST /v1/tasks/ask", 202)["id"]
    with call.send(old[1], f"GET /v1/tasks/{task_id}/events") as stream:
        client.users.erase("eve")
        new = [provider.sign_in("eve"), mint_user_token(service, "eve")]
        assert "Unauthenticated" in stream.text
    for token in old:
        for request in (NOTE, "PUT /v1/schedules/s?task=note&every_s=600", f"GET /v1/tasks/{task_id}", "GET /v1/tasks"):
            assert "erased" in call(token, request, 401)["message"]
        call(token, "POST /v1/threads/t/messages", 401, MESSAGE)
    call(old[1], "PUT /v1/blobs/file", 401, "text")
    assert not client.users.show("eve").exists
    assert [call(token, NOTE)["result"] for token in new] == ["eve", "eve"]


def test_no_caller_can_take_the_key_of_an_event(call: Gateway, client: ClusterClient, service: str) -> None:
    """Nor can a user take a key that the application is about to use."""
    joe, digest = mint_user_token(service, "joe"), hashlib.sha256(b"/events order-1").hexdigest()
    call(joe, NOTE, body={"text": "guess"}, Idempotency_Key=f"webhook/{digest}")
    reserved: Any = (WEBHOOK_KEY_PREFIX + digest).encode()
    for token in (joe, service):
        call(token, f"{NOTE}&user=joe", 400, Idempotency_Key=reserved)
    with pytest.raises(InvalidRequest, match="reserved"):
        client.tasks.submit("note", user="joe", idempotency_key=reserved.decode())
    for token, text in 2 * ((joe, "user"), (service, "service")):
        call(token, f"{NOTE}&user=joe", body={"text": text}, Idempotency_Key="k")
    for _ in range(2):
        call.deliver("joe", "order-1")
    wait_until(lambda: notes(client, "joe") == ["guess", "order-1", "service", "user"], "the event is handled")


def test_a_suspended_user_can_be_read_and_erased(
    call: Gateway, client: ClusterClient, service: str, tmp_path: Path
) -> None:
    """Erasure also ends the suspension."""
    task_id = call(service, f"{NOTE}&user=kim")["id"]
    client.users.suspend("kim")
    assert call(client.tokens.create("ops", role="operator"), f"GET /v1/tasks/{task_id}")["result"] == "kim"
    assert client.users.export("kim", tmp_path / "kim.gz").log_entries == 1
    client.users.erase("kim")
    assert not client.users.show("kim").is_suspended
    call(service, f"{NOTE}&user=kim")


def test_keys_rotate_and_outlast_the_issuer(call: Gateway, provider: Provider) -> None:
    """Without the issuer, known keys work and an unknown one is no refusal. A replaced key stops working."""
    used, unused = provider.sign_in("rob"), provider.sign_in("sue")
    call(used, NOTE)
    provider.stop()
    provider.start()
    rotated = provider.sign_in("rob")
    provider.stop()
    call(rotated, NOTE, 503)
    call(unused, NOTE)
    provider.start()
    rotated = provider.sign_in("rob")
    wait_until(lambda: call.send(rotated, NOTE).status_code == 200, "the new key is fetched")
    call(used, NOTE, 401)


def test_suspension_holds_everything_through_a_failover(
    cluster: LocalCluster, call: Gateway, client: ClusterClient, provider: Provider, service: str
) -> None:
    """Tokens and streams end, nothing runs, and resuming lets all of it go on."""

    def run(command: str) -> str:
        result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command.split()])
        assert result.exit_code == 0, result.output
        return result.stdout

    def check_refused() -> None:
        task = f"/v1/tasks/{asking.id}"
        for request in (f"{NOTE}&user=sam", "GET /v1/tasks?user=sam", "GET /v1/schedules?user=sam", f"GET {task}"):
            assert {call(token, request, 403)["code"] for token in tokens} == {"UserSuspended"}
        for request in ("GET /v1/threads", "GET /v1/threads/t", "DELETE /v1/threads/t", "POST /v1/threads/t/messages"):
            assert {call(token, f"{request}?user=sam", 403, MESSAGE)["code"] for token in tokens} == {"UserSuspended"}
        assert "UserSuspended" in call.send(tokens[0], "GET /v1/threads/t/events").text
        for request in (f"POST {task}/cancel", f"POST {task}/signals/answer", "PUT /v1/blobs/file?user=sam"):
            assert {call(token, request, 403, "x")["code"] for token in tokens[1:]} == {"UserSuspended"}

    tokens = [provider.sign_in("sam"), mint_user_token(service, "sam"), service]
    asking, looping = client.tasks.submit("ask", user="sam"), client.tasks.submit("loop", user="sam")
    next(iter(looping.stream(WAIT_S)))
    call(tokens[0], "POST /v1/threads/t/messages", 202, MESSAGE)
    streams = [call.send(tokens[0], f"GET /v1/{each}/events") for each in (f"tasks/{asking.id}", "threads/t")]
    run("users suspend sam")
    assert all("UserSuspended" in each.text for each in streams)
    client.schedules.create("once", "note", {"text": "schedule"}, user="sam", at=datetime.now(UTC))
    call.deliver("sam", "event")
    wait_until(lambda: looping.get().state == asking.get().state == "waiting", "the running tasks have stopped")
    asking.signal("answer", "yes")
    attempts = [len(each.get().attempts) for each in (asking, looping)]
    check_refused()
    cluster.kill(client.shards.locate(["sam"]).locations[0].primary)
    assert "suspended" in run("users show sam")
    check_refused()
    call(service, f"{NOTE}&user=someone")
    assert "suspended" in asking.get().waiting_reason
    assert ([len(each.get().attempts) for each in (asking, looping)], notes(client, "sam")) == (attempts, [])
    run("users resume sam")
    assert asking.result(WAIT_S) == "yes"
    wait_until(lambda: notes(client, "sam") == ["event", "schedule"], "the event and the schedule run")
    wait_until(lambda: looping.get().state == "running", "the loop goes on")
    assert looping.get().failures == 0
    looping.cancel()
    call(tokens[0], NOTE)
