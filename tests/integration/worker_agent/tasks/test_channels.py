"""Webhooks and the OpenAI-compatible endpoint, on a real cluster."""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any
from uuid import uuid4
from xml.etree import ElementTree

import aiohttp
import openai
import pytest
from standardwebhooks.webhooks import Webhook

from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.notices import FAILED_TEXT
from coordinator.local.local_cluster import LocalCluster
from tests.support import webhooks
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, start_all
from tests.support.cluster import unique_name
from tests.support.gateway import gateway_address
from tests.support.servers import scripted_model
from tests.support.servers.programs import require_program
from tests.support.servers.scripted_model import ScriptedModel
from tests.support.waiting import WAIT_S, wait_until
from tests.support.webhooks import GoogleKey, Signed, sms, standard_request, twilio_request
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import NGINX
from tools.dev.environment import cache_directory, create_once, run
from tools.dev.proxies import Proxy

pytestmark = pytest.mark.behaviour

full = pytest.mark.full
MODELS = ["answer", "delegate", "echo", "flaky", "held", "talk"]
NODE_CLIENT = "openai@7.83.0"


@pytest.fixture(scope="module")
def model() -> Iterator[ScriptedModel]:
    with scripted_model.scripted_model() as running:
        yield running


@pytest.fixture(scope="module")
def google(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GoogleKey]:
    """A key that a loopback server publishes."""
    key, directory = GoogleKey(), tmp_path_factory.mktemp("google")
    (directory / "certs").write_text(json.dumps({"a": key.public}))
    handler = partial(SimpleHTTPRequestHandler, directory=str(directory))
    with HTTPServer(("127.0.0.1", 0), handler) as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOOGLE_KEYS_URL", f"http://127.0.0.1:{server.server_port}/certs")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield key
        server.shutdown()


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, model: ScriptedModel, google: GoogleKey
) -> Iterator[LocalCluster]:
    """w1 holds the shards. Of the two stateless instances, only w2 has a pool that may act for any user."""

    def change(config: ClusterConfig) -> ClusterConfig:
        first, second, third = config.workers
        return replace(
            config,
            placement=replace(config.placement, replicas=1),
            tasks=replace(config.tasks, pools=(replace(config.tasks.pool("gpt"), cross_user_instances=True),)),
            workers=(
                first,
                replace(second, stateless=True, pools=("gpt",)),
                replace(third, stateless=True, pools=("other",), stop_grace_s=0.5),
            ),
        )

    with pytest.MonkeyPatch.context() as patch:
        for name, value in (webhooks.ENVIRONMENT | model.environment).items():
            patch.setenv(name, value)
        directory = tmp_path_factory.mktemp("channels")
        app = "tests.support.apps.channels:app"
        with app_cluster(directory, app, workers=3, change=change, deferred=["w3"]) as running:
            yield running


@pytest.fixture(scope="module")
def untrusted(cluster: LocalCluster) -> str:
    """Start w3, and return the address of its gateway."""
    start_all(cluster)
    return gateway_address(cluster, "w3")


@pytest.fixture(scope="module")
def nginx(cluster: LocalCluster, untrusted: str) -> Iterator[str]:
    proxy = Proxy(require_program(NGINX), cluster.config_path)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", int(proxy.address.rpartition(":")[2])))

    with proxy.running():
        wait_until(is_listening, "nginx listens")
        yield proxy.address


async def deliver(address: str, request: Signed, **headers: str) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"http://{address}{request.url}", data=request.body, headers=request.headers | headers) as response,
    ):
        return response.status, await response.text()


def tasks_of(cluster: LocalCluster, user: str) -> list[Any]:
    return list(cluster.client().tasks.list(user=user).tasks)


def number() -> str:
    return f"+1555{uuid4().int % 10**7:07}"


def chat_client(cluster: LocalCluster, user: str, address: str = "", **options: Any) -> Any:
    token = cluster.client().tokens.create(uuid4().hex, user=user)
    address = address or gateway_address(cluster, "w1")
    return openai.AsyncOpenAI(base_url=f"http://{address}/v1", api_key=token, **options)


def ask(client: Any, name: str, content: Any, **options: Any) -> Any:
    return client.chat.completions.create(model=name, messages=[{"role": "user", "content": content}], **options)


def text_of(chunks: list[Any]) -> str:
    return "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)


