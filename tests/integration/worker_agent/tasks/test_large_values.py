"""Large values and blobs on every entry path. The gateway and the handlers are on a stateless instance."""

import base64
import json
import shutil
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
import requests
from click.testing import CliRunner

from coordinator.api.conversion import to_proto
from coordinator.api.v1 import blob_pb2, blob_pb2_grpc, task_pb2
from coordinator.apps.dev.quickstart import with_cross_user_instances
from coordinator.cli.main import cli
from coordinator.client import (
    ClusterClient,
    InvalidArguments,
    PayloadTooLarge,
    Read,
    Refused,
    TaskFailed,
    mint_user_token,
)
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import daemon_credentials, open_channel
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps.large import digest, noise
from tests.support.cluster import unique_name
from tests.support.files import list_files
from tests.support.gateway import gateway_address
from tests.support.servers.brokers import ENCODED_PASSWORD, PASSWORD
from tests.support.servers.programs import require_program
from tests.support.servers.s3 import SEAWEEDFS, running_s3
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

MIB = 1 << 20
DATA = noise(MIB + 12_345)
TEXT = "é\n" * (MIB // 2)
"""Like DATA, it is too large for a row."""


@contextmanager
def large_cluster(directory: Path, blobs: BlobSettings, shard_workers: int = 1) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        config = with_cross_user_instances(config, ["default"])
        first, *others = config.workers
        workers = replace(first, stateless=True), *(replace(each, app="") for each in others)
        placement = replace(config.placement, replicas=shard_workers)
        return replace(config, placement=placement, worker=replace(config.worker, app=""), workers=workers, blobs=blobs)

    with app_cluster(directory, "tests.support.apps.large:app", workers=1 + shard_workers, change=change) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with large_cluster(tmp_path_factory.mktemp("large"), BlobSettings()) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture(scope="module")
def service(client: ClusterClient) -> str:
    return client.tokens.create("website")


def http(cluster: LocalCluster, token: str, request: str, status: int = 200, **options: Any) -> requests.Response:
    method, path = request.split()
    headers = {"Authorization": f"Bearer {token}", "Connection": "close"} | options.pop("headers", {})
    url = f"http://{gateway_address(cluster, 'w1')}/v1/{path}"
    response = requests.request(method, url, headers=headers, timeout=WAIT_S, **options)
    assert response.status_code == status, response.text[:500]
    return response


def clusterctl(cluster: LocalCluster, *arguments: str, stdin: bytes = b"") -> bytes:
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *arguments], input=stdin)
    assert result.exit_code == 0, result.output[:500]
    return result.stdout_bytes


@pytest.mark.behaviour
@pytest.mark.cpu_bound  # A stateless worker has a low priority, so the other tests would starve it.
def test_32_mib_of_bytes_go_in_and_come_back_while_the_record_stays_small(client: ClusterClient) -> None:
    data = noise(32 * MIB)
    handle = client.tasks.submit("reverse", {"data": data}, user="big")
    assert base64.b64decode(handle.result(WAIT_S)) == data[::-1]
    assert to_proto(handle.get(load=False)).ByteSize() < 1_000
    with pytest.raises(PayloadTooLarge):
        client.tasks.submit("reverse", {"data": data + data[: 2 * MIB]}, user="big")


@pytest.mark.behaviour
@pytest.mark.parametrize("user", ["", "ann"])
def test_pipelines_and_batches_take_large_values_and_invalid_ones_are_refused(client: ClusterClient, user: str) -> None:
    piped, invalid, batched = client.tasks.submit_many(
        [
            {"name": "reversed_checksum", "arguments": {"data": DATA}, "user": user},
            {"name": "lengths", "arguments": {"text": [TEXT]}, "user": user},
            {"name": "lengths", "arguments": {"text": TEXT}, "user": user},
        ]
    )
    assert isinstance(invalid, InvalidArguments)
    assert not isinstance(piped, Exception)
    assert not isinstance(batched, Exception)
    assert (piped.result(WAIT_S), batched.result(WAIT_S)) == (digest(DATA[::-1]), len(TEXT))
    assert json.loads(batched.get().arguments) == {"text": TEXT}


