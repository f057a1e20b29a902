"""Count what a request costs against its user, so that no user can take the worker's loop or memory from the others.

| What | Limit for a user's tokens | Beyond it |
| --- | --- | --- |
| Requests | A rate (rate_limit.py), and a concurrency limit | They wait, and are refused after `WAIT_S_MAX` |
| Streams that only follow | `FOLLOWERS_MAX` | They are refused |
| Work: bytes and JSON values in either direction, and calls to the owner | A rate (rate_limit.py) | It waits |
| Requests that are being worked on | The memory that they have reserved | They wait |
| Connections, and bodies and responses in memory | The listener's limits for an end user | They are refused |

A request reserves memory in advance because its cost is known too late. A page's size is known once it has been read,
and a body exists about eight times on its way to storage. A request releases its reservation before it waits for its
caller or for a task, so neither a slow caller nor a slow task delays the others.

A service is trusted, and speaks for many users. So its requests only reserve memory, and only for a large body.
"""

from __future__ import annotations

import asyncio
from collections import deque
from weakref import WeakValueDictionary

from aiohttp import web
from aiohttp.typedefs import Handler
from google.protobuf.message import Message

from coordinator.api.v1 import task_pb2
from coordinator.common.model.errors import Overloaded, TooBusy
from coordinator.common.runtime.http.connection import SEND_BUFFER_BYTES
from coordinator.common.runtime.http.listener import hold_body, hold_refusal, queued
from worker_agent.tasks.gateway import rate_limit
from worker_agent.tasks.gateway.bodies import count_values
from worker_agent.tasks.gateway.rate_limit import WAIT_S_MAX, RequestPacer, WorkPacer

OPEN_REQUESTS_MAX = 48
"""The concurrency limit of one user's requests."""
FOLLOWERS_MAX = 32
"""Such a stream may stay open for ever. The rest of the concurrency limit is for sending messages, and for stopping."""
SMALL_BYTES_MAX = 64 << 10
"""The largest body that is not counted in `TOTAL_BYTES_MAX`, so that ordinary requests never wait behind large ones."""
RESERVATION_BYTES_MIN = 1 << 20
"""The least memory that a user token's request reserves. It is the size of a page."""
USER_BYTES_MAX = 4 << 20
"""The memory that one user's requests may reserve."""
TOTAL_BYTES_MAX = 64 << 20
"""The same for all users. It is over twice the largest body, so that one user always leaves enough for another."""
FREE_BYTES_MAX = 4 << 10
"""The largest body or part of a response that is not charged. The rates of requests and of a reply's words bound it."""
VALUE_BYTES = 200
"""The memory of a parsed JSON value."""
PARSED_BYTES_MAX = 40 << 20
"""The most that a parsed body counts, so that the largest one fits into its caller's limit with its response."""
PART_COPIES = 3
"""A part of a stream stays in memory until the next one, as do its page and the objects between the two."""

TOO_MANY_REQUESTS = "You are sending requests too quickly. Please try again in a few seconds."
TOO_MANY_OPEN = "You have too many conversations open at once. Please close some, and try again."


class _MemoryPool:
    """Grants memory reservations in FIFO order. One that exceeds the whole pool is granted when the pool is unused."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._reserved_bytes = 0
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def reserve(self, size_bytes: int) -> None:
        if not self._waiters and self._fits(size_bytes):
            self._reserved_bytes += size_bytes
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiters.append((size_bytes, granted))
        try:
            await granted
        except asyncio.CancelledError:
            self.release(0 if granted.cancelled() else size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        self._reserved_bytes -= size_bytes
        while self._waiters:
            wanted_bytes, granted = self._waiters[0]
            if not granted.cancelled():
                if not self._fits(wanted_bytes):
                    return
                self._reserved_bytes += wanted_bytes
                granted.set_result(None)
            self._waiters.popleft()

    def _fits(self, size_bytes: int) -> bool:
        return not self._reserved_bytes or self._reserved_bytes + size_bytes <= self._bytes_max


class _Share:
    """What one user's open requests share. It exists as long as they do."""

    def __init__(self) -> None:
        self.memory = _MemoryPool(USER_BYTES_MAX)
        self.concurrency_limit = asyncio.Semaphore(OPEN_REQUESTS_MAX)
        self.follower_count = 0


class Shares:
    """One gateway's record of what its users are using."""

    def __init__(self) -> None:
        self.requests = RequestPacer()
        self.work = WorkPacer()
        self.memory = _MemoryPool(TOTAL_BYTES_MAX)
        self.by_user: WeakValueDictionary[str, _Share] = WeakValueDictionary()


