"""The HTTP gateway and its tokens, on a real cluster."""

import asyncio
import io
import json
import os
import re
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from typing import Any
from uuid import uuid4

import aiohttp
import pytest
from click.testing import CliRunner
from jsonschema_rs import Draft202012Validator

from coordinator.cli.main import cli
from coordinator.common.config.addresses import split_address
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Role, ca_files, role_dns_name
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.apps.gateway import move
from tests.support.files import read_files
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, eventually
from tools.dev.environment import ROOT

pytestmark = pytest.mark.behaviour

Http = aiohttp.ClientSession
MISSING = f"/v1/tasks/{0:016}-{0:024}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = first, replace(second, stateless=True, gateway_tls=True, stop_grace_s=0.5)
        return replace(config, placement=replace(config.placement, replicas=1), workers=workers)

    directory = tmp_path_factory.mktemp("gateway")
    with app_cluster(directory, "tests.support.apps.gateway:app", change=change, deferred=["w2"]) as cluster:
        yield cluster


@pytest.fixture
async def http(cluster: LocalCluster) -> AsyncIterator[Http]:
    headers = {"Authorization": f"Bearer {cluster.client().tokens.create(uuid4().hex, allow_no_user=True)}"}
    async with Http(f"http://{gateway_address(cluster, 'w1')}", headers=headers) as session:
        yield session


async def call(http: Http, request: str, status: int = 200, **options: Any) -> Any:
    method, url = request.split()
    async with http.request(method, url, **options) as response:
        assert response.status == status, (request, await response.text())
        return await response.json()


async def read_events(response: aiohttp.ClientResponse) -> list[tuple[str, str, Any]]:
    """Return the kind, id and data of each event."""
    events = re.findall(r"event: (\w+)\n(?:id: (.+)\n)?data: (.+)\n\n", await response.text())
    return [(kind, event_id, json.loads(data)) for kind, event_id, data in events]


def clusterctl(cluster: LocalCluster, command: str) -> str:
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command.split()])
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


async def test_a_repeated_submission_is_one_task(http: Http) -> None:
    """An idempotency key returns the first task, and its result can be awaited."""
    options: dict[str, Any] = {"json": {"message": "hi"}, "headers": {"Idempotency-Key": "k"}}
    first = await call(http, "POST /v1/tasks/chat?user=zoë&priority=P1", 202, **options)
    assert await call(http, "POST /v1/tasks/chat?user=zoë", 202, **options) == {**first, "is_duplicate": True}
    task = await call(http, f"GET /v1/tasks/{first['id']}?wait_s=30")
    assert (task["state"], task["result"], task["user"], task["priority"]) == ("succeeded", 1, "zoë", "P1")


@pytest.mark.parametrize("city", ["Oslo", "Oslo" * 300_000], ids=["small", "blob"])
async def test_only_a_typed_reader_sees_which_fields_are_unset(http: Http, cluster: LocalCluster, city: str) -> None:
    """A model passes a pipeline's stage, a child's result and the state. Every other reader gets all its fields."""
    user = uuid4().hex
    whole = {"city": city, "street": None}
    body = io.BytesIO(json.dumps({"city": city}).encode())
    task_id = (await call(http, f"POST /v1/tasks/relocate?user={user}", 202, data=body))["id"]
    assert (await call(http, f"GET /v1/tasks/{task_id}?wait_s=30"))["result"] == whole

    tasks = cluster.client().tasks
    assert tasks.handle(task_id).result(WAIT_S) == whole
    assert tasks.handle(task_id, move).result(WAIT_S).model_dump(exclude_unset=True) == {"city": city}
    assert json.loads(clusterctl(cluster, f"state get {user} home --raw")) == whole