@pytest.mark.smoke("webhooks")
async def test_a_text_message_is_one_task_at_any_gateway(cluster: LocalCluster) -> None:
    """A forged message stores nothing, and a redelivery to a trusted instance gets the first reply."""
    w1, w2, request = gateway_address(cluster, "w1"), gateway_address(cluster, "w2"), sms(sender := number(), "a < b")
    assert (await deliver(w1, request._replace(body=request.body + b"x")))[0] == 403
    assert not tasks_of(cluster, sender)
    status, twiml = await deliver(w1, request)
    assert (status, ElementTree.fromstring(twiml).findtext("Message")) == (200, "1: a < b")
    assert await deliver(w2, request) == (status, twiml)
    assert len(tasks_of(cluster, sender)) == 1


async def test_a_pub_sub_push_is_one_task_at_any_gateway(cluster: LocalCluster, google: GoogleKey) -> None:
    """A token signed with another key stores nothing, and a redelivery with a new token gets the first reply."""
    w1, w2, user = gateway_address(cluster, "w1"), gateway_address(cluster, "w2"), unique_name("ann")
    assert (await deliver(w1, GoogleKey().push(data=user.encode())))[0] == 403
    assert not tasks_of(cluster, user)
    status, text = await deliver(w1, google.push(data=user.encode()))
    assert (status, json.loads(text)[1:]) == (200, ["succeeded", [1, 4]])
    assert await deliver(w2, google.push(data=user.encode(), jti="again")) == (status, text)
    assert len(tasks_of(cluster, user)) == 1


@pytest.mark.smoke("Chat Completions")
async def test_a_chat_client_talks_to_a_task(cluster: LocalCluster) -> None:
    """The Python client lists the chat tasks, and gets a reply with its usage, whole or streamed."""
    async with chat_client(cluster, unique_name("ann")) as client:
        assert [each.id async for each in client.models.list()] == MODELS
        assert (await client.models.retrieve("talk")).id == "talk"
        whole = await ask(client, "talk", "hi there")
        stream = await ask(client, "talk", "hi there", stream=True, stream_options={"include_usage": True})
        chunks = [chunk async for chunk in stream]
    assert whole.choices[0].message.content == text_of(chunks) == "1: hi there"
    assert whole.usage == chunks[-1].usage
    assert (whole.usage.prompt_tokens, whole.usage.completion_tokens, whole.usage.total_tokens) == (30, 12, 42)
    assert chunks[-2].choices[0].finish_reason == "stop"


@full
async def test_a_replay_after_its_task_is_gone_starts_nothing(cluster: LocalCluster) -> None:
    """An erasure deletes the record and the journal, as their age or the history budget would."""
    request = sms(sender := number(), "hi")
    assert (await deliver(gateway_address(cluster, "w1"), request))[0] == 200
    cluster.client().users.erase(sender)
    assert await deliver(gateway_address(cluster, "w2"), request) == (204, "")
    assert not tasks_of(cluster, sender)


@full
async def test_an_untrusted_instance_names_the_setting(cluster: LocalCluster, untrusted: str) -> None:
    """An instance that may not act for any user submits nothing, and asks the sender to try again."""
    status, text = await deliver(untrusted, sms(sender := number(), "hi"))
    assert status == 503
    assert "tasks.pools.other.cross_user_instances = true" in text
    assert "tasks.pools.other.cross_user_instances = true" in cluster.process("w3").log.read_text()
    assert not tasks_of(cluster, sender)


@full
def test_a_proxy_leaves_out_an_untrusted_instance(cluster: LocalCluster, untrusted: str) -> None:
    """Otherwise a share of the webhooks would fail as soon as the autoscaler had started an instance."""
    config = clusterctl(cluster, "lb render haproxy")
    assert gateway_address(cluster, "w1") in config
    assert gateway_address(cluster, "w2") in config
    assert untrusted not in config


@full
async def test_an_untrusted_instance_logs_why_it_takes_no_callback(cluster: LocalCluster, untrusted: str) -> None:
    """The page of a connection is for its user, so only the log names the setting."""
    url = f"http://{untrusted}/connections/gmail/callback?code=x&state={'0' * 16}-{'0' * 24}.y"
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        assert response.status == 503
        assert "cross_user_instances" not in await response.text()
    lines = cluster.process("w3").log.read_text().splitlines()
    assert any("callback" in each and "cross_user_instances" in each for each in lines)


