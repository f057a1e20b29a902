"""What callers see of a full cluster. Its turns keep their slots, so nothing depends on the machine's speed."""

import asyncio
import io
import itertools
import json
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from coordinator.client import TooBusy
from coordinator.features.auth.tokens.user_tokens import mint_user_token
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.fleet.tasks.edge.model import WATCHED_HEADER
from coordinator.fleet.tasks.model import BUSY_MESSAGE
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, eventually

APP = """
import asyncio
from worker_agent import App, Context

app = App()

@app.task(serial="thread", on_busy="interrupt", chat=True, mcp=True)
async def chat(ctx: Context, message: str) -> str:
    if message == "stay":
        await asyncio.Event().wait()
    return message
"""
CROWD = 80


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    (tmp_path / "crowded.py").write_text(APP)
    with app_cluster(tmp_path, "crowded:app", slots=12) as running:
        yield running


class Gateways:
    """Each request goes to the next worker."""

    def __init__(self, cluster: LocalCluster, session: aiohttp.ClientSession) -> None:
        self._addresses = itertools.cycle([gateway_address(cluster, each) for each in cluster.worker_ids])
        self._session = session

    async def request(self, user: str, path: str, body: dict[str, Any]) -> aiohttp.ClientResponse:
        url = f"http://{next(self._addresses)}/v1/threads/main/{path}?user={user}"
        async with self._session.post(url, json=body) as response:
            await response.read()
            return response

    async def post(self, user: str, text: str, message_id: str = "first") -> aiohttp.ClientResponse:
        return await self.request(user, "messages", {"task": "chat", "text": text, "id": message_id})


async def test_a_full_cluster_refuses_only_new_turns(cluster: LocalCluster) -> None:
    client = cluster.client()
    secret = client.tokens.create("backend")
    headers = {"Authorization": f"Bearer {secret}"}
    async with aiohttp.ClientSession(headers=headers) as session:
        gateways = Gateways(cluster, session)
        client.threads.post("chat", "done", thread="main", user="ann", message_id="first").result()
        assert (await gateways.post("bob", "stay")).ok

        users = [f"user{number}" for number in range(CROWD)]
        responses = await asyncio.gather(*(gateways.post(user, "stay") for user in users))
        accepted = [user for user, response in zip(users, responses, strict=True) if response.ok]
        assert 23 <= len(accepted) < CROWD

        # A repeat and an interruption need no admission. Only the owner can tell, so the router must not be throttling.
        client.threads.post("chat", "done", thread="main", user="ann", message_id="first")
        client.threads.post("chat", "stay", thread="main", user="bob", message_id="second")

        # The interruption has freed a slot, which lets a few in.
        users = [f"late{number}" for number in range(CROWD)]
        responses = await asyncio.gather(*(gateways.post(user, "stay") for user in users))
        accepted += [user for user, response in zip(users, responses, strict=True) if response.ok]
        refusals = [response for response in responses if not response.ok]
        assert len(refusals) > CROWD / 2
        for refusal in refusals:
            assert refusal.status == 429
            assert int(refusal.headers["Retry-After"]) >= 1
            assert (await refusal.json())["code"] == "TooBusy"

        # A caller with little time gets a refusal, and not an unknown outcome.
        with cluster.client(timeout_s=3) as hurried, pytest.raises(TooBusy):
            hurried.threads.post("chat", "hello", thread="main", user="hurried")
        stored = client.tasks.submit("chat", {"message": "queued"}, user="patient")
        assert {each.user for each in client.tasks.list(limit=1_000).tasks} == {"ann", "bob", "patient", *accepted}

        for user in accepted:
            assert (await gateways.request(user, "stop", {})).ok
        assert stored.result() == "queued"
        assert (await gateways.post("hurried", "hello")).ok


@dataclass(frozen=True)
class Call:
    """A POST request."""

    path: str
    body: dict[str, Any]
    headers: dict[str, str] = field(default_factory=dict)


