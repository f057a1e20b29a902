"""Whatever a user token sends, by any route and at any rate, other users' turns are served."""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import aiohttp
import pytest

from coordinator.client import mint_user_token
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.cpu_bound]

APP = """
from worker_agent import App

app = App()

@app.task(serial="thread", chat=True, mcp=True)
async def chat(message: str) -> str:
    return "hello"
"""
CONNECTIONS = 240
"""More than may wait for their turn, so that some are refused."""
OTHER_USERS = 24


class Call(NamedTuple):
    method: str
    path: str
    body: dict[str, Any] | None = None


MESSAGE = {"id": "m", "role": "user", "content": "hi", "parts": [{"type": "text", "text": "hi"}]}
TOOL_CALL = {"name": "chat", "arguments": {"message": "hi"}}
RUN = {"threadId": "ag", "runId": "r", "messages": [MESSAGE], "tools": [], "context": [], "forwardedProps": {}}
RAISED = [
    Call("POST", "/v1/tasks/chat?priority=P1", {"message": "hi"}),
    Call("PUT", "/v1/schedules/a?task=chat&every_s=60&priority=P2", {"message": "hi"}),
]
FLOOD = [
    *RAISED,
    Call("POST", "/v1/tasks/chat", {"message": "hi"}),
    Call("POST", "/v1/threads/idle/messages", {"task": "chat", "text": "/stop"}),
    Call("POST", "/v1/threads/busy/messages", {"task": "chat", "text": "yes", "on_busy": "interrupt"}),
    Call("POST", "/v1/chat/completions", {"model": "chat", "messages": [{"role": "user", "content": "hi"}]}),
    Call("POST", "/v1/ai-sdk/chat", {"id": "sdk", "messages": [MESSAGE]}),
    Call("POST", "/v1/ag-ui/chat", RUN),
    Call("POST", "/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": TOOL_CALL}),
    Call("PUT", "/v1/blobs/notes", {"text": "hi"}),
    Call("GET", "/v1/tasks"),
    Call("GET", "/v1/threads/-/search?q=stop"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "flooded.py").write_text(APP)
    with app_cluster(directory, "flooded:app", workers=1) as running:
        yield running


async def test_other_users_are_served_during_a_flood_on_every_route(cluster: LocalCluster) -> None:
    """The flood ignores every refusal. It goes on until each route has told it to back off."""
    service = cluster.client().tokens.create("website", priority_max="P1")
    mallory = mint_user_token(service, "mallory", allow_schedules=True)
    cluster.client().tasks.submit("chat", {"message": "warm up"}, user="ann").result()
    refused_paths = set()
    calls = itertools.cycle(FLOOD)
    url = f"http://{gateway_address(cluster, 'w1')}"
    async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0)) as http:

        async def send(token: str, call: Call) -> aiohttp.ClientResponse:
            headers = {"Authorization": f"Bearer {token}"}
            async with http.request(call.method, call.path, json=call.body, headers=headers) as response:
                await response.read()
                return response

        async def flood() -> None:
            for call in calls:
                response = await send(mallory, call)
                if response.status == 429:
                    assert int(response.headers["Retry-After"]) >= 1
                    refused_paths.add(call.path)

        for call in RAISED:
            assert (await send(mallory, call)).status == 403

        turn = Call("POST", "/v1/tasks/chat?wait_s=45", {"message": "hi"})
        statuses = []
        async with asyncio.TaskGroup() as group:
            floods = [group.create_task(flood()) for _ in range(CONNECTIONS)]
            for number in range(OTHER_USERS):
                response = await send(mint_user_token(service, f"user{number}"), turn)
                statuses.append(response.status)
                await asyncio.sleep(0.25)  # So that the turns meet both the burst and what follows it.
            await eventually("every route has refused the flood", lambda: len(refused_paths) == len(FLOOD))
            for each in floods:
                each.cancel()
    assert statuses == [200] * OTHER_USERS
