"""An idempotency key lasts for its time and belongs to its arguments, through every interface."""

import io
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from uuid import uuid4

import openai
import pytest
import requests

from coordinator.client import ClusterClient, File, IdempotencyKeyReused, TaskNotFound
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, history_bytes_max=1 << 20, lease_s=3))

    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.support.apps.refunds:app", workers=1, change=change) as running:
        yield running


def post(cluster: LocalCluster, path: str, body: str, *, key: str = "k") -> requests.Response:
    token = cluster.client().tokens.create(unique_name("site"))
    headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": key}
    url = f"http://{gateway_address(cluster, 'w1')}/v1/{path}"
    return requests.post(url, io.BytesIO(body.encode()), headers=headers, timeout=WAIT_S)


@pytest.mark.parametrize("note", ["é", "é," * 30_000, "é" * 100_000, "é" * 400_000], ids=len)
def test_only_other_arguments_are_refused(cluster: LocalCluster, client: ClusterClient, note: str) -> None:
    """The arguments are checked on the loop, in the checker process, uploaded by one interface only, or by both."""
    user = unique_name("ann")
    first = client.tasks.submit("refund", {"order": 7, "note": note}, user=user, idempotency_key="k")
    assert first.result(WAIT_S) == "refund 1 is of order 7"
    assert client.tasks.submit("refund", {"note": note, "order": 7}, user=user, idempotency_key="k").id == first.id
    with pytest.raises(IdempotencyKeyReused, match=first.id):
        client.tasks.submit("refund", {"order": 8, "note": note}, user=user, idempotency_key="k")

    path = f"tasks/refund?user={user}"
    repeat = post(cluster, path, json.dumps({"note": note, "order": 7.0}, indent=2))
    assert repeat.json() == {"id": first.id, "is_duplicate": True}
    other = post(cluster, path, json.dumps({"note": note, "order": 8}))
    assert (other.status_code, other.json()["code"], other.json()["definite"]) == (400, "IdempotencyKeyReused", True)


def test_commands_and_signals(cluster: LocalCluster, client: ClusterClient) -> None:
    command = f"tasks submit refund --user {unique_name('ann')} --idempotency-key k --wait --args"
    for _ in range(2):
        assert "refund 1 is of order 7" in clusterctl(cluster, f'{command} {{"order":7}}')
    assert "has other arguments" in clusterctl(cluster, f'{command} {{"order":8}}', exit_code=1)

    task = client.tasks.submit("approve", user=unique_name("ann"))
    task.signal("pay", True, idempotency_key="k")
    assert task.result(WAIT_S) is True
    assert post(cluster, f"tasks/{task.id}/signals/pay", "true").ok
    assert post(cluster, f"tasks/{task.id}/signals/pay", "false").json()["code"] == "IdempotencyKeyReused"


def test_a_messages_id_belongs_to_its_text_and_files(client: ClusterClient) -> None:
    options: dict[str, Any] = {"user": unique_name("ann"), "thread": "trip", "message_id": "m"}

    def send(text: str, content: bytes) -> str:
        return client.threads.post("chat", text, attachments=[File(content, "text/plain", "a.txt")], **options).id

    assert send("hi", b"order 7") == send("hi", b"order 7")
    for text, content in [("bye", b"order 7"), ("hi", b"order 8")]:
        with pytest.raises(IdempotencyKeyReused):
            send(text, content)


@pytest.mark.parametrize("headers", [{}, {"X-Thread-Id": "trip"}])
def test_chat_completions(cluster: LocalCluster, client: ClusterClient, headers: dict[str, str]) -> None:
    """The body is part of the key, so another message never gets the first one's reply."""
    user = unique_name("ann")
    url = f"http://{gateway_address(cluster, 'w1')}/v1"
    token = client.tokens.create(user, user=user)
    with openai.OpenAI(base_url=url, api_key=token, default_headers=headers | {"Idempotency-Key": "k"}) as chat:

        def ask(text: str) -> Any:
            return chat.chat.completions.create(model="chat", messages=[{"role": "user", "content": text}])

        assert ask("hi").id == ask("hi").id != ask("bye").id


def test_a_key_outlasts_a_full_shard_and_a_restart(cluster: LocalCluster, client: ClusterClient) -> None:
    """A task with only a proxy's key is deleted as before."""
    user = unique_name("ann")
    proxied_id = post(cluster, f"tasks/refund?user={user}&wait_s=30", '{"order":6}', key=f"edge-{uuid4()}").json()["id"]
    first = client.tasks.submit("refund", {"order": 7}, user=user, idempotency_key="k")
    assert first.result(WAIT_S) == "refund 2 is of order 7"
    for _ in range(4):
        client.tasks.submit("refund", {"order": 0, "note": "x" * 400_000}, user=user).result(WAIT_S)
    wait_until(lambda: first.get().is_trimmed, "the shard makes room")
    with pytest.raises(TaskNotFound):
        client.tasks.handle(proxied_id).get()
    cluster.kill("w1")
    cluster.start()
    cluster.wait_ready()

    again = client.tasks.submit("refund", {"order": 7}, user=user, idempotency_key="k")
    assert (again.is_duplicate, list(again.stream()), again.result()) == (True, ["Paying"], "refund 2 is of order 7")
    with pytest.raises(IdempotencyKeyReused):
        client.tasks.submit("refund", {"order": 8}, user=user, idempotency_key="k")
    assert "because its shard needed space" in clusterctl(cluster, f"tasks show {first.id}")
    assert client.tasks.submit("refund", {"order": 9}, user=user).result(WAIT_S) == "refund 7 is of order 9"