@pytest.mark.behaviour
@pytest.mark.parametrize("child_user", ["other", ""])
def test_steps_children_and_state_survive_a_retry(client: ClusterClient, child_user: str) -> None:
    user = unique_name("user")
    client.state.put(user, "text", json.dumps(TEXT).encode())
    handle = client.tasks.submit("remember", {"size_bytes": MIB + 2, "child_user": child_user}, user=user)
    assert handle.result(WAIT_S) == [True, len(TEXT)]
    (drawn,) = (step.result for step in handle.steps() if step.name == "draw")
    (entry,) = client.state.scan(user)
    assert json.loads(entry.value) == drawn
    assert len(drawn) == MIB + 2
    assert client.state.execute([Read(user, ["text"])]) == [client.state.read(user, ["text"])]


@pytest.mark.behaviour
def test_one_turn_takes_appends_schedules_and_waits_through_a_retry(client: ClusterClient, tmp_path: Path) -> None:
    user, marker, gate = unique_name("user"), tmp_path / "failed", tmp_path / "gate"
    client.tasks.submit("pause", {"gate": str(gate)}, user=user)  # The messages queue up behind it.
    texts = ["first", TEXT, "x" * MIB]
    client.state.put(user, "draft", json.dumps(TEXT, ensure_ascii=False).encode())
    turn, *messages = (
        client.tasks.submit("converse", {"text": text, "failure_marker": str(marker)}, user=user) for text in texts
    )
    gate.touch()
    with closing(turn.stream(WAIT_S)) as stream:
        reminder = next(stream)
    wait_until(lambda: client.state.length(user, "sizes"), "the commit point")
    assert [json.loads(each.value) for each in client.state.read(user, ["draft"]).entries] == [TEXT + "".join(texts)]
    assert [each.name for each in client.schedules.list(user=user)] == ["heartbeat"]
    turn.signal("approval", "done")
    assert [each.result(WAIT_S) == "".join(texts) for each in (turn, *messages)] == [True] * 3
    assert marker.exists()
    assert list(map(int, client.state.tail(user, "sizes", 10))) == [*map(len, texts), 2]
    assert [each.value for each in client.state.read(user, ["draft"]).entries] == [b'"done"']
    assert client.tasks.handle(reminder).result(WAIT_S) == texts[-1]


@pytest.mark.behaviour
def test_the_command_line(cluster: LocalCluster) -> None:
    arguments = json.dumps({"text": TEXT}).encode()
    shown = clusterctl(cluster, "-o", "json", "tasks", "submit", "echo", "--args", "@-", "--wait", stdin=arguments)
    assert json.loads(shown)["result"] == TEXT
    assert b"<blob " in clusterctl(cluster, "tasks", "show", json.loads(shown)["id"])
    for value in (DATA, b"<blob " + b"0" * 32 + b", 1 bytes>"):
        clusterctl(cluster, "state", "put", "cli", "photo", "-", stdin=value)
        assert clusterctl(cluster, "state", "get", "cli", "photo", "--raw") == value
    clusterctl(cluster, "blobs", "put", "cli", "a/b", "-", stdin=DATA)
    assert clusterctl(cluster, "blobs", "get", "cli", "a/b") == DATA
    assert b"a/b" in clusterctl(cluster, "blobs", "list", "cli")
    clusterctl(cluster, "blobs", "delete", "cli", "a/b")
    assert b"no blobs" in clusterctl(cluster, "blobs", "list", "cli")


@pytest.mark.behaviour
def test_the_gateway_streams_large_values(cluster: LocalCluster, service: str) -> None:
    token, body = mint_user_token(service, "web", tasks=["echo", "remember"]), json.dumps({"text": TEXT}).encode()
    task = http(cluster, token, "POST tasks/echo?wait_s=45", data=body).json()
    assert task["result"] == TEXT == http(cluster, token, f"GET tasks/{task['id']}").json()["result"]
    chunked = (body[start : start + 1000] for start in range(0, len(body), 1000))
    events = http(cluster, token, "POST tasks/echo", data=chunked, headers={"Accept": "text/event-stream"}).content
    assert json.loads(events.partition(b"event: done\ndata: ")[2])["result"] == TEXT
    assert http(cluster, token, "POST tasks/echo", 400, data=body[:-1]).json()["code"] == "InvalidArguments"
    task = http(cluster, token, "POST tasks/remember?wait_s=45", json={"size_bytes": MIB + 2}).json()
    steps = http(cluster, service, f"GET tasks/{task['id']}/steps").json()["steps"]
    assert len(steps[0]["result"]) == MIB + 2


