"""What callers see of a full cluster. Its turns keep their slots, so nothing depends on the machine's speed."""

import asyncio
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from coordinator.client import TooBusy
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address

APP = """
import asyncio
from worker_agent import App, Context

app = App()

@app.task(serial="thread", on_busy="interrupt")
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
    """Each request goes to the next worker, so no gateway knows a user's earlier turns."""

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

        # The gateways now screen their turns.
        users = [f"late{number}" for number in range(CROWD)]
        latecomers = [gateways.post(user, "stay") for user in users]
        *responses, repeat, interruption = await asyncio.gather(
            *latecomers, gateways.post("ann", "done"), gateways.post("bob", "stay", "second")
        )
        assert repeat.ok
        assert interruption.ok
        # The interruption has freed a slot, which lets a few in.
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
