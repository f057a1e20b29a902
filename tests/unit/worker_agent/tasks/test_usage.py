"""A user's requests wait for the user's own share of the gateway, and never for another's."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from coordinator.common.model.errors import Overloaded, PayloadTooLarge, TooBusy
from coordinator.common.runtime.http.connection import SEND_BUFFER_BYTES
from coordinator.fleet.tasks.payloads import WIDE_TEXT_CHARS_MAX, plain_to_json
from tests.support.virtual_time import skipping_waits
from worker_agent.tasks.gateway import blobs, bodies, usage
from worker_agent.tasks.gateway.bodies import VALUES_MAX, check_parsable, count_values
from worker_agent.tasks.gateway.rate_limit import WAIT_S_MAX
from worker_agent.tasks.gateway.threads import BODY_BYTES_MAX
from worker_agent.tasks.gateway.usage import (
    FOLLOWERS_MAX,
    OPEN_REQUESTS_MAX,
    SMALL_BYTES_MAX,
    TOTAL_BYTES_MAX,
    USER_BYTES_MAX,
    Shares,
    Usage,
    UserUsage,
    count_usage,
    usage_of,
)

MIB = 1 << 20


class Requests:
    """Requests whose handlers go on until they are cancelled."""

    def __init__(self) -> None:
        self.application = web.Application()
        count_usage(self.application)
        self.application.freeze()
        self.shares = Shares()
        self.handlers: list[asyncio.Future[web.StreamResponse]] = []
        self.started: list[web.Request] = []

    async def send(self, users: list[str], size_bytes: int = MIB, *, is_service: bool = False) -> int:
        """Send a body for each user, and return how many more have reserved memory. An empty one releases it."""

        async def handle(request: web.Request) -> web.StreamResponse:
            if is_service:
                Usage(request, self.shares, request.query["user"])
            else:
                await UserUsage(request, self.shares, request.query["user"]).begin()
            await usage_of(request).reserve_memory(size_bytes)
            if not size_bytes:
                usage_of(request).release_memory()
            self.started.append(request)
            return await asyncio.Future()

        [middleware] = self.application.middlewares
        for user in users:
            payload = Mock(is_eof=lambda: size_bytes <= SMALL_BYTES_MAX)
            request = make_mocked_request("POST", f"/?user={user}", app=self.application, payload=payload)
            self.handlers.append(asyncio.ensure_future(middleware(request, handle)))
        return await self.settle()

    async def settle(self, wait_s: float = 1) -> int:
        """Return how many more requests have reserved memory after some time."""
        before = len(self.started)
        with skipping_waits():
            await asyncio.sleep(wait_s)
        return len(self.started) - before


@pytest.fixture
async def requests(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Requests]:
    monkeypatch.setattr(usage, "queued", lambda request, timeout_s: asyncio.timeout(timeout_s))
    monkeypatch.setattr(usage, "hold_body", Mock())
    monkeypatch.setattr(blobs, "hold_body", Mock())
    sent = Requests()
    yield sent
    for each in sent.handlers:
        each.cancel()
        with suppress(asyncio.CancelledError, TooBusy):
            await each


async def test_one_user_s_bodies_wait_and_another_s_do_not(requests: Requests) -> None:
    assert await requests.send(["mallory"] * 48) == 4
    assert await requests.send(["ann"]) == 1


async def test_small_requests_reserve_memory_only_with_a_user_token(requests: Requests) -> None:
    """Each may read a page."""
    assert await requests.send(["mallory"] * 10, 1) == 4
    assert await requests.send(["mallory"] * 500, SMALL_BYTES_MAX, is_service=True) == 500


async def test_a_service_s_users_share_only_the_total(requests: Requests) -> None:
    assert await requests.send([f"user{number}" for number in range(100)], is_service=True) == TOTAL_BYTES_MAX // MIB
    assert await requests.send(["ann"], SMALL_BYTES_MAX) == 1
    requests.handlers[0].cancel()
    assert await requests.settle() == 1


async def test_the_largest_bodies_go_one_at_a_time_and_leave_memory_for_another_user(requests: Requests) -> None:
    assert await requests.send(["mallory"] * 2, BODY_BYTES_MAX) == 1
    assert await requests.send(["ann"], BODY_BYTES_MAX) == 1


async def test_a_stream_keeps_no_reservation(requests: Requests) -> None:
    assert await requests.send(["ann"] * 2, USER_BYTES_MAX) == 1
    await web.StreamResponse().prepare(requests.started[0])
    assert await requests.settle() == 1


async def test_a_caller_who_leaves_the_queue_keeps_no_reservation(requests: Requests) -> None:
    assert await requests.send(["ann"] * 3, USER_BYTES_MAX) == 1
    requests.handlers[1].cancel()
    assert await requests.settle() == 0
    requests.handlers[0].cancel()
    assert await requests.settle() == 1


async def test_a_request_beyond_the_concurrency_limit_waits_and_is_then_refused(requests: Requests) -> None:
    assert await requests.send(["mallory"] * (OPEN_REQUESTS_MAX + 2), 0) == OPEN_REQUESTS_MAX
    assert await requests.send(["ann"], 0) == 1
    requests.handlers[0].cancel()
    assert await requests.settle(2 * WAIT_S_MAX) == 1
    assert isinstance(requests.handlers[OPEN_REQUESTS_MAX + 1].exception(), TooBusy)


async def test_refused_and_closed_streams_leave_no_trace(requests: Requests) -> None:
    """A count that leaks would lock its user out until the gateway restarts."""
    await requests.send(["ann"] * (FOLLOWERS_MAX + 2), 0)
    *allowed, refused, later = map(usage_of, requests.started)
    for each in allowed:
        each.count_follower()
    with pytest.raises(TooBusy):
        refused.count_follower()
    requests.handlers[FOLLOWERS_MAX].cancel()
    await requests.settle()
    with pytest.raises(TooBusy):
        later.count_follower()
    requests.handlers[0].cancel()
    await requests.settle()
    later.count_follower()


async def test_a_body_with_too_many_values_is_charged_although_it_is_refused(
    requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stream_body(request: web.Request) -> AsyncIterator[bytes]:
        yield json.dumps([0] * 2 * VALUES_MAX).encode()

    monkeypatch.setattr(blobs, "stream_body", stream_body)
    await requests.send(["mallory"], 0)
    with skipping_waits(), pytest.raises(PayloadTooLarge):
        await blobs.read_limited(requests.started[0], BODY_BYTES_MAX)
    requests.handlers[0].cancel()
    assert await requests.send(["mallory", "ann"], 0) == 1
    assert await requests.settle(10) == 1


async def test_nothing_is_written_into_the_middle_of_an_event(requests: Requests) -> None:
    """A large event is sent in slices. A keepalive is then left out, and an error closes the connection."""

    async def write(data: bytes) -> None:
        await asyncio.Future()

    await requests.send(["ann"], 0)
    stream = usage_of(requests.started[0])
    response = Mock(write=AsyncMock(side_effect=write))
    sending = asyncio.create_task(stream.send(response, b"a" * 3 * SEND_BUFFER_BYTES))
    await requests.settle()
    await stream.keep_alive(response, b": keepalive\n\n")
    sending.cancel()
    with pytest.raises(ConnectionError):
        await stream.send(response, b"event: error\n\n")
    assert [len(each.args[0]) for each in response.write.call_args_list] == [SEND_BUFFER_BYTES]


@pytest.mark.parametrize(("method", "error"), [("GET", Overloaded), ("POST", ConnectionError)])
async def test_only_a_read_is_refused_for_the_size_of_its_response(
    method: str, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller would repeat a refused request, although this one has been carried out."""
    monkeypatch.setattr(usage, "hold_body", Mock(side_effect=Overloaded("too much")))
    with pytest.raises(error):
        await UserUsage(make_mocked_request(method, "/"), Shares(), "ann").finish(web.Response(body=bytes(MIB)))


