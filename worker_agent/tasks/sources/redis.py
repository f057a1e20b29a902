"""A source in a Redis list.

    QUEUE               producers append to it
    QUEUE:processing    the window
    QUEUE:dead          dead letters

The client polls, because a blocking pop would send it a message of any size. Both scripts remove before they add, so
Redis runs them even at `maxmemory`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from coordinator.common.model.errors import BackendUnavailable
from coordinator.fleet.tasks.model import BATCH_BYTES
from worker_agent.tasks.sources.broker import MESSAGE_BYTES_MAX, WINDOW_MESSAGES, BrokerAddress, Delivery, Settlement

POLL_S = 0.05

_FILL = f"""
local window, size = redis.call('LRANGE', KEYS[2], 0, {WINDOW_MESSAGES - 1}), 0
for _, body in ipairs(window) do size = size + #body end
while #window < {WINDOW_MESSAGES} and size < {BATCH_BYTES} do
    local body = redis.call('LPOP', KEYS[1])
    if not body then break end
    size = size + #body
    window[#window + 1] = string.sub(body, 1, {MESSAGE_BYTES_MAX + 1})
    redis.call('RPUSH', KEYS[2], window[#window])
end
return window
"""

# ARGV: pairs of a body and its dead letter or "". LLEN fails on a key of another type before anything is removed.
_SETTLE = """
redis.call('LLEN', KEYS[3])
for i = 1, #ARGV, 2 do
    if redis.call('LREM', KEYS[2], 1, ARGV[i]) == 1 and ARGV[i + 1] ~= '' then
        redis.call('RPUSH', KEYS[3], ARGV[i + 1])
    end
end
"""


class Client:
    """A `Broker` on one Redis server."""

    def __init__(self, url: str, queue: str) -> None:
        self._url = url
        self._keys = queue, f"{queue}:processing", f"{queue}:dead"
        self._endpoint = BrokerAddress("Redis", url)
        self._redis: Any = None

    async def open(self) -> None:
        async with self._endpoint.request():
            self._redis = Redis.from_url(self._url, protocol=2, retry=Retry(NoBackoff(), 0), socket_timeout=None)

    async def window(self) -> list[Delivery]:
        bodies = await self._run(_FILL)
        if not bodies:
            await asyncio.sleep(POLL_S)
        return [Delivery(body) for body in bodies]

    async def settle(self, settled: Sequence[Settlement]) -> None:
        arguments = []
        for delivery, dead_letter in settled:
            arguments += [delivery.body, dead_letter or b""]
        await self._run(_SETTLE, *arguments)

    async def close(self) -> None:
        if self._redis is not None:
            with suppress(BackendUnavailable):
                async with self._endpoint.request():
                    await self._redis.aclose()

    async def _run(self, script: str, *arguments: bytes) -> Any:
        async with self._endpoint.request():
            return await self._redis.eval(script, len(self._keys), *self._keys, *arguments)
