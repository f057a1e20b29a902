"""A download that fails after the gateway has sent its status."""

from unittest.mock import AsyncMock

import pytest
from aiohttp import ClientPayloadError, test_utils, web

from coordinator.common.model.errors import Unreachable
from coordinator.features.blobs.reference import Reference
from worker_agent.tasks.gateway import blobs


async def test_a_failed_download_closes_the_connection() -> None:
    """Otherwise the client would wait for the rest of the body."""
    store = AsyncMock()
    store.read_part.side_effect = Unreachable("no primary")

    async def download(request: web.Request) -> web.StreamResponse:
        return await blobs.respond(request, store, [b"start", Reference("gone", 10)], {})

    app = web.Application()
    app.router.add_get("/", download)
    async with test_utils.TestClient(test_utils.TestServer(app)) as client:
        response = await client.get("/")
        with pytest.raises(ClientPayloadError):
            await response.read()
