"""Large bodies wait for room to be worked on. None is refused, and one user's do not hold up another's."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from tests.support.virtual_time import skipping_waits
from worker_agent.tasks.gateway.room import (
    SMALL_BYTES_MAX,
    TOKEN_USER,
    TOTAL_BYTES_MAX,
    USER_BYTES_MAX,
    provide_room,
    take_room,
)
from worker_agent.tasks.gateway.threads import BODY_BYTES_MAX

MIB = 1 << 20


class Requests:
    """Requests whose handlers keep their room until they are cancelled."""

    def __init__(self) -> None:
        self.application = web.Application()
        provide_room(self.application)
        self.application.freeze()
        self.handlers: list[asyncio.Future[web.StreamResponse]] = []
        self.started: list[web.Request] = []

    async def send(self, users: list[str], size_bytes: int = MIB, *, token_user: str = "") -> int:
        """Send a body for each user, and return how many more have got room."""

        async def handle(request: web.Request) -> web.StreamResponse:
            await take_room(request, size_bytes)
            self.started.append(request)
            return await asyncio.Future()

        [middleware] = self.application.middlewares
        for user in users:
            request = make_mocked_request("POST", f"/?user={user}", app=self.application)
            if token_user:
                request[TOKEN_USER] = token_user
            self.handlers.append(asyncio.ensure_future(middleware(request, handle)))
        return await self.settle()

    async def settle(self) -> int:
        """Return how many more requests have got room once nothing is left to run."""
        before = len(self.started)
        with skipping_waits():
            await asyncio.sleep(1)
        return len(self.started) - before


@pytest.fixture
async def requests() -> AsyncIterator[Requests]:
    sent = Requests()
    yield sent
    for each in sent.handlers:
        each.cancel()
        with suppress(asyncio.CancelledError):
            await each


async def test_one_user_s_bodies_wait_and_another_s_do_not(requests: Requests) -> None:
    """Naming other users in the query gives a user token no more room."""
    assert await requests.send([f"alias{number}" for number in range(48)], token_user="mallory") == 4
    assert await requests.send(["ann"]) == 1
    assert await requests.send(["mallory"], SMALL_BYTES_MAX) == 1


async def test_a_service_s_users_share_only_the_total(requests: Requests) -> None:
    assert await requests.send([f"user{number}" for number in range(100)]) == TOTAL_BYTES_MAX // MIB
    requests.handlers[0].cancel()
    assert await requests.settle() == 1


async def test_the_largest_bodies_go_one_at_a_time_and_leave_room_for_another_user(requests: Requests) -> None:
    assert await requests.send(["mallory"] * 2, BODY_BYTES_MAX) == 1
    assert await requests.send(["ann"], BODY_BYTES_MAX) == 1


async def test_a_stream_keeps_no_room(requests: Requests) -> None:
    assert await requests.send(["ann"] * 2, USER_BYTES_MAX) == 1
    await web.StreamResponse().prepare(requests.started[0])
    assert await requests.settle() == 1


async def test_a_caller_who_leaves_the_queue_keeps_no_room(requests: Requests) -> None:
    assert await requests.send(["ann"] * 3, USER_BYTES_MAX) == 1
    requests.handlers[1].cancel()
    assert await requests.settle() == 0
    requests.handlers[0].cancel()
    assert await requests.settle() == 1