class Usage:
    """What one request uses. This class is for a service token, and `UserUsage` adds the limits of a user token."""

    def __init__(self, request: web.Request, shares: Shares, user: str) -> None:
        self._request = request
        self._shares = shares
        self._user = user
        self._share: _Share | None = None
        self._reservation_bytes = 0
        self._pools: list[_MemoryPool] = []
        """The pools in which it has reserved `_reservation_bytes`."""
        request[_USAGE] = self

    async def reserve_memory(self, size_bytes: int = 0) -> None:
        """Wait until the request may be worked on. `size_bytes` is that of a body which has arrived in full."""
        if size_bytes > SMALL_BYTES_MAX:
            await self._reserve(size_bytes, is_large=True)

    def release_memory(self) -> None:
        """Release any reservation. Call it before waiting for a task with the response not yet begun."""
        while self._pools:
            self._pools.pop().release(self._reservation_bytes)

    async def charge(self, size_bytes: int, value_count: int = 0) -> None:
        """Count the work on some bytes and JSON values. Wait if the user has lately caused too much."""

    async def charge_parsing(self, size_bytes: int, value_count: int) -> None:
        """Count a body that is about to be parsed, and that stays in memory. Raises Overloaded."""

    def hold_history(self, size_bytes: int) -> None:
        """Count the events that the request has read and keeps, instead of any earlier ones. Raises Overloaded."""

    def count_follower(self) -> None:
        """Count the request as a stream that has changed nothing, and may stay open for ever. Raises TooBusy."""

    async def send(self, response: web.StreamResponse, data: bytes, *, is_json: bool = True) -> None:
        """Send the next part of a response. Raises Overloaded if too much of the user's is waiting to be sent."""
        await response.write(data)

    async def keep_alive(self, response: web.StreamResponse, data: bytes) -> None:
        """Send some filler between the parts of a response, unless a part is being sent."""
        await response.write(data)

    async def finish(self, response: web.StreamResponse) -> web.StreamResponse:
        """Take the response that the handler has returned, and return the one for the server. Raises Overloaded."""
        return response

    def close(self) -> None:
        """Give up everything."""
        self.release_memory()

    def _find_share(self) -> _Share:
        if self._share is None:
            self._share = self._shares.by_user.get(self._user) or _Share()
            self._shares.by_user[self._user] = self._share
        return self._share

    async def _reserve(self, size_bytes: int, *, is_large: bool) -> None:
        self.release_memory()  # Two requests that kept some while they wait for more would wait for each other.
        self._reservation_bytes = size_bytes
        own_pool = self._find_share().memory
        await own_pool.reserve(size_bytes)
        self._pools.append(own_pool)
        await self._work(0)
        if is_large:  # Last, so that only a user's share of a flood is ahead of other users.
            await self._shares.memory.reserve(size_bytes)
            self._pools.append(self._shares.memory)

    async def _work(self, work_s: float) -> None:
        """Count some work, and wait for the user's earlier work."""