@full
async def test_a_slow_voice_turn_is_resumed(cluster: LocalCluster, model: ScriptedModel) -> None:
    """The reply comes before the turn ends, and its redirect gets the answer without a second task."""
    call = {"From": (caller := number()), "CallSid": f"CA{uuid4().hex}"}
    model.hold(place := f"{caller}/model/0")
    speech = twilio_request("/call?turn=1", SpeechResult=scripted_model.script(caller, "At noon."), **call)
    waiting = ElementTree.fromstring((await deliver(gateway_address(cluster, "w1"), speech))[1])
    await asyncio.to_thread(model.wait_held, place)
    model.release(place)
    _, twiml = await deliver(gateway_address(cluster, "w2"), twilio_request(waiting.findtext("Redirect", ""), **call))
    assert ElementTree.fromstring(twiml).findtext("Gather/Say") == "At noon."
    assert len(tasks_of(cluster, caller)) == 1


@full
async def test_twilio_is_verified_behind_nginx(cluster: LocalCluster, nginx: str) -> None:
    """The configured URL counts, whatever the proxy or a caller says about the host."""
    request, forged = sms(sender := number(), "hi"), {"X-Forwarded-Host": "evil.example", "X-Forwarded-Proto": "http"}
    statuses = [(await deliver(nginx, request, **forged))[0] for _ in range(6)]
    assert set(statuses) == {200}  # w3 may not submit, so the proxy leaves it out.
    assert len(tasks_of(cluster, sender)) == 1


@full
async def test_a_gateway_answers_a_challenge(cluster: LocalCluster) -> None:
    """The response's header comes from the handler process."""
    url = f"http://{gateway_address(cluster, 'w1')}/events"
    async with aiohttp.ClientSession() as http, http.post(url, headers={"webhook-challenge": "abc="}) as response:
        assert response.status == 204
        answer = response.headers["webhook-challenge-response"]
    assert answer == Webhook(webhooks.SECRET).endpoint_verification_response("abc=")


@full
async def test_webhook_sizes_and_failures(cluster: LocalCluster) -> None:
    """Large events pass up to the limit. An error reveals no secret, and a crash harms no task's process."""
    w1, w2, user = gateway_address(cluster, "w1"), gateway_address(cluster, "w2"), unique_name("ann")
    _, text = await deliver(w2, standard_request("/events", {"user": user, "text": "x" * 250_000, "times": 3}))
    assert json.loads(text)[1:] == ["succeeded", [1, 750_000]]
    assert (await deliver(w1, standard_request("/events", {"user": user, "text": "x" * 300_000})))[0] == 413
    status, text = await deliver(w1, standard_request("/events", "raise"))
    assert status == 500
    # The gateway's process sends its log lines to the worker, so they can arrive after the reply.
    log = cluster.process("w1").log
    await asyncio.to_thread(wait_until, lambda: "channels.py" in log.read_text(), "the error is logged")
    assert webhooks.SECRET not in text + log.read_text()
    process_ids = {cluster.client().tasks.submit("process_id").result(WAIT_S) for _ in range(6)}
    assert int((await deliver(w1, standard_request("/events", "process")))[1]) not in process_ids
    assert (await deliver(w1, standard_request("/events", "exit")))[0] == 503
    await asyncio.to_thread(
        wait_until, lambda: asyncio.run(deliver(w1, standard_request("/events", "process")))[0] == 200, "it restarts"
    )


@full
async def test_a_flood_does_not_crowd_out_the_sender(cluster: LocalCluster) -> None:
    """Every genuine event and every task succeeds while unsigned requests of all sizes arrive."""
    w1, user, refusals = gateway_address(cluster, "w1"), unique_name("ann"), Counter[int]()

    async def flood(size_bytes: int) -> None:
        while True:
            forged = standard_request("/events", "")._replace(body=b"x" * size_bytes)
            refusals[(await deliver(w1, forged))[0]] += 1

    floods = [asyncio.create_task(flood(size)) for size in (10, 10, 5_000, 200_000) * 50]
    try:
        async with chat_client(cluster, user) as client:
            for count in range(1, 6):
                _, text = await deliver(w1, standard_request("/events", {"user": user, "text": "x"}))
                assert json.loads(text)[1:] == ["succeeded", [count, 1]]
                assert (await ask(client, "talk", "hi")).choices[0].message.content == "1: hi"
    finally:
        for each in floods:
            each.cancel()
        await asyncio.gather(*floods, return_exceptions=True)
    assert set(refusals) == {403}


@full
async def test_the_token_names_the_user(cluster: LocalCluster) -> None:
    """`user` in the body is reported as ignored, and declared parameters arrive."""
    async with chat_client(cluster, ann := unique_name("ann")) as client:
        raw = await ask(client.with_raw_response, "echo", "hi", user="eve", temperature=0.5, top_p=0.9, n=1)
    assert json.loads(raw.parse().choices[0].message.content) == [ann, [{"role": "user", "content": "hi"}], 0.5]
    assert raw.headers["X-Ignored-Parameters"] == "top_p, user"