@pytest.mark.parametrize("window_bytes", [1, 2, 3, 7, 1_000])
def test_punctuation_in_strings_is_no_value(window_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """An escape may be cut in two by the end of a window."""
    monkeypatch.setattr(bodies, "_WINDOW_BYTES", window_bytes)
    texts = ["a,b", '",[', "\\", '\\",{', "\\\\", '""",']
    assert count_values(json.dumps(texts).encode()) == len(texts)


def test_a_large_file_may_have_escaped_ascii() -> None:
    """The default encoder of .NET escapes each + of base64. These escapes meet every place at the end of a window."""
    check_parsable(b'["' + b"a\\u002B" * (WIDE_TEXT_CHARS_MAX // 6) + b'"]', 1)


@pytest.mark.parametrize("is_escaped", [False, True])
def test_only_text_that_is_all_ascii_may_be_very_long(is_escaped: bool) -> None:
    """An emoji beside a large file is fine, and does not widen the file when the two are encoded again."""
    long = "a" * (WIDE_TEXT_CHARS_MAX + 1_000_000)
    beside = ["\U0001f600", long, "\U0001f600"]
    check_parsable(json.dumps(beside, ensure_ascii=is_escaped).encode(), 3)
    assert plain_to_json(beside).isascii()
    for value in ([f'{long}"\U0001f600'], [f"\U0001f600{long[:1_000]}"] * 10_000):
        with pytest.raises(PayloadTooLarge, match="ASCII"):
            check_parsable(json.dumps(value, ensure_ascii=is_escaped).encode(), len(value))