@pytest.mark.behaviour
def test_named_blobs_commit_with_the_task(cluster: LocalCluster, client: ClusterClient, service: str) -> None:
    token = mint_user_token(service, user := unique_name("user"))
    assert http(cluster, token, "PUT blobs/in/a", data=DATA).json() == {"name": "in/a", "size_bytes": len(DATA)}
    with pytest.raises(TaskFailed, match="after the upload"):
        client.tasks.submit("copy", {"source": "in/a", "target": "x", "fails": True}, user=user).result(WAIT_S)
    listed = client.tasks.submit("copy", {"source": "in/a", "target": "b"}, user=user).result(WAIT_S)
    assert listed == [["b", len(DATA)], ["in/a", len(DATA)]]
    moved = client.tasks.submit("move", {"source": "in/a", "target": "c"}, user=user).result(WAIT_S)
    assert moved == [None, digest(DATA), ["b", "c"]]
    assert http(cluster, token, "GET blobs/c").content == DATA
    assert client.blobs.usage(user).used_bytes < 1.5 * len(DATA)  # All the copies share their chunks.
    http(cluster, token, "DELETE blobs/c", 204)
    http(cluster, token, "GET blobs/c", 404)
    assert http(cluster, token, "GET blobs").json() == {"blobs": [{"name": "b", "size_bytes": len(DATA)}], "next": ""}
    client.users.erase(user)
    assert (client.blobs.list(user), client.blobs.usage(user).used_bytes) == ([], 0)


