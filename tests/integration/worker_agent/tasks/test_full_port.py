"""A real gateway whose descriptor limit is too low for the users who retry."""

import asyncio
from contextlib import suppress
from pathlib import Path

import aiohttp
import psutil
import pytest

from coordinator.common.runtime.http.listener import PUBLIC_PORT
from coordinator.fleet.tasks.edge.model import BUSY_HEADER
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address, gateway_process
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.behaviour,
    pytest.mark.full,
    pytest.mark.skipif(not hasattr(psutil, "RLIMIT_NOFILE"), reason="needs prlimit"),
]

CONNECTIONS_MAX = 128
SLOTS = 12
REPLIES = 8
SLEEP = {"seconds": 600}


async def test_users_who_retry_at_once_cut_off_no_reply(tmp_path: Path) -> None:
    """The tasks keep their slots, so further turns are refused on any machine."""
    with app_cluster(tmp_path, "tests.support.apps.gateway:app", workers=1, slots=SLOTS) as cluster:
        client = cluster.client()
        service = {"Authorization": f"Bearer {client.tokens.create('web', allow_no_user=True)}"}
        crowd = [client.tokens.create(f"u{number}", user=f"u{number}") for number in range(CONNECTIONS_MAX)]
        descriptors_max = round(CONNECTIONS_MAX / PUBLIC_PORT.kept_share)
        gateway_process(cluster, "w1").rlimit(psutil.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
        url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks"
        shortened_holds = 0

        async def retry_at_once(token: str) -> None:
            nonlocal shortened_holds
            async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as own:
                while True:
                    with suppress(aiohttp.ClientConnectionError):  # An idle connection may have been closed.
                        async with own.post(f"{url}/sleep?wait_s=1", json=SLEEP) as refusal:
                            await refusal.read()
                            if BUSY_HEADER in refusal.headers and refusal.headers.get("Connection") == "close":
                                shortened_holds += 1

        async with aiohttp.ClientSession(headers=service) as http, asyncio.TaskGroup() as group:
            replies = {}
            for _ in range(REPLIES):
                async with http.post(f"{url}/sleep", json=SLEEP) as accepted:
                    task_id = (await accepted.json())["id"]
                replies[task_id] = await http.get(f"{url}/{task_id}/events")
                await replies[task_id].content.readuntil(b'"sleeping"')
            endings = [group.create_task(reply.read()) for reply in replies.values()]

            users = []
            for token in crowd:
                users.append(group.create_task(retry_at_once(token)))
                await asyncio.sleep(0.01)  # Fewer than these may be unauthenticated at once.
            await eventually("held refusals make room", lambda: shortened_holds > CONNECTIONS_MAX)
            for user in users:
                user.cancel()
            for task_id in replies:
                await asyncio.to_thread(client.tasks.handle(task_id).cancel)
        assert all(b'"state": "cancelled"' in ending.result() for ending in endings)
