"""One user's requests are limited to a rate, at no cost to anybody else."""

import asyncio
import json
from collections.abc import AsyncGenerator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from coordinator.common.model.errors import CoordinatorError, Overloaded, QueueFull, QuotaExceeded, TooBusy
from coordinator.common.model.scope import Scope
from tests.support.virtual_time import skipping_waits
from worker_agent.tasks.gateway import rate_limit, usage
from worker_agent.tasks.gateway.mcp import exchange
from worker_agent.tasks.gateway.rate_limit import BURST_REQUESTS, REQUESTS_PER_S, WAIT_S_MAX, RequestPacer, WorkPacer
from worker_agent.tasks.gateway.routes import KEEPALIVE_S, TaskRoutes

FLOOD = 4_700
PASSING = BURST_REQUESTS + WAIT_S_MAX * REQUESTS_PER_S


def flood(pacer: RequestPacer, now_s: float) -> list[float]:
    """Return the waits of those requests of a flood that are not refused."""
    waits_s = [pacer.reserve("mallory", now_s) for _ in range(FLOOD)]
    return [each for each in waits_s if each is not None]


def test_a_flood_is_slowed_and_then_refused() -> None:
    pacer = RequestPacer()
    waits_s = flood(pacer, 0)
    assert len(waits_s) == pytest.approx(PASSING, abs=1)
    assert max(waits_s[:BURST_REQUESTS]) == pytest.approx(0, abs=1e-9)
    assert waits_s[BURST_REQUESTS + REQUESTS_PER_S - 1] == pytest.approx(1)
    assert pacer.reserve("ann", 0) == 0


def test_refusals_do_not_count() -> None:
    """Clients that retry too eagerly would otherwise lock their user out for good."""
    pacer = RequestPacer()
    flood(pacer, 0)
    assert len(flood(pacer, 1)) == pytest.approx(REQUESTS_PER_S, abs=1)
    assert pacer.reserve("mallory", 2 + WAIT_S_MAX) == 0


def test_silence_earns_only_one_burst() -> None:
    pacer = RequestPacer()
    pacer.reserve("mallory", 0)
    assert len(flood(pacer, 3_600)) == pytest.approx(PASSING, abs=1)


def test_silent_users_are_forgotten_and_a_flooding_one_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "USERS_MAX", 3)
    pacer = RequestPacer()
    flood(pacer, 0)
    for number in range(10):
        pacer.reserve(f"user{number}", 0)
        assert pacer.reserve("mallory", 0) is None
    for number in range(3):
        pacer.reserve(f"user{number}", 0)
    assert pacer.reserve("mallory", 0) == 0


def test_work_that_exceeds_a_burst_is_done_at_once_and_delays_what_follows() -> None:
    """Otherwise the largest request could never be served, or would cost nothing."""
    pacer = WorkPacer()
    assert pacer.charge("mallory", 3 * rate_limit.BURST_WORK_S, 0) == 0
    wait_s = pacer.charge("mallory", 0, 0)
    assert wait_s == pytest.approx(2 * rate_limit.BURST_WORK_S / rate_limit.LOOP_SHARE)
    assert pacer.charge("ann", 0, 0) == 0
    assert pacer.charge("mallory", 0, wait_s) == pytest.approx(0)


def new_routes() -> TaskRoutes:
    """Return routes for which "NAME:USER" is a user token, and "NAME" a service token."""

    async def authorize(secret: str, method: str) -> Mock:
        name, _, user = secret.partition(":")
        token = Mock(scope=Scope(user or None))
        token.name = name
        return token

    return TaskRoutes(Mock(), Mock(authorize=authorize))


def new_request(secret: str) -> web.Request:
    return make_mocked_request("GET", "/", {"Authorization": f"Bearer {secret}"})


async def answer_time_s(routes: TaskRoutes, secret: str) -> tuple[float, bool]:
    """Return how long a request's authorization takes, and whether it passes."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    try:
        await routes.authorize(new_request(secret), "SubmitTasks")
    except TooBusy:
        return loop.time() - started_s, False
    return loop.time() - started_s, True


@pytest.fixture
def small_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a user send one request, and then one in a minute."""
    monkeypatch.setattr(f"{TaskRoutes.__module__}.admit_caller", Mock())
    monkeypatch.setattr(usage, "hold_refusal", lambda request, hold_s: asyncio.sleep(hold_s))
    monkeypatch.setattr(rate_limit, "BURST_REQUESTS", 1)
    monkeypatch.setattr(rate_limit, "REQUESTS_PER_S", 1 / 64)


@pytest.mark.usefixtures("small_burst")
async def test_the_limit_is_the_user_s_whatever_the_token() -> None:
    """Its refusal comes late, because a flood would come back at once. A service has no limit."""
    routes = new_routes()
    with skipping_waits():
        assert await answer_time_s(routes, "web:mallory") == (0, True)
        assert await answer_time_s(routes, "phone:mallory") == (WAIT_S_MAX, False)
        for secret in ("web:ann", "web", "web", "web"):
            assert await answer_time_s(routes, secret) == (0, True)


@pytest.mark.usefixtures("small_burst")
async def test_an_open_stream_outlasts_its_user_s_flood() -> None:
    async def chunks() -> AsyncGenerator[bytes]:
        await asyncio.sleep(3 * KEEPALIVE_S)
        yield b"the end"

    routes = new_routes()
    request = new_request("web:mallory")
    writer: Any = request.writer
    with skipping_waits():
        await routes.authorize(request, "StreamTask")
        await routes.stream(request, "StreamTask", chunks())
    sent = [each.args[0] for each in writer.write.call_args_list]
    assert set(sent) == {b": keepalive\n\n", b"the end"}


@pytest.mark.parametrize("error", [TooBusy("busy", 2), Overloaded("busy"), QueueFull("busy"), QuotaExceeded("busy")])
async def test_mcp_tells_a_refused_client_to_back_off(error: CoordinatorError, monkeypatch: pytest.MonkeyPatch) -> None:
    body = b'{"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": {"name": "chat"}}'
    monkeypatch.setattr(exchange, "read_limited", AsyncMock(return_value=body))
    router = AsyncMock()
    router.catalog.get.side_effect = error
    response = await exchange.Exchange(make_mocked_request("POST", "/mcp"), Mock(), router, "ann", Mock()).respond()
    assert isinstance(response, web.Response)
    assert response.status == 429
    assert int(response.headers["Retry-After"]) >= 1
    assert json.loads(response.text or "")["id"] == 7
