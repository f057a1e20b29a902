"""A chat client's Stop cancels its turn, however the gateway learns that the connection has closed."""

import asyncio
import json
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp.test_utils import make_mocked_request

from coordinator.api.v1.catalog_pb2 import Catalog
from worker_agent import App
from worker_agent.tasks.gateway import completions
from worker_agent.tasks.gateway.usage import Shares, Usage


@pytest.mark.asyncio
async def test_the_turn_is_cancelled_if_a_write_fails_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server then cancels the request's handler, while that is cancelling the turn."""
    has_handler_ended = asyncio.Event()
    is_turn_cancelled = asyncio.Event()

    async def cancel(task_id: str) -> None:
        handler.cancel()
        await has_handler_ended.wait()
        is_turn_cancelled.set()

    app = App()
    app.task(lambda message: message, name="chat", chat=True)
    router = AsyncMock(cancel=cancel, blobs=Mock())
    catalog = Catalog(tasks={"chat": app.handlers["chat"].definition})
    router.catalog.submit_with_definition = lambda _, submit: submit(catalog)
    router.permit_turn = lambda _: nullcontext(router)
    router.following = Mock(return_value=router)
    router.submit.return_value = Mock(id="turn")
    tasks = AsyncMock(has_proxy_key=Mock(return_value=False))
    tasks.authorize.return_value = (Mock(scope=Mock(user="ann")), router)
    routes = completions.ChatRoutes(tasks, Mock(wall_ms=lambda: 0)).table()
    [route] = [each for each in routes if each.method == "POST"]

    body = {"model": "chat", "stream": True, "messages": [{"role": "user", "content": "hi"}]}
    monkeypatch.setattr(completions, "read_limited", AsyncMock(return_value=json.dumps(body).encode()))
    closed = Mock(write_headers=AsyncMock(side_effect=ConnectionResetError))
    request = make_mocked_request("POST", route.path, writer=closed)
    Usage(request, Shares(), "ann")
    handler: asyncio.Future[object] = asyncio.ensure_future(route.handler(request))
    with pytest.raises(asyncio.CancelledError):
        await handler
    has_handler_ended.set()
    await asyncio.wait_for(is_turn_cancelled.wait(), 5)