async def test_staff_list_and_answer_questions(http: Http, cluster: LocalCluster) -> None:
    """HTTP, the CLI and the client each answer one question. The user and other tokens neither see nor answer it."""
    user = uuid4().hex
    tasks = cluster.client().tasks
    handle = tasks.submit("refund", user=user)
    private = tasks.submit("refund", {"senders": ["token/finance"]}, user=user)
    await eventually("both tasks ask", lambda: handle.get().open_questions and private.get().open_questions)
    (first,) = (await call(http, "GET /v1/questions?name=refund&staff_only=true"))["questions"]
    assert (first["prompt"], first["task_id"], first["answer_schema"]) == ("Refund 1?", handle.id, {"type": "boolean"})
    assert (await call(http, f"GET /v1/tasks/{handle.id}"))["open_questions"] == [first]
    await call(http, f"POST /v1/questions/{private.get().open_questions[0].id}/answer", 403, json=True)

    as_user = {"Authorization": "Bearer " + (await call(http, f"POST /v1/tokens?user={user}"))["token"]}
    answer = f"POST /v1/questions/{first['id']}/answer"
    assert (await call(http, "GET /v1/questions", headers=as_user))["questions"] == []
    assert (await call(http, f"GET /v1/tasks/{handle.id}", headers=as_user))["open_questions"] == []
    await call(http, answer, 403, headers=as_user, json=True)
    await call(http, answer, 400, json="yes")
    await call(http, "POST /v1/questions/nonsense/answer", 400, json=True)
    await call(http, answer, json=True)
    await eventually("it asks again", lambda: "Refund 2?" in clusterctl(cluster, f"tasks questions --user {user}"))
    await call(http, answer, json=True)
    await call(http, answer, 409, json=False)

    shown = clusterctl(cluster, f"tasks show {handle.id}")
    assert "| Refund 2?" in shown
    clusterctl(cluster, f"tasks answer {re.search(r'question +(\S+)', shown)[1]} false")
    await eventually("it asks a third time", lambda: tasks.questions(user=user).questions)
    (third,) = tasks.questions(user=user).questions
    tasks.answer(third.id, True)
    assert handle.result(WAIT_S) == [True, False, True]
    private.cancel()


async def test_a_user_signals_only_their_own_task(http: Http) -> None:
    """A repeated signal counts once, and a refused one not at all."""
    task = "/v1/tasks/" + (await call(http, "POST /v1/tasks/approve?user=ann", 202))["id"]
    tokens = [(await call(http, f"POST /v1/tokens?user={user}"))["token"] for user in ("ann", "eve")]
    ann, eve = ({"Authorization": f"Bearer {token}", "Idempotency-Key": "k"} for token in tokens)
    signal = f"POST {task}/signals/approval"
    await call(http, signal, 404, headers=eve, json=True)
    for status, body in [(400, b""), (400, b"yes"), (400, b"NaN"), (400, b"[" * 5000), (413, b"1" * 70_000)]:
        await call(http, signal, status, data=body)
    for _ in range(2):
        await call(http, signal, headers=ann, json={"by": "ann"})
    await call(http, signal, json=True)
    assert (await call(http, f"GET {task}?wait_s=30"))["result"] == [{"by": "ann"}, True]
    assert (await call(http, signal, 409, json=True))["code"] == "TaskFinished"


async def test_a_waiting_task_can_be_inspected_and_cancelled(http: Http, cluster: LocalCluster) -> None:
    """A wait that times out returns the id. The task carries the caller's trace context."""
    trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    accepted = await call(http, "POST /v1/tasks/sleep?delay_s=600&wait_s=0.1", 202, json={"seconds": 0}, headers=trace)
    assert cluster.client().tasks.handle(accepted["id"]).get().trace_context == trace
    assert (await call(http, f"GET /v1/tasks/{accepted['id']}?wait_s=0.1"))["waiting_reason"]
    assert (await call(http, f"POST /v1/tasks/{accepted['id']}/cancel"))["state"] == "cancelled"


async def test_events_resume_after_the_last_id(http: Http) -> None:
    """A submission can stream, and another request can continue that stream."""
    headers = {"Accept": "text/event-stream"}
    async with http.post("/v1/tasks/chat?user=bob", json={"message": "a b c"}, headers=headers) as response:
        accepted, *outputs, done = await read_events(response)
    assert outputs == [("output", "0.1", "a"), ("output", "0.2", "b"), ("output", "0.3", "c")]
    assert (done[0], done[2]["result"]) == ("done", 1)
    async with http.get(f"/v1/tasks/{accepted[2]['id']}/events", headers={"Last-Event-ID": "0.2"}) as response:
        assert await read_events(response) == [outputs[2], done]