@full
async def test_errors_reach_the_client_as_its_own_classes(cluster: LocalCluster) -> None:
    """Each refusal has the class and code that the client expects, and a failed turn is not repeated."""
    tokens, ann = cluster.client().tokens, unique_name("ann")
    async with chat_client(cluster, ann) as client:
        service, limited = tokens.create(uuid4().hex), tokens.create(uuid4().hex, user=ann, tasks=["echo"])
        for request, kind, code in [
            (ask(client.with_options(api_key="wrong"), "talk", "hi"), openai.AuthenticationError, "invalid_api_key"),
            (
                ask(client.with_options(api_key=service), "talk", "hi", user=ann),
                openai.PermissionDeniedError,
                "Forbidden",
            ),
            (ask(client.with_options(api_key=limited), "talk", "hi"), openai.NotFoundError, "model_not_found"),
            (ask(client, "count", "hi"), openai.NotFoundError, "model_not_found"),
            (ask(client, "talk", "hi", tool_choice="required"), openai.BadRequestError, "unsupported_parameter"),
            (ask(client, "talk", "hi", n=2, stream=True), openai.BadRequestError, "unsupported_parameter"),
            (ask(client, "echo", "hi", temperature="hot"), openai.BadRequestError, "InvalidArguments"),
            (ask(client, "talk", "x" * 32_000_000), openai.APIStatusError, "PayloadTooLarge"),
            (ask(client, "flaky", "fail"), openai.InternalServerError, "TaskFailed"),
        ]:
            with pytest.raises(kind) as raised:
                await request
            assert raised.value.code == code
        assert len(tasks_of(cluster, ann)) == 1
        with pytest.raises(openai.APIError, match=FAILED_TEXT) as failed:
            [chunk async for chunk in await ask(client, "flaky", "fail", stream=True)]
        assert "no such city" not in str(failed.value)


@full
async def test_a_retry_of_the_handler_never_gives_a_wrong_text(cluster: LocalCluster, model: ScriptedModel) -> None:
    """A stream continues if the retry repeats its text, and otherwise fails. A whole reply has only what stands."""

    async def stream(message: str) -> str:
        model.hold(place := f"flaky/{message}")
        chunks = []
        async for chunk in await ask(client, "flaky", message, stream=True):
            chunks.append(chunk)
            if text_of(chunks) == "first ":
                await asyncio.to_thread(model.wait_held, place)
                model.release(place)
        return text_of(chunks)

    async with chat_client(cluster, unique_name("ann")) as client:
        assert await stream("first and last") == "first and last"
        with pytest.raises(openai.APIError, match="discard the text"):
            await stream("second")
        assert (await ask(client, "flaky", "third")).choices[0].message.content == "third"


@asynccontextmanager
async def relay(target: str) -> AsyncIterator[tuple[str, list[asyncio.StreamWriter]]]:
    """Forward connections to `target`. Give its address and connections. The first one gets no answers."""
    writers: list[asyncio.StreamWriter] = []

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, is_lost: bool = False) -> None:
        with suppress(OSError):
            while data := await source.read(1 << 16):
                sink.write(b"" if is_lost else data)
        sink.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = target.split(":")
        answers, requests = await asyncio.open_connection(host, int(port))
        writers.extend([writer, requests])
        await asyncio.gather(copy(reader, requests), copy(answers, writer, is_lost=writer is writers[0]))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", writers
    for writer in writers:
        writer.close()


@full
@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "k"}])
async def test_a_lost_connection_does_not_repeat_a_turn(
    cluster: LocalCluster, model: ScriptedModel, nginx: str, headers: dict[str, str]
) -> None:
    """The client's own retry joins its turn if it has a key. With only the proxy's key, it is refused."""
    model.hold(place := f"{(ann := unique_name('ann'))}/turn")
    async with relay(nginx) as (address, connections), chat_client(cluster, ann, address) as client:
        turn = asyncio.create_task(ask(client, "held", place, stream=True, extra_headers=headers))
        await asyncio.to_thread(model.wait_held, place)
        for each in connections:
            each.transport.abort()
        await asyncio.wait([turn])
        model.release(place)
        [task] = tasks_of(cluster, ann)
        if headers:
            assert text_of([chunk async for chunk in await turn]) == task.id
        else:
            assert isinstance(turn.exception(), openai.ConflictError)
    assert model.visits(ann) == {"turn": 1}