class FloodedGateway:
    """One gateway, to which new users keep sending turns that stay."""

    def __init__(self, address: str, session: aiohttp.ClientSession, secret: str) -> None:
        self._address = address
        self._session = session
        self._secret = secret
        self._numbers = itertools.count()

    async def send(self, call: Call, user: str = "") -> tuple[int, str]:
        """Return the status and body of a response. By default the user is new."""
        secret = mint_user_token(self._secret, user or f"user{next(self._numbers)}")
        headers = {"Authorization": f"Bearer {secret}", **call.headers}
        body = io.BytesIO(json.dumps(call.body).encode())
        async with self._session.post(f"http://{self._address}{call.path}", data=body, headers=headers) as response:
            return response.status, await response.text()

    async def wait_for_refusal(self, call: Call) -> str:
        """Repeat a call for new users until it is refused, and return that body. The throttle lets some by."""
        async with asyncio.timeout(WAIT_S):
            while True:
                _, body = await self.send(call)
                if BUSY_MESSAGE in body:
                    return body
                await asyncio.sleep(0.05)

    @asynccontextmanager
    async def flood(self) -> AsyncIterator[None]:
        async def keep_posting() -> None:
            while True:
                await self.send(post("stay"))
                await asyncio.sleep(0.2)

        callers = [asyncio.create_task(keep_posting()) for _ in range(20)]
        try:
            yield
        finally:
            for each in callers:
                each.cancel()
            await asyncio.wait(callers)


def post(text: str, **fields: Any) -> Call:
    return Call("/v1/threads/main/messages", {"task": "chat", "text": text, **fields})


def invalid_messages(text: str) -> list[Call]:
    """Return a request of each chat protocol that fails its validation, and so is refused only before that."""
    message = {"id": "m", "role": "user", "content": text}
    return [
        post(text, id="m", attachments=7),
        Call("/v1/chat/completions", {"model": "chat", "messages": [7, message]}),
        Call("/v1/ag-ui/chat", {"threadId": "main", "runId": "r", "messages": [7, message]}),
        Call("/v1/ai-sdk/chat", {"id": "main", "messages": [7, message]}),
    ]


async def test_a_flooded_gateway_refuses_on_every_route_but_lets_repeats_and_answers_by(cluster: LocalCluster) -> None:
    """The probes are invalid, so their owner would never call them too busy."""
    client = cluster.client()
    secret = client.tokens.create("backend")

    def is_refusal_rate_over(per_s: float) -> bool:
        return client.metrics.current("pool").get("default", {}).get("refusal_rate", 0) > per_s

    async with aiohttp.ClientSession() as session:
        gateway = FloodedGateway(gateway_address(cluster, "w1"), session, secret)
        assert (await gateway.send(post("done", id="first"), "ann"))[0] == 202
        for user in ("bob", "cat"):
            assert (await gateway.send(post("stay"), user))[0] == 202

        async with gateway.flood():
            bodies = [await gateway.wait_for_refusal(each) for each in invalid_messages("hello")]
            assert json.loads(bodies[0])["definite"] is False
            assert json.loads(bodies[2].splitlines()[2].removeprefix("data: "))["code"] == "TooBusy"
            mcp = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "chat"}}
            await gateway.wait_for_refusal(Call("/mcp", mcp))
            await gateway.wait_for_refusal(Call("/v1/threads/main/regenerate", {"task": "chat", "position": 1}))
            for size in (1, 2 * PAYLOAD_INLINE_BYTES_MAX):
                call = Call("/v1/tasks/chat?wait_s=1", {"other": "a" * size})
                assert json.loads(await gateway.wait_for_refusal(call))["definite"] is True
            # nginx adds such a key, and does not mark its repeats.
            call = Call("/v1/tasks/chat?wait_s=1", {}, {"Idempotency-Key": f"edge-{'0' * 32}"})
            assert json.loads(await gateway.wait_for_refusal(call))["definite"] is False

            marked = {WATCHED_HEADER: str(int(1000 * (time.time() - 4)))}
            exempt = [Call(each.path, each.body, marked) for each in invalid_messages("hello")]
            exempt += [each for text in ("stop", "yes", "no", "4821-9307") for each in invalid_messages(text)]
            exempt.append(invalid_messages("YES 12345678")[1])
            for call in exempt:
                assert (await gateway.send(call))[0] == 400, call
            assert (await gateway.send(post("done", id="first"), "ann"))[0] == 202

            # Each of the two owners sees about three of these turns a second.
            await eventually("the gateway's refusals count", lambda: asyncio.to_thread(is_refusal_rate_over, 15))

            assert (await gateway.send(post("stop"), "bob"))[0] == 202
            status, body = await gateway.send(Call("/v1/threads/main/stop", {}), "cat")
            assert (status, json.loads(body)) == (200, {"stopped": 1})