async def test_logs_are_paged_across_stages(http: Http) -> None:
    """The traceback of a pipeline's second stage is under the item's id, and the last page is empty."""
    task = await call(http, "POST /v1/tasks/share", 202, json={"tree": {}})
    await call(http, f"GET /v1/tasks/{task['id']}?wait_s=30")
    page = await call(http, f"GET /v1/tasks/{task['id']}/logs")
    assert any("ZeroDivisionError" in line["text"] and line["stage"] == 1 for line in page["lines"])
    assert await call(http, f"GET /v1/tasks/{task['id']}/logs?after={page['next']}") == {**page, "lines": []}


async def test_bad_requests_get_typed_errors(http: Http) -> None:
    """Each mistake has a 4xx status and a code."""
    for request, body, status, code in [
        ("POST /v1/tasks/nothing", b"{}", 404, "UnknownTask"),
        ("POST /v1/tasks/invert", b'{"number": "x"}', 400, "InvalidArguments"),
        ("POST /v1/tasks/invert", b"{", 400, "InvalidArguments"),
        ("POST /v1/tasks/invert", b"\xff", 400, "InvalidArguments"),
        ("POST /v1/tasks/invert", b"[" * 100_000, 400, "InvalidArguments"),
        ("POST /v1/tasks/invert", b" " * (45 << 20), 413, "PayloadTooLarge"),
        *(
            (f"POST /v1/tasks/invert?{query}", b'{"number": 1}', 400, "InvalidRequest")
            for query in ("usr=a", "user=a&user=b", "user=%FF", "priority=P9", "wait_s=nan", "delay_s=1e300")
        ),
        ("GET /v1/tasks?state=lost", b"", 400, "InvalidRequest"),
        ("GET /v1/tasks/x", b"", 404, "TaskNotFound"),
        (f"GET {MISSING}?wait_s=30", b"", 404, "TaskNotFound"),
        (f"GET {MISSING}/events", b"", 404, "TaskNotFound"),
        (f"GET {MISSING}/steps", b"", 404, "TaskNotFound"),
        (f"GET {MISSING}/logs?after=x", b"", 400, "InvalidRequest"),
        (f"POST {MISSING}/cancel", b"", 404, "TaskNotFound"),
        (f"PUT {MISSING}", b"", 405, "InvalidRequest"),
    ]:
        error = await call(http, request, status, data=io.BytesIO(body) if body else body)
        assert (error["code"], error["definite"]) == (code, True), request
    await call(http, f"GET {MISSING}/events", 400, headers={"Last-Event-ID": "x"})


async def test_the_openapi_document_matches_real_calls(http: Http) -> None:
    """A pipeline has its first stage's recursive argument type and its last stage's result type."""
    document = await call(http, "GET /v1/openapi.json")
    operation = document["paths"]["/v1/tasks/share"]["post"]
    request, response = (
        Draft202012Validator({**part["content"]["application/json"]["schema"], "components": document["components"]})
        for part in (operation["requestBody"], operation["responses"]["200"])
    )
    arguments: dict[str, Any] = {"tree": {"children": [{}, {}]}}
    task = await call(http, "POST /v1/tasks/share?wait_s=30", json=arguments)
    assert task["result"] == 0.5
    request.validate(arguments)
    response.validate(task)
    assert not request.is_valid({"tree": {"children": [1]}})
    assert not response.is_valid({**task, "result": "half"})


async def test_a_reader_sees_no_payloads_and_can_be_revoked(http: Http, cluster: LocalCluster) -> None:
    """Every route needs a token and a role, and the secret reaches neither a disk nor a log."""
    task = await call(http, "POST /v1/tasks/invert?wait_s=30&attempts_max=1", json={"number": 0})
    assert "ZeroDivisionError" in task["error"]
    secret = clusterctl(cluster, "tokens create monitor --role reader --ttl 2h")
    assert re.search(r"monitor +reader .* in [12]h", clusterctl(cluster, "tokens list"))
    assert not any(token.secret_hash for token in cluster.client().tokens.list().tokens)
    reader, url = {"Authorization": f"Bearer {secret}"}, f"/v1/tasks/{task['id']}"
    listing = json.dumps(await call(http, "GET /v1/tasks?state=failed", headers=reader))
    assert task["id"] in listing
    assert "ZeroDivisionError" not in listing
    restricted = ["POST /v1/tasks/chat", f"GET {url}", f"POST {url}/cancel"]
    restricted += [f"GET {url}/{part}" for part in ("events", "steps", "logs")]
    for request in restricted:
        await call(http, request, 403, headers=reader)
    for request in [*restricted, "GET /v1/tasks", "GET /v1/openapi.json"]:
        await call(http, request, 401, headers={"Authorization": ""})
    async with http.get("/v1/tasks", headers={"Authorization": f"Bearer {secret}" + "x" * 10_000}) as malformed:
        assert malformed.status == 400

    async def is_rejected() -> bool:
        async with http.get("/v1/tasks", headers=reader) as response:
            return response.status == 401

    clusterctl(cluster, "tokens revoke monitor")
    await eventually("the token is rejected", is_rejected)
    files = read_files(cluster.directory / "logs") | read_files(cluster.directory / "data/m1")
    assert not [path for path, content in files.items() if secret.encode() in content]


