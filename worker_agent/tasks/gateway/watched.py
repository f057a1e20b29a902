"""Serve the requests that a proxy *watches*: it repeats them at another gateway if this one falls silent.

Until a watched request's response begins, the gateway sends an empty line every second. So only a frozen gateway is
silent, and not one that waits for admission, for a failover or for a model. HAProxy skips those lines. It would pass
on a 1xx response, which many clients take for the final one. Once a stream has begun, its keepalives do the same job.

A repeat has the same bytes as the first attempt. The gateway can only tell it by its age, for which the request has
the time at which the proxy had all of it.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler

from coordinator.common.model import Clock
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.edge.model import SILENCE_S_MAX, WATCHED_HEADER

HEARTBEAT_S = 1.0
CLOCK_ERROR_MS_MAX = 1_000
"""How far a proxy's clock may differ from the cluster's. A request that is younger than this is no repeat."""


class Repeat(NamedTuple):
    """A request that another gateway may have begun to carry out."""

    age_s: float
    """How long its caller had waited when it arrived here."""
    since_unix_ms: int
    """Whatever an earlier attempt has stored is newer than this."""


class RepeatedElsewhere(ConnectionResetError):
    """A response cannot begin, because the proxy has given up on this gateway."""


class _Heartbeat:
    """Sends empty lines on a connection until it is stopped."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._silent_since_s = self._loop.time()
        self._timer = self._loop.call_later(HEARTBEAT_S, self._beat)

    def stop(self) -> None:
        self._timer.cancel()

    def close_if_lapsed(self) -> bool:
        """Close the connection if this process was frozen until the proxy gave up. Return whether it is closed."""
        if self._loop.time() - self._silent_since_s >= SILENCE_S_MAX:
            self._transport.abort()
        return self._transport.is_closing()

    def _beat(self) -> None:
        if self.close_if_lapsed():
            return
        self._transport.write(b"\r\n")
        self._silent_since_s = self._loop.time()
        self._timer = self._loop.call_later(HEARTBEAT_S, self._beat)


_HEARTBEAT = web.RequestKey("heartbeat", _Heartbeat)
_REPEAT = web.RequestKey("repeat", Repeat)


def serve_watched(application: web.Application, clock: Clock) -> None:
    """Send heartbeats for an application's watched requests, and let its handlers call `find_repeat`."""

    @web.middleware
    async def beat_while_handled(request: web.Request, handler: Handler) -> web.StreamResponse:
        if WATCHED_HEADER not in request.headers or request.transport is None:
            return await handler(request)
        received_ms = _parse_time_ms(request.headers[WATCHED_HEADER])
        age_ms = clock.wall_ms() - received_ms
        if age_ms > CLOCK_ERROR_MS_MAX:
            request[_REPEAT] = Repeat(age_s=age_ms / 1000, since_unix_ms=received_ms - CLOCK_ERROR_MS_MAX)
        heartbeat = _Heartbeat(request.transport)
        request[_HEARTBEAT] = heartbeat
        try:
            return await handler(request)
        finally:
            heartbeat.stop()
            del request[_HEARTBEAT]

    async def stop_at_response(request: web.Request, response: web.StreamResponse) -> None:
        heartbeat = request.get(_HEARTBEAT)
        if heartbeat is None:
            return
        heartbeat.stop()
        # A stream must not begin now. It would find its connection closed, which some protocols take for a Stop.
        if heartbeat.close_if_lapsed():
            raise RepeatedElsewhere

    application.middlewares.append(beat_while_handled)
    application.on_response_prepare.append(stop_at_response)


def find_repeat(request: web.Request) -> Repeat | None:
    """Return what is known about a request's earlier attempts, or None if it is the first."""
    return request.get(_REPEAT)


def follows_silence(request: web.Request) -> bool:
    """Return whether a request is old enough to repeat one that met a frozen gateway.

    A younger one may only have waited for this gateway, as most do in a flood.
    """
    repeat = find_repeat(request)
    return repeat is not None and repeat.age_s >= SILENCE_S_MAX - CLOCK_ERROR_MS_MAX / 1000


def remaining_s(request: web.Request, wait_s: float) -> float:
    """Return what a request's earlier attempts have left of a wait."""
    repeat = find_repeat(request)
    return max(0.0, wait_s - repeat.age_s) if repeat else wait_s


def _parse_time_ms(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 16):
        raise InvalidRequest(f"invalid {WATCHED_HEADER} {text[:100]!r}; leave this header to the proxy")
    return int(text)
