"""Overload delays a submission or refuses it, and never leaves its outcome unknown."""

import asyncio

import aiohttp
import pytest

from coordinator.client import ClusterClient
from coordinator.dev.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import Gate
from tests.support.faults.freezing import frozen
from tests.support.gateway import gateway_address
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

SUBMISSIONS = 500
"""Each opens a connection, and a port keeps only 512 that have not authenticated yet."""


def test_a_burst_during_a_stall_is_accepted_or_definitely_refused(
    cluster: LocalCluster, client: ClusterClient, gate: Gate
) -> None:
    """A frozen worker stalls every shard, as its primary or its replica. Exactly the accepted tasks exist and run."""
    users, url = spread_users(client, 10), f"http://{gateway_address(cluster, 'w4')}"
    headers = {"Authorization": f"Bearer {client.tokens.create('burst')}"}

    async def submit(http: aiohttp.ClientSession, number: int) -> tuple[int, str]:
        path = f"/v1/tasks/{'small' if number % 3 else 'wide'}?user={users[number % len(users)]}"
        async with http.post(path, json=gate.arguments(str(number))) as response:
            body = await response.json()
        if response.status != 202:
            assert response.status in (429, 503), body
            assert int(response.headers["Retry-After"]) >= 1
        return response.status, body.get("id", "")

    async def burst() -> list[tuple[int, str]]:
        async with aiohttp.ClientSession(url, headers=headers, connector=aiohttp.TCPConnector(limit=0)) as http:
            return await asyncio.gather(*(submit(http, number) for number in range(SUBMISSIONS)))

    with frozen(cluster.process("w2").process_id or 0):
        answers = asyncio.run(burst())
    accepted = {str(number): task_id for number, (status, task_id) in enumerate(answers) if status == 202}
    assert 0 < len(accepted) < SUBMISSIONS
    cluster.wait_ready()
    gate.open("all")
    for task_id in accepted.values():
        client.tasks.handle(task_id).result(WAIT_S)
    assert {each.id for user in users for each in client.tasks.list(user=user).tasks} == set(accepted.values())
    assert set(gate.started()) == accepted.keys()