@pytest.mark.behaviour
@pytest.mark.parametrize(
    "framing", [b"Content-Length: 9000000\r\n\r\n", b"Transfer-Encoding: chunked\r\n\r\n895440\r\n"]
)
def test_an_upload_that_is_cut_off_changes_nothing(
    cluster: LocalCluster, client: ClusterClient, service: str, framing: bytes
) -> None:
    client.blobs.put(user := unique_name("user"), "a", b"old")
    host, port = gateway_address(cluster, "w1").split(":")
    with socket.create_connection((host, int(port)), WAIT_S) as connection:
        head = f"PUT /v1/blobs/a?user={user} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {service}\r\n"
        connection.sendall(head.encode() + framing + DATA)
        wait_until(lambda: client.blobs.usage(user).used_bytes > MIB // 2, "parts have arrived")
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.recv(100)
    assert client.blobs.get(user, "a") == b"old"
    assert len(list(client.blobs.stored(user))) == 1


@pytest.mark.behaviour
def test_nobody_reaches_another_users_blobs(cluster: LocalCluster, client: ClusterClient, service: str) -> None:
    client.blobs.put("victim", "secret", b'{"text":"secret"}')
    (reference,) = client.blobs.stored("victim")
    eve = mint_user_token(service, "eve")
    for request in ("GET blobs/secret?user=victim", "PUT blobs/secret?user=victim", "GET blobs?user=victim"):
        http(cluster, eve, request, 403)
    http(cluster, mint_user_token(service, "victim", tasks=["echo"]), "GET blobs/secret", 403)
    http(cluster, client.tokens.create("watcher", role="reader"), "GET blobs/secret?user=victim", 403)
    http(cluster, eve, "POST tasks/echo", 400, data=str(reference))
    with pytest.raises(Refused):
        client.blobs.get("eve", "secret")


async def test_an_instance_needs_a_credential_for_the_user(
    cluster: LocalCluster, client: ClusterClient, service: str
) -> None:
    client.blobs.put("guarded", "a", b"secret")
    (reference,) = client.blobs.stored("guarded")
    (address,) = (each.node.grpc_address for each in client.nodes.list().nodes if each.node.id == "w2")
    security = replace(cluster.config.security, directory=str(cluster.certificates))
    credentials = daemon_credentials(replace(cluster.config, security=security), Role.WORKER, "w1")
    async with open_channel(address, [], credentials, Role.WORKER) as channel:
        read = blob_pb2_grpc.BlobServiceStub(channel).ReadBlobPart
        request = blob_pb2.ReadBlobPartRequest(user="guarded", id=reference.id)
        for credential in ({}, {"grant": b"x" * 64}, {"token": mint_user_token(service, "eve")}):
            request.credential.CopyFrom(task_pb2.TaskCredential(**credential))
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await read(request)
            assert refusal.value.code() is grpc.StatusCode.PERMISSION_DENIED
        request.credential.token = mint_user_token(service, "guarded")
        assert b"secret" in (await read(request)).data


@pytest.mark.campaign
@pytest.mark.timeout(5 * WAIT_S)
@pytest.mark.parametrize("has_bucket", [True, False])
def test_blobs_survive_a_failover_collection_and_a_restore(tmp_path: Path, has_bucket: bool) -> None:
    """The backup needs nothing from the bucket, and collection empties it."""
    with running_s3(require_program(SEAWEEDFS), tmp_path / "s3") as s3:
        blobs = BlobSettings(s3.url if has_bucket else "embedded", grace_s=6)
        with large_cluster(tmp_path / "cluster", blobs, shard_workers=2) as cluster:
            client, film, backup = cluster.client(), noise(8 * MIB, 1), str(tmp_path / "backup")
            primary = client.shards.locate(["ann"]).locations[0].primary

            def through_a_failover() -> Iterator[bytes]:
                yield film[: 4 * MIB]
                cluster.kill(primary)
                yield film[4 * MIB :]

            client.blobs.put("ann", "film", through_a_failover())
            cluster.start([primary])
            cluster.wait_ready()
            client.state.put("ann", "photo", DATA)
            done = client.tasks.submit("echo", {"text": TEXT}, user="bob")
            assert done.result(WAIT_S) == TEXT
            assert bool(s3.objects()) == has_bucket
            client.shards.split(client.state.describe_user("ann").shard_id)
            clusterctl(cluster, "backup", "create", backup)

            client.blobs.delete("ann", "film")
            wait_until(lambda: client.blobs.usage("ann").used_bytes < 2 * len(DATA), "the film is collected")
            assert (done.result(), next(client.state.scan("ann")).value) == (TEXT, DATA)
            client.state.delete("ann", "photo")
            client.users.erase("bob")
            wait_until(lambda: not client.blobs.usage("ann").used_bytes and not s3.objects(), "all is collected")
            logs = [path for path in list_files(cluster.directory) if path.suffix == ".log"]
            for log in logs:
                assert PASSWORD not in (text := log.read_text(errors="replace"))
                assert ENCODED_PASSWORD not in text

            for daemon_id in (*cluster.worker_ids, "m1"):
                cluster.kill(daemon_id)
            shutil.rmtree(cluster.directory / "data")
            clusterctl(cluster, "restore", "masters", backup, "--all", "--user-state")
            cluster.start()
            cluster.wait_leader()
            clusterctl(cluster, "restore", "shards", backup)
            client = cluster.client()
            wait_for_instances(cluster)
            assert (client.blobs.get("ann", "film"), client.tasks.handle(done.id).result(WAIT_S)) == (film, TEXT)
            assert bool(s3.objects()) == has_bucket

            client.users.export("ann", tmp_path / "export")
            client.users.import_("ann", tmp_path / "export", replace=True)
            assert client.blobs.get("ann", "film") == film


@pytest.mark.campaign
def test_a_waiting_task_keeps_the_large_value_that_it_has_read(tmp_path: Path) -> None:
    with large_cluster(tmp_path, BlobSettings(grace_s=2)) as cluster:
        client = cluster.client()
        client.state.put("ann", "text", json.dumps(TEXT).encode())
        task = client.tasks.submit("read_and_wait", user="ann")
        wait_until(lambda: task.get().wait.signals, "the task waits")
        client.state.delete("ann", "text")
        used_bytes = client.blobs.usage("ann").used_bytes
        for _ in range(2):  # Each is a whole round of collection.
            client.blobs.put("ann", "canary", DATA)
            client.blobs.delete("ann", "canary")
            wait_until(lambda: client.blobs.usage("ann").used_bytes <= used_bytes, "the canary is collected")
        cluster.kill("w1")
        cluster.start(["w1"])
        task.signal("go")
        assert task.result(WAIT_S) == len(TEXT)
        wait_until(lambda: not client.blobs.usage("ann").used_bytes, "the value is collected")