class UserUsage(Usage):
    """What one request with a user token uses."""

    _has_permit = False
    """Whether it counts towards its user's concurrency limit."""
    _is_follower = False
    _body_bytes = 0
    _history_bytes = 0
    _response_bytes = 0
    _is_within_part = False
    """Whether only the beginning of a part has been sent."""

    async def begin(self) -> None:
        """Wait until the request may begin. Raises TooBusy if that would take too long."""
        request = self._request
        wait_s = self._shares.requests.reserve(self._user, asyncio.get_running_loop().time())
        if wait_s is None:
            # A flood ignores Retry-After, so quick refusals would fill the loop too.
            await hold_refusal(request, WAIT_S_MAX)
            raise _too_many_requests(request)
        concurrency_limit = self._find_share().concurrency_limit
        if wait_s or concurrency_limit.locked():
            try:
                async with queued(request, wait_s + WAIT_S_MAX):
                    await asyncio.sleep(wait_s)
                    await concurrency_limit.acquire()
            except TimeoutError:
                raise _too_many_requests(request) from None
        else:
            await concurrency_limit.acquire()
        self._has_permit = True
        if request.method in ("GET", "HEAD") or request.content.is_eof():  # Otherwise, once its body has arrived.
            await self.reserve_memory()

    async def reserve_memory(self, size_bytes: int = 0) -> None:
        is_large = size_bytes > SMALL_BYTES_MAX
        if is_large or not self._pools:
            await self._reserve(max(size_bytes, RESERVATION_BYTES_MIN), is_large=is_large)

    async def charge(self, size_bytes: int, value_count: int = 0) -> None:
        await self._work(size_bytes * rate_limit.BYTE_WORK_S + value_count * rate_limit.VALUE_WORK_S)

    async def charge_parsing(self, size_bytes: int, value_count: int) -> None:
        await self.charge(0, value_count)
        self._body_bytes = min(size_bytes + value_count * VALUE_BYTES, PARSED_BYTES_MAX)
        hold_body(self._request, self._body_bytes)

    async def charge_call(self, message: Message | None) -> None:
        """Count a call to the user's owner, and what that has sent. This is the router's meter."""
        work_s = rate_limit.CALL_WORK_S
        if message is not None:
            work_s += message.ByteSize() * rate_limit.BYTE_WORK_S + _count_rows(message) * rate_limit.ROW_WORK_S
        await self._work(work_s)

    def hold_history(self, size_bytes: int) -> None:
        hold_body(self._request, self._body_bytes + size_bytes + self._response_bytes)
        self._history_bytes = size_bytes

    def count_follower(self) -> None:
        share = self._find_share()
        if share.follower_count >= FOLLOWERS_MAX:
            raise TooBusy(TOO_MANY_OPEN, retry_after_s=WAIT_S_MAX)
        share.follower_count += 1
        self._is_follower = True

    async def send(self, response: web.StreamResponse, data: bytes, *, is_json: bool = True) -> None:
        if self._is_within_part:  # An error would end up in the middle of an event.
            raise self._abort()
        if self._pools:
            self.release_memory()
        if len(data) <= FREE_BYTES_MAX:
            if self._response_bytes:
                self._hold_response(0)
            await response.write(data)
            return
        await self._charge_response(data, copies=PART_COPIES, is_json=is_json)
        await self._write(response, data)

    async def keep_alive(self, response: web.StreamResponse, data: bytes) -> None:
        if not self._is_within_part:
            await response.write(data)

    async def finish(self, response: web.StreamResponse) -> web.StreamResponse:
        body = response.body if isinstance(response, web.Response) else None
        if not isinstance(body, bytes) or len(body) <= FREE_BYTES_MAX:
            return response
        try:
            await self._charge_response(body, copies=1, is_json=True)
        except Overloaded:
            if self._request.method in ("GET", "HEAD"):
                raise
            raise self._abort() from None  # A refusal would say that nothing has been done.
        if len(body) <= SEND_BUFFER_BYTES or self._request.method == "HEAD":
            return response
        # The server would send it after the request has ended, when nothing counts it any more.
        sent = web.StreamResponse(status=response.status, headers=response.headers)
        sent.content_length = len(body)
        await sent.prepare(self._request)
        await self._write(sent, body)
        return sent

    def close(self) -> None:
        self.release_memory()
        share = self._share
        if share and self._has_permit:
            share.concurrency_limit.release()
        if share and self._is_follower:
            share.follower_count -= 1

    async def _work(self, work_s: float) -> None:
        wait_s = self._shares.work.charge(self._user, work_s, asyncio.get_running_loop().time())
        if wait_s:
            await asyncio.sleep(wait_s)

    async def _charge_response(self, data: bytes, *, copies: int, is_json: bool) -> None:
        work_s = len(data) * rate_limit.BYTE_WORK_S
        if is_json:
            work_s += count_values(data) * rate_limit.VALUE_WORK_S
        # The work has been done, so it counts even if its result is refused.
        wait_s = self._shares.work.charge(self._user, work_s, asyncio.get_running_loop().time())
        self._hold_response(copies * len(data))
        if wait_s:
            await asyncio.sleep(wait_s)

    def _hold_response(self, size_bytes: int) -> None:
        hold_body(self._request, self._body_bytes + self._history_bytes + size_bytes)
        self._response_bytes = size_bytes

    async def _write(self, response: web.StreamResponse, data: bytes) -> None:
        """Send in slices, each once the caller has taken the last. The transport would copy the whole, and hide it."""
        rest = memoryview(data)
        while rest:
            self._is_within_part = len(rest) > SEND_BUFFER_BYTES
            await response.write(rest[:SEND_BUFFER_BYTES])
            rest = rest[SEND_BUFFER_BYTES:]

    def _abort(self) -> ConnectionError:
        if self._request.transport:
            self._request.transport.abort()
        return ConnectionResetError()


def _too_many_requests(request: web.Request) -> TooBusy:
    # Only /v1/tasks takes no key in its body, which has not been read.
    may_have_key = "Idempotency-Key" in request.headers or not request.path.startswith("/v1/tasks/")
    may_be_repeat = request.method == "POST" and may_have_key
    return TooBusy(TOO_MANY_REQUESTS, retry_after_s=WAIT_S_MAX, is_definite=not may_be_repeat)


def _count_rows(message: Message) -> int:
    match message:
        case task_pb2.ReadThreadResponse():
            return len(message.page.events) + len(message.page.thread.turns)
        case task_pb2.ListTasksResponse():
            return len(message.tasks)
        case task_pb2.TaskUpdate():
            return len(message.events) + len(message.output)
    return 0  # Any other rows are all sent to the caller, and are charged then.


_USAGE = web.RequestKey("usage", Usage)


def usage_of(request: web.Request) -> Usage:
    """Return the usage of an authorized request."""
    return request[_USAGE]


def count_usage(application: web.Application) -> None:
    """End the usage of an application's requests. A memory reservation ends when the response begins."""

    @web.middleware
    async def close_at_end(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            response = await handler(request)
            usage = request.get(_USAGE)
            return await usage.finish(response) if usage else response
        finally:
            usage = request.pop(_USAGE, None)  # The two refer to each other.
            if usage:
                usage.close()

    async def release_memory(request: web.Request, response: web.StreamResponse) -> None:
        usage = request.get(_USAGE)
        if usage:
            usage.release_memory()

    application.middlewares.append(close_at_end)
    application.on_response_prepare.append(release_memory)