@full
async def test_an_identical_message_is_a_new_turn(cluster: LocalCluster, model: ScriptedModel) -> None:
    """A retry without a key neither overtakes its original nor joins a turn that runs at another gateway."""
    ann, retry = unique_name("ann"), {"X-Stainless-Retry-Count": "1"}
    place = f"{ann}/turn"
    async with chat_client(cluster, ann) as client:
        other = client.with_options(base_url=f"http://{gateway_address(cluster, 'w2')}/v1")
        with pytest.raises(openai.ConflictError, match="automatic retry"):
            await ask(other, "held", place, extra_headers=retry)
        model.hold(place)
        first = asyncio.create_task(ask(client, "held", place))
        await asyncio.to_thread(model.wait_held, place)
        with pytest.raises(openai.ConflictError, match="automatic retry"):
            await ask(other, "held", place, stream=True, extra_headers=retry)
        second = await ask(client, "held", place)
        model.release(place)
        assert (await first).id != second.id
        keyed = await ask(other, "held", place, extra_headers=retry | {"Idempotency-Key": "k"})
        assert (await ask(client, "held", place, extra_headers={"Idempotency-Key": "k"})).id == keyed.id
    async with chat_client(cluster, unique_name("eve")) as client:
        await ask(client, "held", place, extra_headers=retry | {"Idempotency-Key": "k"})
    assert model.visits(ann) == {"turn": 4}


@full
async def test_usage_includes_the_descendants(cluster: LocalCluster, untrusted: str) -> None:
    """A child and a grandchild call the model, and the gateway is a stateless instance."""
    async with chat_client(cluster, unique_name("ann"), untrusted) as client:
        usage = (await ask(client, "delegate", "ab")).usage
    assert (usage.prompt_tokens, usage.completion_tokens) == (2 * 30, 2 * 12)


@full
@pytest.mark.timeout(10 * WAIT_S)  # It downloads the client.
def test_the_node_client(cluster: LocalCluster, tmp_path: Path) -> None:
    """The official Node client gets replies, streams and errors."""
    node = require_program(CondaPackage("nodejs", "26", "node"))
    environment = os.environ | {
        "PATH": f"{node.parent}{os.pathsep}{os.environ['PATH']}",
        "OPENAI_BASE_URL": f"http://{gateway_address(cluster, 'w2')}/v1",
        "OPENAI_API_KEY": cluster.client().tokens.create(uuid4().hex, user=(ann := unique_name("ann"))),
    }
    directory = cache_directory() / f"npm-{NODE_CLIENT}"
    install = ["npm", "install", "--ignore-scripts", "--no-audit", f"--prefix={directory}", NODE_CLIENT]
    create_once(directory, lambda: run(install, "installing OpenAI's client", {"PATH": environment["PATH"]}))
    (tmp_path / "node_modules").symlink_to(directory / "node_modules")
    script = shutil.copy(Path(webhooks.__file__).with_name("openai_client.mjs"), tmp_path)
    assert json.loads(subprocess.check_output([node, script], env=environment)) == {
        "models": MODELS,
        "whole": "1: hi",
        "streamed": ["1: hi there", scripted_model.TOKENS],
        "unknown": ["NotFoundError", 404, "model_not_found"],
        "unsupported": ["BadRequestError", 400, "unsupported_parameter"],
        "failed": ["InternalServerError", 500, "TaskFailed"],
        "failedStream": ["APIError", None, "TaskFailed"],
        "anonymous": ["AuthenticationError", 401, "invalid_api_key"],
    }
    assert len(tasks_of(cluster, ann)) == 4


@full
async def test_a_killed_gateway_does_not_repeat_a_turn(
    cluster: LocalCluster, untrusted: str, model: ScriptedModel
) -> None:
    """A retry at another gateway streams the turn that the dead one had started. This test must be the last."""
    key = {"Idempotency-Key": "k"}
    model.hold(place := f"{(ann := unique_name('ann'))}/turn")
    async with chat_client(cluster, ann, untrusted, default_headers=key) as client:
        first = await ask(client, "held", place, stream=True)
        await asyncio.to_thread(model.wait_held, place)
        cluster.kill("w3")
        await first.close()
        other = client.with_options(base_url=f"http://{gateway_address(cluster, 'w1')}/v1")
        second = await ask(other, "held", place, stream=True, extra_headers={"X-Stainless-Retry-Count": "1"})
        model.release(place)
        assert text_of([chunk async for chunk in second]) == first.response.headers["X-Request-Id"]
    assert model.visits(ann) == {"turn": 1}