@pytest.mark.full
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_the_guide_works(cluster: LocalCluster) -> None:
    """The guide's curl commands run as written."""
    script = (ROOT / "tools/docs/calling/http.md").read_text().split("```sh")[1].partition("```")[0]
    script = script.replace("127.0.0.1:7501", gateway_address(cluster, "w1"))
    path = f"{program('clusterctl').parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "CLUSTER_CONFIG": str(cluster.config_path), "no_proxy": "*"}
    output = subprocess.check_output(["sh", "-ec", script], env=environment, text=True)
    assert re.findall(r'"state": "(\w+)"', output) == ["succeeded", "succeeded", "waiting", "cancelled"]


@pytest.mark.full
async def test_a_stopping_gateway_answers_every_request(http: Http, cluster: LocalCluster) -> None:
    """Over TLS: it fails its probe, still accepts work, and ends long waits and streams cleanly."""
    await asyncio.to_thread(start_all, cluster)
    address = gateway_address(cluster, "w2")
    assert f"https://{address}" in clusterctl(cluster, "lb render traefik")
    tls: dict[str, Any] = {
        "ssl": ssl.create_default_context(cafile=ca_files(cluster.certificates)[0]),
        "server_hostname": role_dns_name(cluster.config.name, Role.INSTANCE),
    }
    async with Http(f"https://{address}", headers=http.headers) as stopping:

        async def is_draining() -> bool:
            async with stopping.get("/health", **tls) as response:
                return response.status == 503 and response.headers.get("Connection") == "close"

        assert not await is_draining()
        submit, arguments = "/v1/tasks/sleep?delay_s=600&wait_s=45", {"seconds": 0}
        async with stopping.post(submit, json=arguments, headers={"Accept": "text/event-stream"}, **tls) as stream:
            cluster.process("w2").request_stop()
            await eventually("the probe fails", is_draining)
            accepted = await call(stopping, f"POST {submit}", 202, json=arguments, **tls)
            assert [kind for kind, _, _ in await read_events(stream)] == ["accepted"]
    assert (await call(http, f"GET /v1/tasks/{accepted['id']}"))["state"] == "waiting"
    assert await asyncio.to_thread(cluster.process("w2").wait)
    assert cluster.process("w2").exit_status == 0


async def test_one_token_cannot_fill_the_memory_with_unfinished_bodies(cluster: LocalCluster, http: Http) -> None:
    """Two bodies of 29 MiB fit into its 64 MiB. Others are refused until one has gone, and small ones are served."""
    head = (
        "POST /v1/threads/chat/messages?user=ann HTTP/1.1\r\nHost: a\r\n"
        f"Authorization: {http.headers['Authorization']}\r\nContent-Length: {29 << 20}\r\n\r\n"
    )
    streams = [await asyncio.open_connection(*split_address(gateway_address(cluster, "w1"))) for _ in range(4)]
    answers = [asyncio.create_task(reader.readline()) for reader, _ in streams]
    try:
        for _, writer in streams:
            writer.write(head.encode() + bytes(100_000))
        await eventually("two are refused", lambda: sum(each.done() for each in answers) == 2)
        assert {each.result() for each in answers if each.done()} == {b"HTTP/1.1 429 Too Many Requests\r\n"}
        await call(http, "POST /v1/threads/chat/messages?user=ann", 400, data=b"not JSON")
    finally:
        for _, writer in streams:
            writer.transport.abort()
        await asyncio.gather(*answers, return_exceptions=True)
    await call(http, "POST /v1/threads/chat/messages?user=ann", 400, data=io.BytesIO(bytes(10 << 20)))
